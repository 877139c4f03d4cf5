//! The congestion controller on simulated links, alone and against Cubic. `--no-capture` shows the
//! measurements.

#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "tests that print measurements")]
#![allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "whole packets")]

mod cubic;
mod link;

use std::time::Duration;

use link::{Kind, Link, Outcome, first_minute, link, simulate};
use proptest::prelude::*;
use towline_link::congestion::Congestion;

const MTU: u16 = 1452;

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
fn a_single_flow_fills_a_lossy_link_with_a_short_queue() {
    for round_trip_ms in [5.0, 20.0, 80.0] {
        for loss_percent in [0.0, 1.0, 5.0] {
            let link = link(100.0, round_trip_ms, 1.0, loss_percent);
            let ours = simulate(&link, &[(Kind::Ours, 0.0)], 40.0);
            show("alone", &link, &ours);
            assert!(ours.mbit[0] > 90.0, "{:?}", ours.mbit);
            assert!(ours.queued_ms(0.99) < 8.0, "{} ms", ours.queued_ms(0.99));
        }
    }
}

/// Wireless links deliver acknowledgements in bursts.
#[test]
fn bursty_acks_cost_little_throughput() {
    for mbit in [30.0, 100.0, 300.0] {
        let link = Link { burst_ms: 4.0, ..link(mbit, 20.0, 1.0, 1.0) };
        let ours = simulate(&link, &[(Kind::Ours, 0.0)], 40.0);
        show("in bursts", &link, &ours);
        assert!(ours.mbit[0] > 0.85 * mbit, "{:?} of {mbit}", ours.mbit);
    }
}

/// A window acknowledged all at once looks like a slow link, and shrinking it makes the link look
/// slower still.
#[test]
fn a_busy_receiver_is_not_mistaken_for_a_slow_link() {
    for (round_trip_ms, burst_ms, busy_ms) in [(0.1, 0.0, 30.0), (2.0, 0.0, 30.0), (2.0, 1.0, 0.0)]
    {
        let near = link(300.0, round_trip_ms, 50.0 / round_trip_ms, 0.0);
        let link = Link { burst_ms, busy_ms, ..near };
        let ours = simulate(&link, &[(Kind::Ours, 0.0)], 35.0);
        show(&format!("acknowledged within {} ms", burst_ms + busy_ms), &link, &ours);
        assert!(ours.mbit[0] > 240.0, "{:?}", ours.mbit);
    }
}

/// The window compensates for a busy receiver's pauses, and so builds a queue between them.
#[test]
fn a_stalling_receiver_is_not_mistaken_for_another_flow() {
    for (busy_ms, stall_ms) in [(1.0, 10.0), (1.0, 40.0), (4.0, 40.0), (8.0, 40.0), (16.0, 0.0)] {
        let link = Link { busy_ms, stall_ms, ..link(100.0, 20.0, 2.5, 0.0) };
        let ours = simulate(&link, &[(Kind::Ours, 0.0)], 40.0);
        show(&format!("pauses of {busy_ms} ms, stalls of {stall_ms} ms"), &link, &ours);
        assert!(ours.mbit[0] > 90.0, "{:?}", ours.mbit);
        assert!(ours.queued_ms(0.99) < busy_ms + 8.0, "{} ms", ours.queued_ms(0.99));
    }
}

#[test]
fn a_link_is_shared_fairly_with_cubic() {
    for (mbit, round_trip_ms, queue) in
        [(10.0, 20.0, 2.0), (100.0, 20.0, 0.25), (100.0, 20.0, 1.0), (100.0, 80.0, 1.0)]
    {
        let link = link(mbit, round_trip_ms, queue, 0.0);
        let both = simulate(&link, &[(Kind::Ours, 0.0), (Kind::Cubic, 3.0)], 60.0);
        show("ours and cubic", &link, &both);
        let ratio = both.mbit[0] / both.mbit[1];
        assert!((0.5..2.0).contains(&ratio), "{:?}", both.mbit);
    }
}

