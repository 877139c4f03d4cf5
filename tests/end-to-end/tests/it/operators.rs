//! An operator's commands and their effect on another user: a second token, a drain and `tow prune`.
#![allow(clippy::unwrap_used, reason = "helpers of tests")]

use serde_json::Value;
use towline_end_to_end::busybox::{Busybox, create};
use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::run::wait_for;
use towline_end_to_end::{Cluster, Fleet, or_skip};

/// Starts one member and one node. The current context is `ops`, an operator; `alice` is a user of
/// project `web`.
fn fleet() -> Result<Fleet, String> {
    let busybox = Busybox::find()?;
    let fleet = Fleet::on_lan(&["m1"], &["n1"])?;
    fleet.log_in("ops", "operator");
    log_in_alice(&fleet, &["--project", "web"]);
    busybox.import(&fleet.laptop);
    switch_to(&fleet.laptop, "ops");
    busybox.import(&fleet.laptop);
    Ok(fleet)
}

/// Logs in as `alice` with a new token. Returns the stderr of `tow token create`.
fn log_in_alice(fleet: &Fleet, flags: &[&str]) -> String {
    let laptop = &fleet.laptop;
    let made = laptop.tow([&["token", "create", "--name", "alice"], flags].concat());
    let made = made.finish(SHORT).ok();
    let token = laptop.root().join("alice.token").display().to_string();
    std::fs::write(&token, made.out()).unwrap();
    let member = fleet.endpoint("m1");
    let login = ["login", "--name", "alice", "--user", "alice", "--token-file", &token, &member];
    laptop.tow(login).finish(SHORT).ok();
    made.err()
}

fn switch_to(laptop: &Cluster, context: &str) {
    laptop.tow(["context", "use", context]).finish(SHORT).ok();
}

fn create_stopped(laptop: &Cluster, name: &str) {
    create(laptop, name, &[]).unwrap();
    laptop.tow(["stop", name]).finish(BOOT).ok();
}

#[test]
fn prune_removes_other_users_sandboxes_only_with_all_projects() {
    let fleet = or_skip!(fleet());
    let laptop = &fleet.laptop;
    switch_to(laptop, "alice");
    create_stopped(laptop, "hers");
    switch_to(laptop, "ops");
    create_stopped(laptop, "own");
    let prune = |flags: &[&str]| -> Vec<Value> {
        let mut removed = laptop.json([&["prune", "--sandboxes", "-f", "--json"], flags].concat());
        removed.retain(|object| object["kind"] == "sandbox");
        removed
    };

    let removed = prune(&[]);
    assert!(removed.len() == 1 && removed[0]["name"] == "own", "{removed:?}");
    let preview = laptop.tow(["prune", "--sandboxes", "--all-projects"]).finish(SHORT).expect(1);
    assert!(preview.err().contains("alice") && preview.err().contains("web"), "{}", preview.err());
    let removed = prune(&["--all-projects"]);
    assert_eq!(removed.len(), 1, "{removed:?}");
    assert_eq!([&removed[0]["owner"], &removed[0]["project"]], ["alice", "web"]);

    let note = log_in_alice(&fleet, &[]);
    assert!(note.contains("web") && note.contains("user"), "{note}");
    create(laptop, "second-laptop", &[]).unwrap();
    assert_eq!(laptop.inspect("second-laptop")["project"], "web");
}

#[test]
fn a_drain_explains_the_command_it_kills_and_prevents_a_start() {
    let fleet = or_skip!(fleet());
    let laptop = &fleet.laptop;
    create(laptop, "work", &[]).unwrap();
    let exec = |script: &str| laptop.tow(["exec", "--no-sync", "work", "--", "sh", "-c", script]);
    let command = exec(": > /started; exec sleep 600");
    wait_for("the command to start", SHORT, || {
        (exec("test -e /started").finish(SHORT).code == 0).then_some(())
    });
    laptop.tow(["node", "drain", "n1", "--stop-after", "1s"]).finish(BOOT).ok();

    let killed = command.finish(SHORT).expect(143).err();
    assert!(killed.contains("n1") && killed.contains("drain"), "{killed}");
    let refused = laptop.tow(["start", "work"]).finish(SHORT).expect(1).err();
    assert!(refused.contains("tow node uncordon n1"), "{refused}");
}
