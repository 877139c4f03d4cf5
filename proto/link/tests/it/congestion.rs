//! The congestion controller on simulated links, alone and beside Cubic. `--no-capture` shows figures.

#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "tests, and what they measure")]
#![allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "whole packets")]

mod cubic;
mod link;

use std::time::Duration;

use link::{Kind, Link, Outcome, first_minute, play};
use proptest::prelude::*;
use towline_link::congestion::Congestion;

const MTU: u16 = 1452;

fn link(mbit: f64, round_trip_ms: f64, queue: f64, loss_percent: f64) -> Link {
    Link { mbit, round_trip_ms, queue, loss_percent, burst_ms: 0.0, busy_ms: 0.0, then: None }
}

fn show(what: &str, link: &Link, outcome: &Outcome) {
    let Link { mbit, round_trip_ms, queue, loss_percent, .. } = link;
    let rates: Vec<_> = outcome.mbit.iter().map(|rate| format!("{rate:.1}")).collect();
    println!(
        "{what}: {mbit} Mbit/s, {round_trip_ms} ms, queue of {queue}, {loss_percent} % lost: {} \
         Mbit/s, p50 {:.1} and p99 {:.1} ms in the queue",
        rates.join(" and "),
        outcome.queued_ms(0.5),
        outcome.queued_ms(0.99),
    );
}

#[test]
fn alone_it_uses_the_link_whatever_is_lost_and_keeps_the_queue_short() {
    for round_trip_ms in [5.0, 20.0, 80.0] {
        for loss_percent in [0.0, 1.0, 5.0] {
            let link = link(100.0, round_trip_ms, 1.0, loss_percent);
            let ours = play(&link, &[(Kind::Ours, 0.0)], 40.0);
            show("alone", &link, &ours);
            assert!(ours.mbit[0] > 90.0, "{:?}", ours.mbit);
            assert!(ours.queued_ms(0.99) < 8.0, "{} ms", ours.queued_ms(0.99));
        }
    }
}

/// As wireless links do.
#[test]
fn arrivals_that_are_told_in_bursts_cost_little() {
    for mbit in [30.0, 100.0, 300.0] {
        let link = Link { burst_ms: 4.0, ..link(mbit, 20.0, 1.0, 1.0) };
        let ours = play(&link, &[(Kind::Ours, 0.0)], 40.0);
        show("in bursts", &link, &ours);
        assert!(ours.mbit[0] > 0.85 * mbit, "{:?} of {mbit}", ours.mbit);
    }
}

/// A whole window that is told of at once looks like a slow link, and a smaller one like a slower link.
#[test]
fn a_busy_machine_at_the_other_end_is_not_taken_for_a_slow_link() {
    for (round_trip_ms, burst_ms, busy_ms) in [(0.1, 0.0, 30.0), (2.0, 0.0, 30.0), (2.0, 1.0, 0.0)]
    {
        let near = link(300.0, round_trip_ms, 50.0 / round_trip_ms, 0.0);
        let link = Link { burst_ms, busy_ms, ..near };
        let ours = play(&link, &[(Kind::Ours, 0.0)], 35.0);
        show(&format!("told within {} ms", burst_ms + busy_ms), &link, &ours);
        assert!(ours.mbit[0] > 240.0, "{:?}", ours.mbit);
    }
}

#[test]
fn cubic_beside_it_gets_a_fair_share_and_leaves_one() {
    for (mbit, round_trip_ms, queue) in
        [(10.0, 20.0, 2.0), (100.0, 20.0, 0.25), (100.0, 20.0, 1.0), (100.0, 80.0, 1.0)]
    {
        let link = link(mbit, round_trip_ms, queue, 0.0);
        let both = play(&link, &[(Kind::Ours, 0.0), (Kind::Cubic, 3.0)], 60.0);
        show("ours and cubic", &link, &both);
        let ratio = both.mbit[0] / both.mbit[1];
        assert!((0.5..2.0).contains(&ratio), "{:?}", both.mbit);
    }
}

/// Linux's bursts are lost at a full queue where paced packets are not; and who comes late has never seen the
/// path without one.
#[test]
fn in_the_first_minute_neither_has_twice_the_others_whoever_came_first() {
    for (mbit, round_trip_ms, queue) in [(10.0, 1.0, 3.0), (40.0, 20.0, 3.0), (40.0, 80.0, 1.0)] {
        for other in [Kind::Linux, Kind::Ours] {
            for (ours_at, other_at) in [(0.0, 10.0), (0.0, 0.01), (10.0, 0.0)] {
                let link = link(mbit, round_trip_ms, queue, 0.0);
                let both = first_minute(&link, &[(Kind::Ours, ours_at), (other, other_at)]);
                show(&format!("ours at {ours_at} s, {other:?} at {other_at}"), &link, &both);
                assert!((0.5..2.0).contains(&(both.mbit[0] / both.mbit[1])), "{:?}", both.mbit);
            }
        }
    }
}

