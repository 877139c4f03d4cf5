//! A pool's nodes are drained while the control plane's leaders are killed. All that may move does, never
//! more of it at once than was said, and nothing is left behind.
#![allow(clippy::unwrap_used, reason = "helpers of tests")]
#![expect(clippy::print_stdout, reason = "it tells how much was seen")]

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::Value;
use towline_end_to_end::busybox::{Busybox, create};
use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::form::short_or_long;
use towline_end_to_end::run::{Over, wait_for};
use towline_end_to_end::{Fleet, skipped};

const MEMBERS: [&str; 3] = ["m1", "m2", "m3"];
const NODES: [&str; 2] = ["n1", "n2"];
const SANDBOXES: usize = 6;
const AT_ONCE: usize = 2;
/// Takes two seconds to end, so that a sandbox which moves is seen on its way.
const LINGERS: &str = "trap 'sleep 2; exit' TERM; while :; do sleep 0.1; done";

#[test]
fn a_drain_keeps_within_its_budget_whoever_leads() {
    let busybox = match Busybox::find() {
        Ok(busybox) => busybox,
        Err(why) => skipped!("{why}"),
    };
    let fleet = match Fleet::on_lan(&MEMBERS, &NODES) {
        Ok(fleet) => fleet,
        Err(why) => skipped!("{why}"),
    };
    let laptop = &fleet.laptop;
    busybox.import(laptop);
    fleet.log_in("ops", "operator");
    // All on one node, so that there is something to drain.
    laptop.tow(["node", "cordon", "n2"]).finish(SHORT).ok();
    for number in 0..SANDBOXES {
        let name = format!("moves-{number}");
        create(laptop, &name, &["--on-node-loss", "replace"]).unwrap();
        laptop
            .tow(["exec", "--no-sync", "-d", &name, "--", "sh", "-c", LINGERS])
            .finish(SHORT)
            .ok();
    }
    create(laptop, "stays", &[]).unwrap();
    laptop.tow(["node", "uncordon", "n2"]).finish(SHORT).ok();

    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let over = Over(&over);
        let seen = scope.spawn(|| {
            let (mut looks, mut most) = (0, 0);
            while !over.0.load(Ordering::Relaxed) {
                let done = laptop.tow(["ls", "--json"]).finish(BOOT);
                let all = done.out();
                let all = all.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
                // What stands still while its node looks for the leader is not on its way.
                let stays = ["running", "paused", "unknown"];
                let moves = all.filter(|one| {
                    one["name"] != "stays" && stays.iter().all(|phase| one["phase"] != *phase)
                });
                most = most.max(moves.count());
                looks += usize::from(done.code == 0);
                std::thread::sleep(Duration::from_millis(short_or_long(250, 0)));
            }
            (looks, most)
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
        let (looks, most) = seen.join().unwrap();
        println!("{looks} looks, at most {most} sandboxes on their way at once");
        assert!(looks > 5 && (1..=AT_ONCE).contains(&most), "{looks} looks, {most} at once");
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
    assert_eq!(stays["desired_reason"], "node `n1` was drained");
    wait_for("nothing to be left on the drained node", SHORT, || {
        laptop.find(&["towline-process-sandbox", "/data/n1/"]).is_none().then_some(())
    });
    // There is nowhere to go, so this one does not end by itself.
    let given_up = laptop.tow(["node", "drain", "n2"]);
    wait_for("the other node to be drained", SHORT, || {
        (!fleet.node("n2")["drain"].is_null()).then_some(())
    });
    laptop.tow(["node", "uncordon", "n2"]).finish(SHORT).ok();
    let given_up = given_up.finish(SHORT).expect(1).err();
    assert!(given_up.contains("taken into service again before it was empty: n2"), "{given_up}");
    laptop.tow(["node", "uncordon", "n1"]).finish(SHORT).ok();
    laptop.tow(["start", "stays"]).finish(BOOT).ok();
    assert_eq!(laptop.inspect("stays")["epoch"], 1);
}
