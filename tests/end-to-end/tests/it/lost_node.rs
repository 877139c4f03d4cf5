//! A node falls silent for longer than its lease. What may goes on elsewhere, and others hear it from one
//! place only; what may not waits with all that it has.
#![allow(clippy::unwrap_used, reason = "helpers of tests")]

use std::path::Path;

use rustix::process::Signal;
use serde_json::json;
use towline_end_to_end::busybox::Busybox;
use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::form::short_or_long;
use towline_end_to_end::run::wait_for;
use towline_end_to_end::wire::{Side, Wire};
use towline_end_to_end::{Cluster, Fleet, On, skipped};

/// Who listens, at an address that sandboxes may reach.
const RECORDER: &str = "11.77.0.1";
/// Writes down each line that anybody says on port 7777.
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
/// Says which boot of which kernel this is, again and again.
const SPEAK: &str =
    "while :; do cat /proc/sys/kernel/random/boot_id | nc -w 1 11.77.0.1 7777; sleep $0; done";

#[test]
fn a_lost_nodes_sandbox_goes_on_elsewhere_and_speaks_from_one_place_only() {
    let busybox = match Busybox::find() {
        Ok(busybox) => busybox,
        Err(why) => skipped!("{why}"),
    };
    let mut wire = match Wire::new(&["11.77.0.2"], &[RECORDER]) {
        Ok(wire) => wire,
        Err(why) => skipped!("{why}"),
    };
    let laptop = match Cluster::prepare() {
        Ok(laptop) => laptop.within(wire.name(Side::Node)),
        Err(why) => skipped!("{why}"),
    };
    let heard = laptop.root().join("heard");
    let mut recorder = wire.command(Side::Far, "python3");
    recorder.args(["-c", RECORD]).stdout(std::fs::File::create(&heard).unwrap());
    wire.serve(&mut recorder);
    let fleet = Fleet::of(laptop, &["m1"], &["n1", "n2"], On::OtherMachine);
    let laptop = &fleet.laptop;
    busybox.import(laptop);
    // Each image lies on two nodes, whichever it was brought to.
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
    let speak = || {
        let exec = [
            "exec",
            "--no-sync",
            "-d",
            "goes-on",
            "--",
            "sh",
            "-c",
            SPEAK,
            short_or_long("0.7", "0.1"),
        ];
        laptop.tow(exec).finish(BOOT).ok();
    };
    speak();
    let first = wait_for("the sandbox to be heard", SHORT, || voices(&heard).pop());

    fleet.signal(lost, Signal::STOP);
    wait_for("the sandbox to run elsewhere", BOOT, || {
        let now = laptop.inspect("goes-on");
        (now["phase"] == "running" && now["node"] != before["node"]).then_some(())
    });
    let now = laptop.inspect("goes-on");
    assert_eq!((&now["id"], &now["epoch"]), (&before["id"], &json!(2)));
    assert!(now["desired_reason"].as_str().unwrap().contains("was lost"), "{now}");
    let waits = laptop.inspect("waits");
    assert_eq!(waits["phase"], "unknown", "{waits}");
    speak();
    let second = wait_for("the new one to be heard", SHORT, || {
        voices(&heard).pop().filter(|voice| *voice != first)
    });
    let spoken = voices(&heard).len();

    // The old one ran all the time, and does not know that it is nobody any more.
    fleet.signal(lost, Signal::CONT);
    fleet.until_node_is(lost, "ready");
    wait_for("the old VM to end", SHORT, || {
        let of_lost = format!("data/{lost}/");
        let id = before["id"].as_str()?;
        laptop.find(&["qemu", &of_lost, id]).is_none().then_some(())
    });
    let more = || voices(&heard).len() > spoken + short_or_long(5, 20);
    wait_for("the new one to go on", SHORT, || more().then_some(()));
    let since = voices(&heard).split_off(spoken);
    assert!(since.iter().all(|voice| *voice == second), "{first} was heard again: {since:?}");
    assert_eq!(exec("waits", "cat /kept").ok().out(), "work", "it lost nothing");
    assert_eq!(laptop.inspect("waits")["epoch"], 1);
}

fn voices(heard: &Path) -> Vec<String> {
    let text = std::fs::read_to_string(heard).unwrap();
    text.lines().filter(|line| *line != "ready").map(str::to_owned).collect()
}