/// Round trips waver with the other's bursts, and with a receiver that is busy.
#[test]
fn a_queue_of_a_few_packets_is_shared_too() {
    for link in [link(500.0, 1.0, 0.5, 0.0), Link { busy_ms: 4.0, ..link(100.0, 5.0, 0.5, 0.0) }] {
        let both = play(&link, &[(Kind::Ours, 0.0), (Kind::Linux, 3.0)], 35.0);
        show("ours and cubic, little queue", &link, &both);
        assert!((0.5..2.0).contains(&(both.mbit[0] / both.mbit[1])), "{:?}", both.mbit);
    }
}

/// It takes long to fill what is left to it: half of the link is no reason to leave the rest unused.
#[test]
fn what_a_far_connection_leaves_is_used() {
    let link = link(40.0, 20.0, 0.5, 0.0);
    let both = first_minute(&link, &[(Kind::Ours, 0.0), (Kind::Far(100.0), 3.0)]);
    show("ours and cubic from afar", &link, &both);
    assert!(both.mbit[0] > 20.0 && both.mbit.iter().sum::<f64>() > 38.0, "{:?}", both.mbit);
}

/// There Cubic takes long to fill the queue again after it shrank, and seems gone meanwhile.
#[test]
fn far_away_it_holds_its_share_beside_cubic() {
    for queue in [0.5, 4.0] {
        let link = link(100.0, 80.0, queue, 0.0);
        let both = play(&link, &[(Kind::Ours, 0.0), (Kind::Cubic, 3.0)], 90.0);
        show("ours and cubic, far away", &link, &both);
        let ratio = both.mbit[0] / both.mbit[1];
        assert!((0.67..1.5).contains(&ratio), "{:?}", both.mbit);
    }
}

/// What Cubic cannot use for its losses, it must not lose to us, either.
#[test]
fn cubic_on_a_link_that_loses_packets_keeps_what_it_gets_alone() {
    let link = link(100.0, 20.0, 1.0, 1.0);
    let alone = play(&link, &[(Kind::Cubic, 0.0)], 60.0);
    let both = play(&link, &[(Kind::Ours, 0.0), (Kind::Cubic, 3.0)], 60.0);
    show("cubic alone", &link, &alone);
    show("ours and cubic", &link, &both);
    assert!(both.mbit[1] > 0.6 * alone.mbit[0] && both.mbit[0] > 80.0, "{:?}", both.mbit);
}

#[test]
fn six_of_it_share_alike() {
    let link = link(100.0, 20.0, 1.0, 0.0);
    let all: Vec<_> = (0..6).map(|n| (Kind::Ours, 2.0 * f64::from(n))).collect();
    let six = play(&link, &all, 90.0);
    show("six", &link, &six);
    let least = six.mbit.iter().copied().fold(f64::MAX, f64::min);
    let most = six.mbit.iter().copied().fold(0.0, f64::max);
    assert!(most < 2.0 * least && six.mbit.iter().sum::<f64>() > 90.0, "{:?}", six.mbit);
}

#[test]
fn it_follows_a_link_that_changes() {
    for (mbit, round_trip_ms) in [(400.0, 20.0), (10.0, 20.0), (100.0, 60.0), (100.0, 10.0)] {
        let before = link(100.0, 20.0, 2.0, 0.0);
        let link = Link { then: Some((10.0, mbit, round_trip_ms)), ..before };
        let ours = play(&link, &[(Kind::Ours, 0.0)], 80.0);
        show(&format!("then {mbit} Mbit/s and {round_trip_ms} ms"), &link, &ours);
        assert!(ours.mbit[0] > 0.9 * mbit, "{:?}", ours.mbit);
        assert!(ours.queued_ms(0.5) < 15.0, "{} ms", ours.queued_ms(0.5));
    }
}

/// Another route, or a VPN: the addresses stay, and so does the connection.
#[test]
fn a_path_that_becomes_longer_is_not_taken_for_a_queue() {
    for (round_trip_ms, loss_percent) in [(30.0, 0.0), (80.0, 0.0), (80.0, 1.0)] {
        let before = link(100.0, 20.0, 4.0, loss_percent);
        let link = Link { then: Some((8.0, 100.0, round_trip_ms)), ..before };
        // Measured from the moment of the change.
        let ours = play(&link, &[(Kind::Ours, 0.0)], 38.0);
        show(&format!("then {round_trip_ms} ms"), &link, &ours);
        assert!(ours.mbit[0] > 95.0, "{:?}", ours.mbit);
        assert!(ours.queued_ms(0.5) < 8.0, "{} ms", ours.queued_ms(0.5));
    }
}

