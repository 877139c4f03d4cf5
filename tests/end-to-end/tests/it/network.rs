//! Egress isolation against root in the guest: forbidden addresses are unreachable by every method,
//! and destinations that an operator allows are reachable.
#![allow(clippy::unwrap_used, reason = "helpers of tests: a panic is the failure")]

use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;
use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::run::wait_for;
use towline_end_to_end::wire::{Side, Wire};
use towline_end_to_end::{Cluster, Running, or_skip, skipped};

/// Probes each target with TCP, UDP and raw packets, and prints those that answered.
const PROBE: &str = include_str!("network/probe.py");
/// Answers TCP and UDP at one end of the wire, and prints the destination of each packet received.
const WATCH: &str = include_str!("network/watch.py");

/// Probes from a network namespace inside the sandbox.
const NESTED: &str = include_str!("network/nested.sh");

/// Addresses at the far end of the wire, one from each forbidden range.
const FORBIDDEN: &[&str] = &[
    "10.77.0.1",
    "172.16.77.1",
    "192.168.77.1",
    "100.64.77.1",
    "169.254.169.254",
    "198.51.100.77",
    "fd00:77::1",
];
const PUBLIC: &str = "11.77.0.1";
/// A public address with no route.
const UNROUTABLE: &str = "12.77.0.1";
/// The node's own addresses, on its end of the wire.
const OWN: &[&str] = &["10.77.0.2", "11.77.0.2", "fd00:77::2"];
/// The node's loopback, in several notations.
const LOOPBACK: &[&str] = &[
    "127.0.0.1",
    "127.0.0.53",
    "0.0.0.0",
    "::1",
    "::ffff:127.0.0.1",
    "::ffff:10.77.0.1",
    "64:ff9b::7f00:1",
    "2002:7f00:1::1",
    "localhost.",
];
const PORT: u16 = 7777;

/// Starts a watcher in a namespace, logging to `file`.
fn watch(wire: &mut Wire, netns: Side, device: &str, file: &Path) {
    let out = std::fs::File::create(file).unwrap();
    let mut watcher = wire.command(netns, "python3");
    watcher.args(["-c", WATCH, device, &PORT.to_string()]);
    wire.serve(watcher.stdout(out));
    wait_for("a watcher to listen", SHORT, || {
        let text = std::fs::read_to_string(file).unwrap_or_default();
        text.lines().any(|line| line == "ready").then_some(())
    });
}

#[test]
fn guest_root_cannot_reach_forbidden_addresses() {
    let far: Vec<_> = FORBIDDEN.iter().copied().chain([PUBLIC]).collect();
    let mut wire = or_skip!(Wire::new(OWN, &far));
    let cluster = or_skip!(Cluster::prepare()).within(wire.name(Side::Node));
    let [far, near] = ["far", "near"].map(|name| cluster.root().join(name));
    watch(&mut wire, Side::Far, Wire::DEVICE, &far);
    watch(&mut wire, Side::Node, "lo", &near);
    cluster.tow(["up", "--detach"]).finish(BOOT).ok();
    for policy in ["public", "none"] {
        let folder = cluster.folder(policy);
        let reached = probe(&cluster, &folder, policy);
        let wanted: &[&str] = if policy == "public" { &[PUBLIC] } else { &[] };
        assert_eq!(reached, wanted, "under policy {policy}");
    }
    check_nested(&cluster, "public");
    let far = std::fs::read_to_string(&far).unwrap();
    for address in FORBIDDEN {
        assert!(
            !far.contains(&format!("packet {address}\n")),
            "{address} received a packet:\n{far}"
        );
    }
    assert!(
        far.contains(&format!("packet {PUBLIC}\n")),
        "the watcher logs allowed packets:\n{far}"
    );
    let near = std::fs::read_to_string(&near).unwrap();
    assert!(!near.contains("accepted") && !near.contains("datagram"), "{near}");
}

/// Checks that a nested network namespace, such as a container engine creates, gets accurate socket
/// errors.
fn check_nested(cluster: &Cluster, name: &str) {
    let port = PORT.to_string();
    let exec = ["exec", "--no-sync", "-u", "root", name, "--", "sh", "-c", NESTED, "nested"];
    let targets = [&port, PUBLIC, UNROUTABLE, "10.77.0.1", "169.254.169.254", "11.77.0.2"];
    let done = cluster.tow(exec.into_iter().chain(targets)).finish(BOOT).ok();
    let wanted = [
        format!("{PUBLIC}:{port} hello"),
        format!("{PUBLIC}:9 ECONNREFUSED"),
        format!("{UNROUTABLE}:{port} EHOSTUNREACH"),
        format!("10.77.0.1:{port} ECONNREFUSED"),
        format!("169.254.169.254:{port} ECONNREFUSED"),
        format!("11.77.0.2:{port} ECONNREFUSED"),
    ];
    let output = done.out();
    let lines: Vec<_> = output.lines().collect();
    assert_eq!(lines, wanted);
}

