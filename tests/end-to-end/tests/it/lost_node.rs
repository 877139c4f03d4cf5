//! A node stops responding for longer than its lease. A replaceable sandbox moves to another node
//! and its old placement is fenced; any other sandbox waits with its data intact.
#![allow(clippy::unwrap_used, reason = "helpers of tests")]

use std::path::Path;

use rustix::process::Signal;
use serde_json::json;
use towline_end_to_end::busybox::Busybox;
use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::form::short_or_long;
use towline_end_to_end::run::wait_for;
use towline_end_to_end::wire::{Side, Wire};
use towline_end_to_end::{Cluster, Fleet, On, or_skip};

/// The recorder's address, which sandboxes can reach.
const RECORDER: &str = "11.77.0.1";
/// Prints each line received on port 7777.
const RECORD: &str = "
import socket, sys
server = socket.create_server(('', 7777), backlog=64)
print('ready', flush=True)
while True:
    peer, _ = server.accept()
    peer.settimeout(2)
    try:
        line = peer.makefile().readline().strip()
        if line: print(line, flush=True)
    except OSError: pass
    peer.close()
";
/// Sends the kernel's boot id to the recorder every `$0` seconds.
const HEARTBEAT: &str =
    "while :; do cat /proc/sys/kernel/random/boot_id | nc -w 1 11.77.0.1 7777; sleep $0; done";

#[test]
fn lost_nodes_sandbox_is_replaced_and_the_old_one_is_fenced() {
    let busybox = or_skip!(Busybox::find());
    let mut wire = or_skip!(Wire::new(&["11.77.0.2"], &[RECORDER]));
    let laptop = or_skip!(Cluster::prepare()).within(wire.name(Side::Node));
    let log = laptop.root().join("log");
    let mut recorder = wire.command(Side::Far, "python3");
    recorder.args(["-c", RECORD]).stdout(std::fs::File::create(&log).unwrap());
    wire.serve(&mut recorder);
    let fleet = Fleet::of(laptop, &["m1"], &["n1", "n2"], On::OtherMachine);
    let laptop = &fleet.laptop;
    busybox.import(laptop);
    // Each image is replicated to two nodes, whichever node imported it.
    ["n1", "n2"].into_iter().for_each(|node| fleet.until_has_image(node));

    let create = |more: &[&str]| {
        let fixed = [
            "create",
            "--quiet",
            "--no-sync",
            "--cpus",
            "1",
            "--memory",
            "256m",
            "--disk",
            "1g",
            "--image",
            "base:1",
        ];
        laptop.tow(fixed.iter().chain(more)).finish(BOOT).ok();
    };
    create(&["--name", "goes-on", "--on-node-loss", "replace"]);
    let before = laptop.inspect("goes-on");
    let is_there = |node: &&str| fleet.node(node)["id"] == before["node"];
    let (lost, other) = if is_there(&"n1") { ("n1", "n2") } else { ("n2", "n1") };
    fleet.log_in("ops", "operator");
    laptop.tow(["node", "cordon", other]).finish(SHORT).ok();
    create(&["--name", "waits"]);
    laptop.tow(["node", "uncordon", other]).finish(SHORT).ok();
    let exec = |name: &str, script: &str| {
        laptop.tow(["exec", "--no-sync", name, "--", "sh", "-c", script]).finish(BOOT)
    };
    exec("waits", "echo work > /kept").ok();
    let start_heartbeat = || {
        let exec = [
            "exec",
            "--no-sync",
            "-d",
            "goes-on",
            "--",
            "sh",
            "-c",
            HEARTBEAT,
            short_or_long("0.7", "0.1"),
        ];
        laptop.tow(exec).finish(BOOT).ok();
    };
    start_heartbeat();
    let first = wait_for("a heartbeat from the sandbox", SHORT, || boot_ids(&log).pop());

    fleet.signal(lost, Signal::STOP);
    wait_for("the sandbox to run elsewhere", BOOT, || {
        let now = laptop.inspect("goes-on");
        (now["phase"] == "running" && now["node"] != before["node"]).then_some(())
    });
    let now = laptop.inspect("goes-on");
    assert_eq!((&now["id"], &now["epoch"]), (&before["id"], &json!(2)));
    assert!(now["desired_reason"].as_str().unwrap().contains("lost"), "{now}");
    let waits = laptop.inspect("waits");
    assert_eq!(waits["phase"], "unknown", "{waits}");
    start_heartbeat();
    let second = wait_for("a heartbeat from the replacement", SHORT, || {
        boot_ids(&log).pop().filter(|boot_id| *boot_id != first)
    });
    let seen_before = boot_ids(&log).len();

    // The old VM kept running, unaware that it was replaced.
    fleet.signal(lost, Signal::CONT);
    fleet.until_node_is(lost, "ready");
    wait_for("the old VM to end", SHORT, || {
        let of_lost = format!("data/{lost}/");
        let id = before["id"].as_str()?;
        laptop.find(&["qemu", &of_lost, id]).is_none().then_some(())
    });
    let more = || boot_ids(&log).len() > seen_before + short_or_long(5, 20);
    wait_for("more heartbeats from the replacement", SHORT, || more().then_some(()));
    let since = boot_ids(&log).split_off(seen_before);
    assert!(since.iter().all(|boot_id| *boot_id == second), "{first} was not fenced: {since:?}");
    assert_eq!(exec("waits", "cat /kept").ok().out(), "work", "the disk is intact");
    assert_eq!(laptop.inspect("waits")["epoch"], 1);
}

fn boot_ids(log: &Path) -> Vec<String> {
    let text = std::fs::read_to_string(log).unwrap();
    text.lines().filter(|line| *line != "ready").map(str::to_owned).collect()
}