/// Keystrokes for a while, with a wireless link's hiccups, and then a file.
#[test]
fn a_trickle_before_leaves_the_start_as_quick_as_it_is() {
    let mut congestion = Congestion::new(MTU);
    let ms = Duration::from_millis;
    for stroke in 0..500 {
        let sent = ms(100 * stroke);
        congestion.sent(sent, 80);
        let arrived = sent + ms(20 + 7 * (stroke % 4));
        congestion.arrived(arrived, sent, 80, true);
        congestion.told_arrivals(arrived, 0);
    }
    let begun = congestion.window();
    assert!(begun >= 30.0 * f64::from(MTU), "{begun}");
    for round in 0..4 {
        let sent = ms(60_000 + 20 * round);
        let packets = congestion.window() / f64::from(MTU);
        (0..packets as u32).for_each(|_| congestion.sent(sent, MTU.into()));
        for _ in 0..packets as u32 {
            congestion.arrived(sent + ms(20), sent, MTU.into(), false);
        }
        congestion.told_arrivals(sent + ms(20), 0);
    }
    assert!(congestion.window() > 8.0 * begun, "{} after {begun}", congestion.window());
}

/// A laptop that was beside its node, and is far from it when it next has something to send.
#[test]
fn after_a_rest_a_much_longer_path_is_begun_as_a_new_one() {
    let mut congestion = Congestion::new(MTU);
    let mut now = Duration::ZERO;
    // So many packets at most, which take so long; returns how many went.
    let mut round = |most: u32, takes_ms: u64| {
        let packets = most.min((congestion.window() / f64::from(MTU)) as u32);
        (0..packets).for_each(|_| congestion.sent(now, MTU.into()));
        let sent = now;
        now += Duration::from_millis(takes_ms);
        (0..packets).for_each(|_| congestion.arrived(now, sent, MTU.into(), most == 1));
        congestion.told_arrivals(now, 0);
        packets
    };
    (0..30).for_each(|_| _ = round(10, 1));
    round(1, 1);
    // A delay that wavers does not show that it is no queue.
    let sent = [80, 95, 82, 90, 81, 93, 80].map(|takes_ms| round(u32::MAX, takes_ms));
    assert!(sent[6] > 100, "{sent:?}");
}

#[derive(Debug, Clone)]
enum Told {
    Sent(u16),
    Arrived { after_us: u32, bytes: u16, limited: bool },
    Lost { after_us: u32, bytes: u32 },
    Marked,
    Silent,
    Mtu(u16),
}

fn told() -> impl Strategy<Value = Told> {
    prop_oneof![
        4 => any::<u16>().prop_map(Told::Sent),
        8 => (any::<u32>(), any::<u16>(), any::<bool>())
            .prop_map(|(after_us, bytes, limited)| Told::Arrived { after_us, bytes, limited }),
        2 => (any::<u32>(), any::<u32>())
            .prop_map(|(after_us, bytes)| Told::Lost { after_us, bytes }),
        1 => Just(Told::Marked),
        1 => Just(Told::Silent),
        1 => (1200_u16..9000).prop_map(Told::Mtu),
    ]
}

proptest! {
    /// A peer decides what arrives when, and may lie.
    #[test]
    fn whatever_it_is_told_it_may_send_on(
        all in prop::collection::vec((told(), 0_u32..50_000), 1..400)
    ) {
        let mut congestion = Congestion::new(MTU);
        let mut mtu = MTU;
        let mut now = Duration::ZERO;
        for (told, later_us) in all {
            now += Duration::from_micros(later_us.into());
            let before = |after_us: u32| now.saturating_sub(Duration::from_micros(after_us.into()));
            match told {
                Told::Sent(bytes) => congestion.sent(now, bytes.into()),
                Told::Arrived { after_us, bytes, limited } => {
                    congestion.arrived(now, before(after_us), bytes.into(), limited);
                    congestion.told_arrivals(now, after_us.into());
                }
                Told::Lost { after_us, bytes } => {
                    congestion.lost(now, before(after_us), bytes.into());
                }
                Told::Marked => congestion.marked(now, now),
                Told::Silent => congestion.silent(),
                Told::Mtu(bytes) => {
                    mtu = bytes;
                    congestion.set_mtu(bytes);
                }
            }
            let window = congestion.window();
            prop_assert!(window.is_finite() && window >= 4.0 * f64::from(mtu), "{window}");
        }
    }
}