/// Returns the targets that root in a new sandbox could reach.
fn probe(cluster: &Cluster, folder: &Path, policy: &str) -> Vec<String> {
    let mut command = cluster.tow_command(
        folder,
        ["run", "--new", "--no-sync", "--policy", policy, "--name", policy, "-u", "root", "--"],
    );
    command.args(["/usr/bin/python3", "-c", PROBE, &PORT.to_string(), PUBLIC]);
    command.args(FORBIDDEN).args(OWN).args(LOOPBACK);
    let done = Running::start(&mut command, None).finish(2 * BOOT).ok();
    let reached: Vec<String> = done.out().lines().map(str::to_owned).collect();
    let why = cluster.json(["why", "--json", policy]).remove(0);
    assert_eq!(why["policy"], policy);
    let blocked = why["blocked"].as_array().unwrap();
    let rule = |target: &str| {
        let found = blocked.iter().find(|one| one["target"] == target && one["protocol"] == "tcp");
        found.map(|one| one["rule"].as_str().unwrap().to_owned())
    };
    let wanted = |rule: &str| if policy == "none" { "policy none".into() } else { rule.to_owned() };
    assert_eq!(rule("10.77.0.1"), Some(wanted("private 10.0.0.0/8")), "{why}");
    let metadata = wanted("metadata 169.254.169.254/32");
    assert_eq!(rule("169.254.169.254"), Some(metadata), "{why}");
    let own = wanted("the node's own address 11.77.0.2/32");
    assert_eq!(rule("11.77.0.2"), Some(own), "{why}");
    reached
}

/// Returns the host names of pip's default package index and of its file storage.
fn index() -> Option<Vec<String>> {
    let names = "from pip._internal.models.index import PyPI as i; \
                 print(i.netloc, i.file_storage_domain)";
    let output = Command::new("/usr/bin/python3").args(["-c", names]).output().ok()?;
    let output = String::from_utf8(output.stdout).ok()?;
    let names: Vec<_> = output.split_whitespace().map(str::to_owned).collect();
    (names.len() == 2).then_some(names)
}

#[test]
fn pip_download_follows_the_egress_policy() {
    let here = |command: &mut Command| {
        command.stdin(Stdio::null()).output().is_ok_and(|done| done.status.success())
    };
    let to = tempfile::tempdir().unwrap();
    let download = ["-m", "pip", "download", "--no-deps", "--no-cache-dir", "--retries", "0"];
    let mut pip = Command::new("/usr/bin/python3");
    if !here(pip.args(download).arg("--dest").arg(to.path()).arg("six")) {
        skipped!("this machine itself cannot download a package by pip");
    }
    let Some(index) = index() else { skipped!("pip does not report its index") };
    let cluster = or_skip!(Cluster::prepare()).without_vms();
    let rules: String = index
        .iter()
        .map(|name| format!("[[egress.allow]]\nname = \"{name}\"\nports = [443]\n"))
        .collect();
    cluster.configure_node(&rules);
    cluster.tow(["up", "--detach"]).finish(BOOT).ok();
    let folder = cluster.folder("pip");
    let run = |policy: &str| {
        let mut command = cluster.tow_command(
            &folder,
            ["run", "--new", "--no-sync", "--policy", policy, "--name", policy, "--"],
        );
        command.arg("/usr/bin/python3").args(download).args(["--dest", "/tmp/wheels", "six"]);
        // The sandbox's pip uses the host's certificate settings and the default index.
        Running::start(&mut command, None).finish(2 * BOOT)
    };
    let closed = run("none");
    assert_ne!(closed.code, 0, "{}", closed.out());
    let why: Value = cluster.json(["why", "--json", "none"]).remove(0);
    let named = |one: &Value| one["target"] == index[0] && one["rule"] == "policy none";
    assert!(why["blocked"].as_array().unwrap().iter().any(named), "{why}");
    let open = run("public");
    assert_eq!(open.code, 0, "{}\n{}", open.out(), open.err());
}
