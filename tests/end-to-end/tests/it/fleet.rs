//! Leader failover in a cluster of three members is invisible to a client.
#![allow(clippy::unwrap_used, reason = "helpers of tests")]

use serde_json::Value;
use towline_end_to_end::busybox::Busybox;
use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::run::wait_for;
use towline_end_to_end::{Cluster, Fleet, On, Running, skipped};

/// Prints a number twice a second, then exits with code 9.
const COUNT: &str = "for n in $(seq 24); do echo $n; sleep 0.5; done; exit 9";

#[test]
fn leader_failover_is_invisible_to_clients() {
    let mut fleet = match Cluster::prepare().map(Cluster::without_vms) {
        Ok(laptop) => Fleet::of(laptop, &["m1", "m2", "m3"], &["n1"], On::Laptop),
        Err(why) => skipped!("{why}"),
    };
    match Busybox::find() {
        Ok(busybox) => busybox.import(&fleet.laptop),
        Err(why) => skipped!("{why}"),
    }
    fleet.laptop.set("TOWLINE_IMAGE", "base:1");
    let folder = fleet.laptop.folder("project");
    let watched = fleet.laptop.root().join("watched");
    let mut watch = fleet.laptop.command("sh", &folder);
    watch.args(["-c", "exec \"$0\" ls --watch --json > \"$1\""]);
    let watching = Running::start(watch.arg(fleet.laptop.bin().join("tow")).arg(&watched), None);
    let run = |fleet: &Fleet, script: &str| {
        fleet.laptop.tow_in(&folder, ["run", "--name", "it", "--", "sh", "-c", script])
    };
    run(&fleet, "echo here > made").finish(BOOT).ok();
    assert_eq!(std::fs::read_to_string(folder.join("made")).unwrap(), "here\n");

    let counting = run(&fleet, COUNT);
    let leader = fleet.leader();
    fleet.kill(&leader);
    // New and existing sandboxes both work through the remaining members.
    let create = ["create", "--quiet", "--no-sync", "--name", "other"];
    fleet.laptop.tow(create).finish(BOOT).ok();
    assert_eq!(run(&fleet, "cat made").finish(BOOT).ok().out(), "here");
    let counted = counting.finish(BOOT).expect(9).out();
    assert!(counted.lines().eq((1..=24).map(|n: u32| n.to_string())), "{counted}");
    assert_ne!(fleet.leader(), leader);

    fleet.start_member(&leader);
    wait_for("the killed member to catch up", SHORT, || {
        let is_caught_up = |member: &Value| member["answers"] == true && member["behind"] == 0;
        let seen = fleet.list_members();
        (seen.len() == 3 && seen.iter().all(is_caught_up)).then_some(())
    });

    // A remote operator transfers leadership and removes a member.
    fleet.log_in("ops", "operator");
    fleet.laptop.tow(["member", "transfer", &leader]).finish(SHORT).ok();
    assert_eq!(fleet.leader(), leader);
    fleet.laptop.tow(["member", "remove", &leader]).finish(SHORT).ok();
    assert_eq!(fleet.list_members().len(), 2);
    assert_ne!(fleet.leader(), leader);
    fleet.laptop.tow(["context", "use", "fleet"]).finish(SHORT).ok();
    fleet.laptop.tow(["rm", "--force", "it", "other"]).finish(BOOT).ok();
    assert!(fleet.laptop.json(["ls", "--json"]).is_empty());

    // The watch saw each sandbox run and be removed, across all of the above.
    let seen = |name: &str| {
        let text = std::fs::read_to_string(&watched).unwrap();
        let all = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        all.filter(|one| one["name"] == name).collect::<Vec<_>>()
    };
    for name in ["it", "other"] {
        wait_for(&format!("the removal event of {name}"), SHORT, || {
            seen(name).last().is_some_and(|one| one["removed"] == true).then_some(())
        });
        assert!(seen(name).iter().any(|one| one["phase"] == "running"), "{name}");
    }
    let pid = rustix::process::Pid::from_raw(watching.pid()).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    watching.finish(SHORT).expect(128 + 15);
}
