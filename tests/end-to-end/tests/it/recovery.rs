//! Two of three members are lost for good. The third recovers from its own log, and the nodes
//! supply the sandboxes that the log lacks.
#![allow(clippy::unwrap_used, reason = "helpers of tests")]

use rustix::process::Signal;
use serde_json::Value;
use towline_end_to_end::busybox::Busybox;
use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::form::short_or_long;
use towline_end_to_end::run::wait_for;
use towline_end_to_end::{Fleet, or_skip, skipped};

#[test]
fn recovery_from_one_member_loses_no_sandbox() {
    let members = ["m1", "m2", "m3"];
    let fleet = or_skip!(Fleet::start(&members));
    match Busybox::find() {
        Ok(busybox) => busybox.import(&fleet.laptop),
        Err(why) => skipped!("{why}"),
    }
    let image = short_or_long("base:1", "local");
    let create = |name: &str| {
        let fixed = ["create", "--quiet", "--no-sync", "--image", image, "--name", name];
        fleet.laptop.tow(fixed).finish(BOOT).ok();
    };
    let exec = |name: &str, script: &str| {
        let exec = ["exec", "--no-sync", name, "--", "sh", "-c", script];
        fleet.laptop.tow(exec).finish(BOOT).ok().out()
    };
    let is_up = |name: &str| {
        let all = fleet.laptop.json(["ls", "--json"]);
        all.iter().any(|one| one["name"] == name && one["phase"] == "running").then_some(())
    };
    const BOOT_ID: &str = "cat /proc/sys/kernel/random/boot_id";
    create("known");
    let known = exec("known", BOOT_ID);
    fleet.until_caught_up(3);
    let leader = fleet.leader();
    let left = members.into_iter().find(|member| *member != leader).unwrap();
    fleet.signal(left, Signal::STOP);
    create("forgotten");
    let forgotten = exec("forgotten", &format!("echo work > /kept; {BOOT_ID}"));
    let before = fleet.laptop.inspect("forgotten");

    for member in members {
        fleet.kill(member);
    }
    let refusal = fleet.run_member_command(left, &["recover"]).expect(1).err();
    assert!(refusal.contains("1 sandbox") && refusal.contains("--others-are-gone"), "{refusal}");
    fleet.run_member_command(left, &["recover", "--others-are-gone"]).ok();
    fleet.start_member(left);

    wait_for("the sandbox to be known again", SHORT, || is_up("forgotten"));
    let after = fleet.laptop.inspect("forgotten");
    for same in ["id", "owner", "project", "epoch", "node"] {
        assert_eq!(after[same], before[same], "{same}");
    }
    assert_eq!(exec("forgotten", &format!("cat /kept; {BOOT_ID}")), format!("work\n{forgotten}"));
    assert_eq!(exec("known", BOOT_ID), known, "the VM was not restarted");

    // The recovered cluster works normally: members can join, and sandboxes can be stopped and
    // removed.
    fleet.join("m4");
    let roles: Vec<Value> =
        fleet.list_members().into_iter().map(|member| member["role"].clone()).collect();
    assert_eq!(roles, ["voter", "voter"]);
    fleet.laptop.tow(["stop", "forgotten"]).finish(BOOT).ok();
    fleet.laptop.tow(["rm", "--force", "forgotten", "known"]).finish(BOOT).ok();
    assert!(fleet.laptop.json(["ls", "--json"]).is_empty());
}