/// A full queue drops Linux's bursts but not paced packets, and a late flow has never seen the base
/// RTT.
#[test]
fn the_first_minute_is_fair_in_any_start_order() {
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

/// The RTT varies with the other flow's bursts and with a busy receiver.
#[test]
fn a_queue_of_a_few_packets_is_shared_too() {
    for link in [link(500.0, 1.0, 0.5, 0.0), Link { busy_ms: 4.0, ..link(100.0, 5.0, 0.5, 0.0) }] {
        let both = simulate(&link, &[(Kind::Ours, 0.0), (Kind::Linux, 3.0)], 35.0);
        show("ours and cubic, little queue", &link, &both);
        assert!((0.5..2.0).contains(&(both.mbit[0] / both.mbit[1])), "{:?}", both.mbit);
    }
}

/// A flow with a long RTT is slow to fill its share, and the half-link limit must not leave that
/// capacity idle.
#[test]
fn capacity_left_by_a_long_rtt_flow_is_used() {
    let link = link(40.0, 20.0, 0.5, 0.0);
    let both = first_minute(&link, &[(Kind::Ours, 0.0), (Kind::Far(100.0), 3.0)]);
    show("ours and cubic from afar", &link, &both);
    assert!(both.mbit[0] > 20.0 && both.mbit.iter().sum::<f64>() > 38.0, "{:?}", both.mbit);
}

/// At a long RTT, Cubic refills the queue slowly after a reduction and appears to have left.
#[test]
fn a_long_rtt_link_is_shared_fairly_with_cubic() {
    for queue in [0.5, 4.0] {
        let link = link(100.0, 80.0, queue, 0.0);
        let both = simulate(&link, &[(Kind::Ours, 0.0), (Kind::Cubic, 3.0)], 90.0);
        show("ours and cubic, far away", &link, &both);
        let ratio = both.mbit[0] / both.mbit[1];
        assert!((0.67..1.5).contains(&ratio), "{:?}", both.mbit);
    }
}

/// Cubic is already limited by random loss and must not lose further throughput to this controller.
#[test]
fn cubic_keeps_its_throughput_on_a_lossy_link() {
    let link = link(100.0, 20.0, 1.0, 1.0);
    let alone = simulate(&link, &[(Kind::Cubic, 0.0)], 60.0);
    let both = simulate(&link, &[(Kind::Ours, 0.0), (Kind::Cubic, 3.0)], 60.0);
    show("cubic alone", &link, &alone);
    show("ours and cubic", &link, &both);
    assert!(both.mbit[1] > 0.6 * alone.mbit[0] && both.mbit[0] > 80.0, "{:?}", both.mbit);
}

#[test]
fn six_flows_share_a_link_equally() {
    let link = link(100.0, 20.0, 1.0, 0.0);
    let all: Vec<_> = (0..6).map(|n| (Kind::Ours, 2.0 * f64::from(n))).collect();
    let six = simulate(&link, &all, 90.0);
    show("six", &link, &six);
    let least = six.mbit.iter().copied().fold(f64::MAX, f64::min);
    let most = six.mbit.iter().copied().fold(0.0, f64::max);
    assert!(most < 2.0 * least && six.mbit.iter().sum::<f64>() > 90.0, "{:?}", six.mbit);
}

#[test]
fn the_window_adapts_to_rate_and_rtt_changes() {
    for (mbit, round_trip_ms) in [(400.0, 20.0), (10.0, 20.0), (100.0, 60.0), (100.0, 10.0)] {
        let before = link(100.0, 20.0, 2.0, 0.0);
        let link = Link { then: Some((10.0, mbit, round_trip_ms)), ..before };
        let ours = simulate(&link, &[(Kind::Ours, 0.0)], 80.0);
        show(&format!("then {mbit} Mbit/s and {round_trip_ms} ms"), &link, &ours);
        assert!(ours.mbit[0] > 0.9 * mbit, "{:?}", ours.mbit);
        assert!(ours.queued_ms(0.5) < 15.0, "{} ms", ours.queued_ms(0.5));
    }
}

/// A route or VPN change keeps the addresses, and so the connection.
#[test]
fn a_path_that_becomes_longer_is_not_taken_for_a_queue() {
    for (round_trip_ms, loss_percent) in [(30.0, 0.0), (80.0, 0.0), (80.0, 1.0)] {
        let before = link(100.0, 20.0, 4.0, loss_percent);
        let link = Link { then: Some((8.0, 100.0, round_trip_ms)), ..before };
        // Measured from the moment of the change.
        let ours = simulate(&link, &[(Kind::Ours, 0.0)], 38.0);
        show(&format!("then {round_trip_ms} ms"), &link, &ours);
        assert!(ours.mbit[0] > 95.0, "{:?}", ours.mbit);
        assert!(ours.queued_ms(0.5) < 8.0, "{} ms", ours.queued_ms(0.5));
    }
}

/// Simulates keystrokes with wireless jitter, followed by a file transfer.
#[test]
fn sparse_traffic_does_not_slow_the_start_phase() {
    let mut congestion = Congestion::new(MTU);
    let ms = Duration::from_millis;
    for stroke in 0..500 {
        let sent = ms(100 * stroke);
        congestion.on_sent(sent, 80);
        let arrived = sent + ms(20 + 7 * (stroke % 4));
        congestion.on_ack(arrived, sent, 80, true);
        congestion.on_end_acks(arrived, 0);
    }
    let begun = congestion.window();
    assert!(begun >= 30.0 * f64::from(MTU), "{begun}");
    for round in 0..4 {
        let sent = ms(60_000 + 20 * round);
        let packets = congestion.window() / f64::from(MTU);
        (0..packets as u32).for_each(|_| congestion.on_sent(sent, MTU.into()));
        for _ in 0..packets as u32 {
            congestion.on_ack(sent + ms(20), sent, MTU.into(), false);
        }
        congestion.on_end_acks(sent + ms(20), 0);
    }
    assert!(congestion.window() > 8.0 * begun, "{} after {begun}", congestion.window());
}

/// Simulates a client that moves far away from its node while idle.
#[test]
fn a_much_longer_path_after_idle_restarts_the_start_phase() {
    let mut congestion = Congestion::new(MTU);
    let mut now = Duration::ZERO;
    // Sends up to `most` packets with an RTT of `takes_ms`, and returns the number sent.
    let mut round = |most: u32, takes_ms: u64| {
        let packets = most.min((congestion.window() / f64::from(MTU)) as u32);
        (0..packets).for_each(|_| congestion.on_sent(now, MTU.into()));
        let sent = now;
        now += Duration::from_millis(takes_ms);
        (0..packets).for_each(|_| congestion.on_ack(now, sent, MTU.into(), most == 1));
        congestion.on_end_acks(now, 0);
        packets
    };
    (0..30).for_each(|_| _ = round(10, 1));
    round(1, 1);
    // A varying delay keeps the path change detector from firing.
    let sent = [80, 95, 82, 90, 81, 93, 80].map(|takes_ms| round(u32::MAX, takes_ms));
    assert!(sent[6] > 100, "{sent:?}");
}

#[derive(Debug, Clone)]
enum Input {
    Sent(u16),
    Arrived { after_us: u32, bytes: u16, limited: bool },
    Lost { after_us: u32, bytes: u32 },
    Marked,
    Silent,
    Mtu(u16),
}

fn input() -> impl Strategy<Value = Input> {
    prop_oneof![
        4 => any::<u16>().prop_map(Input::Sent),
        8 => (any::<u32>(), any::<u16>(), any::<bool>())
            .prop_map(|(after_us, bytes, limited)| Input::Arrived { after_us, bytes, limited }),
        2 => (any::<u32>(), any::<u32>())
            .prop_map(|(after_us, bytes)| Input::Lost { after_us, bytes }),
        1 => Just(Input::Marked),
        1 => Just(Input::Silent),
        1 => (1200_u16..9000).prop_map(Input::Mtu),
    ]
}

proptest! {
    /// The peer controls acknowledgements and may lie.
    #[test]
    fn the_window_stays_usable_for_any_input(
        all in prop::collection::vec((input(), 0_u32..50_000), 1..400)
    ) {
        let mut congestion = Congestion::new(MTU);
        let mut mtu = MTU;
        let mut now = Duration::ZERO;
        for (input, later_us) in all {
            now += Duration::from_micros(later_us.into());
            let before = |after_us: u32| now.saturating_sub(Duration::from_micros(after_us.into()));
            match input {
                Input::Sent(bytes) => congestion.on_sent(now, bytes.into()),
                Input::Arrived { after_us, bytes, limited } => {
                    congestion.on_ack(now, before(after_us), bytes.into(), limited);
                    congestion.on_end_acks(now, after_us.into());
                }
                Input::Lost { after_us, bytes } => {
                    congestion.on_loss(now, before(after_us), bytes.into());
                }
                Input::Marked => congestion.on_ecn(now, now),
                Input::Silent => congestion.on_persistent_congestion(),
                Input::Mtu(bytes) => {
                    mtu = bytes;
                    congestion.set_mtu(bytes);
                }
            }
            let window = congestion.window();
            prop_assert!(window.is_finite() && window >= 4.0 * f64::from(mtu), "{window}");
        }
    }
}
