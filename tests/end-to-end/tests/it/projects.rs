//! Projects, roles and autoscaled pools, as an operator and two tenants use them.

use std::path::Path;

use serde_json::{Value, json};
use towline_end_to_end::busybox::Busybox;
use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::fleet::On;
use towline_end_to_end::run::{Finished, wait_for};
use towline_end_to_end::{Cluster, Fleet, or_skip};

/// Flags for a small sandbox of the busybox image.
const SMALL: &str = "--no-sync --image base:1 --cpus 1 --memory 128m --disk 256m";

/// Starts one member and these nodes. The current context is `ops`, an operator.
fn fleet(nodes: &[&str]) -> Result<(Fleet, Busybox), String> {
    let busybox = Busybox::find()?;
    let fleet = Fleet::of(Cluster::prepare()?.without_vms(), &["m1"], nodes, On::OtherMachine);
    fleet.log_in_with("ops", "operator", &["--user", "ops"]);
    Ok((fleet, busybox))
}

/// Runs `tow` with the words of `line`.
fn tow(fleet: &Fleet, line: &str) -> Finished {
    fleet.laptop.tow(line.split(' ')).finish(BOOT)
}

/// Creates a project with one user, and makes that user's context current.
fn log_in_tenant(fleet: &Fleet, project: &str, user: &str) {
    tow(fleet, &format!("--context ops project create {project}")).ok();
    tow(fleet, &format!("--context ops project add-user {project} {user}")).ok();
    let token = tow(fleet, &format!("--context ops token create --name {user}")).ok().out();
    let file = fleet.laptop.root().join(format!("{user}.token")).display().to_string();
    std::fs::write(&file, token).unwrap();
    let login =
        ["login", "--name", user, "--user", user, "--token-file", &file, &fleet.endpoint("m1")];
    fleet.laptop.tow(login).finish(SHORT).ok();
}

#[test]
fn operators_manage_projects_and_tenants_stay_strangers() {
    let (fleet, busybox) = or_skip!(fleet(&["n1"]));
    let laptop = &fleet.laptop;
    log_in_tenant(&fleet, "ml", "ada");
    busybox.import(laptop);
    tow(&fleet, &format!("create --name train {SMALL}")).ok();

    log_in_tenant(&fleet, "web", "eve");
    assert!(tow(&fleet, "inspect ml/train").is_sandbox_not_found());
    assert_eq!(tow(&fleet, "ls --all-projects --names").ok().out(), "");
    let own = laptop.json(["project", "ls", "--json"]);
    assert_eq!((own.len(), &own[0]["users"]), (1, &json!(["eve"])));
    tow(&fleet, "project create mine").expect(1);

    tow(&fleet, "context use ops").ok();
    let all = laptop.json(["ls", "--all-projects", "--json"]);
    assert_eq!([&all[0]["project"], &all[0]["owner"], &all[0]["node_name"]], ["ml", "ada", "n1"]);
    let table = tow(&fleet, "ls --all-projects").ok().out();
    assert!(table.contains(all[0]["id"].as_str().unwrap()) && table.contains("ada"), "{table}");
    let users = tow(&fleet, "exec --no-sync ml/train -- cat /etc/passwd").ok().out();
    assert!(users.starts_with("root:"), "{users}");
    tow(&fleet, "cp ml/train:/etc/passwd copied").ok();

    let role = |name: &str| {
        let access = laptop.json(["access", "ls", "--json"]);
        access.into_iter().find(|it| it["name"] == name).unwrap()["role"].clone()
    };
    assert_eq!([role("ops"), role("eve"), role("n1")], ["operator", "user", "node"]);
    tow(&fleet, "access set-role eve operator").ok();
    assert_eq!(role("eve"), "operator");
    assert_eq!(tow(&fleet, "--context eve ls --all-projects --names").ok().out(), "ml/train");

    let refused = tow(&fleet, "project rm ml").expect(1).err();
    assert!(refused.contains("1 sandbox, 1 user, 1 image name"), "{refused}");
    tow(&fleet, "rm ml/train").ok();
    tow(&fleet, "--context ada image rm base:1").ok();
    tow(&fleet, "access rm ada").ok();
    tow(&fleet, "project rm ml").ok();
    tow(&fleet, "--context ada ls").expect(1);
}

/// Waits until the hook's latest input has this desired size and these nodes to remove.
fn until_hook_got(log: &Path, desired_size: u32, remove: &[&str]) {
    wait_for(&format!("the hook to get {desired_size} and {remove:?}"), SHORT, || {
        let last: Value =
            serde_json::from_str(std::fs::read_to_string(log).ok()?.lines().last()?).ok()?;
        (last["desired_size"] == desired_size && last["remove"] == json!(remove)).then_some(())
    });
}

#[test]
fn a_pool_shrinks_to_zero_and_grows_for_a_waiting_command() {
    let (fleet, busybox) = or_skip!(fleet(&[]));
    let laptop = &fleet.laptop;
    let log = fleet.laptop.root().join("hook.log");
    fleet.extend_config("m1", &format!("autoscale_hook = [\"/usr/bin/tee\", \"-a\", {log:?}]\n"));
    fleet.kill("m1");
    fleet.start_member("m1");
    tow(&fleet, "pool create cpu --max 1 --idle-timeout 1s --default --label zone=a").ok();
    fleet.add_node_in("cpu", "c1");
    fleet.add_node_in("store", "s1");
    until_hook_got(&log, 0, &["c1"]);
    assert_eq!(fleet.node("c1")["cordoned"], true);
    fleet.until_node_is("s1", "ready");
    busybox.import(laptop);

    let run = format!("run {SMALL} --wait 10m --node-label zone=a -- busybox echo ran");
    let waiting = laptop.tow(run.split(' '));
    until_hook_got(&log, 1, &["c1"]);
    wait_for("the command to be queued", SHORT, || {
        let pool = laptop.json(["pool", "ls", "--json"]).remove(0);
        (pool["autoscaling"]["waiting"].as_u64()? > 0).then_some(())
    });
    fleet.add_node_in("cpu", "c2");
    let done = waiting.finish(BOOT).ok();
    assert_eq!(done.out(), "ran");
    assert!(done.err().contains("waiting for a node: pool `cpu`"), "{}", done.err());

    let refused =
        tow(&fleet, &format!("create {SMALL} --wait 1s --node-label zone=b")).expect(1).err();
    assert!(refused.contains("gave up after waiting 1s: no node has the label"), "{refused}");
    let refused = tow(&fleet, "pool set cpu --max 0").expect(1).err();
    assert!(refused.contains("1 on `c2`"), "{refused}");
    assert_eq!(laptop.json(["pool", "ls", "--json"])[1]["name"], "store", "an implicit pool");
}
