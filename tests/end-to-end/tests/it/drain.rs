//! A node is drained while the control plane's leaders are killed. Every movable sandbox moves,
//! within the concurrency limit, and nothing is left behind.
#![allow(clippy::unwrap_used, reason = "helpers of tests")]
#![expect(clippy::print_stdout, reason = "prints the number of samples")]

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::Value;
use towline_end_to_end::busybox::{Busybox, create};
use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::form::short_or_long;
use towline_end_to_end::run::{StopOnDrop, wait_for};
use towline_end_to_end::{Fleet, or_skip};

const MEMBERS: [&str; 3] = ["m1", "m2", "m3"];
const NODES: [&str; 2] = ["n1", "n2"];
const SANDBOXES: usize = 6;
const AT_ONCE: usize = 2;
/// Takes two seconds to exit, so that the observer sees each sandbox while it moves.
const SLOW_EXIT: &str = "trap 'sleep 2; exit' TERM; while :; do sleep 0.1; done";

#[test]
fn drain_respects_its_limit_across_leader_changes() {
    let busybox = or_skip!(Busybox::find());
    let fleet = or_skip!(Fleet::on_lan(&MEMBERS, &NODES));
    let laptop = &fleet.laptop;
    busybox.import(laptop);
    fleet.log_in("ops", "operator");
    // Place all sandboxes on one node.
    laptop.tow(["node", "cordon", "n2"]).finish(SHORT).ok();
    for number in 0..SANDBOXES {
        let name = format!("moves-{number}");
        create(laptop, &name, &["--on-node-loss", "replace"]).unwrap();
        laptop
            .tow(["exec", "--no-sync", "-d", &name, "--", "sh", "-c", SLOW_EXIT])
            .finish(SHORT)
            .ok();
    }
    laptop.tow(["node", "label", "n1", "zone=a"]).finish(SHORT).ok();
    create(laptop, "stays", &["--node-label", "zone=a"]).unwrap();
    laptop.tow(["node", "uncordon", "n2"]).finish(SHORT).ok();

    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let over = StopOnDrop(&over);
        let seen = scope.spawn(|| {
            let mut samples = 0;
            let mut most = 0;
            while !over.0.load(Ordering::Relaxed) {
                let done = laptop.tow(["ls", "--json"]).finish(BOOT);
                let all = done.out();
                let all = all.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
                // A sandbox that is fenced while its node looks for the leader is not moving.
                let stays = ["running", "paused", "unknown"];
                let moves = all.filter(|one| {
                    one["name"] != "stays" && stays.iter().all(|phase| one["phase"] != *phase)
                });
                most = most.max(moves.count());
                samples += usize::from(done.code == 0);
                std::thread::sleep(Duration::from_millis(short_or_long(250, 0)));
            }
            (samples, most)
        });
        let drain = ["node", "drain", "n1", "--at-once", "2", "--stop-after", "20s", "--json"];
        let drain = laptop.tow(drain);
        for _ in 0..2 {
            let leader = fleet.leader();
            fleet.kill(&leader);
            std::thread::sleep(Duration::from_secs(3));
            fleet.start_member(&leader);
            fleet.until_caught_up(MEMBERS.len());
        }
        let drained: Value = serde_json::from_str(&drain.finish(BOOT).ok().out()).unwrap();
        assert_eq!(drained["drain"]["done"], true, "{drained}");
        over.0.store(true, Ordering::Relaxed);
        let (samples, most) = seen.join().unwrap();
        println!("{samples} samples, at most {most} sandboxes moving at once");
        assert!(samples > 5 && (1..=AT_ONCE).contains(&most), "{samples} samples, {most} at once");
    });

    let other = fleet.node("n2")["id"].clone();
    for number in 0..SANDBOXES {
        let name = format!("moves-{number}");
        let moved = wait_for(&format!("{name} to run"), BOOT, || {
            Some(laptop.inspect(&name)).filter(|moved| moved["phase"] == "running")
        });
        assert_eq!((&moved["node"], moved["epoch"].as_u64()), (&other, Some(2)), "{moved}");
    }
    let stays = laptop.inspect("stays");
    assert_eq!(stays["phase"], "stopped", "{stays}");
    let reason = stays["desired_reason"].as_str().unwrap();
    assert!(reason.contains("n1") && reason.contains("drain"), "{stays}");
    wait_for("nothing to be left on the drained node", SHORT, || {
        laptop.find(&["towline-process-sandbox", "/data/n1/"]).is_none().then_some(())
    });
    // No other node is available, so this drain cannot finish.
    let cancelled = laptop.tow(["node", "drain", "n2"]);
    wait_for("the other node to be drained", SHORT, || {
        (!fleet.node("n2")["drain"].is_null()).then_some(())
    });
    laptop.tow(["node", "uncordon", "n2"]).finish(SHORT).ok();
    let cancelled = cancelled.finish(SHORT).expect(1).err();
    assert!(cancelled.contains("n2"), "{cancelled}");
    laptop.tow(["node", "uncordon", "n1"]).finish(SHORT).ok();
    laptop.tow(["start", "stays"]).finish(BOOT).ok();
    assert_eq!(laptop.inspect("stays")["epoch"], 1);
}
