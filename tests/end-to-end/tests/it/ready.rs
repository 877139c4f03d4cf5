//! Ready guests end to end on a real VMM: a claimed guest becomes an ordinary sandbox, and neither
//! claimed nor unclaimed guests leave anything behind.

#![allow(clippy::unwrap_used, reason = "helpers of tests: a panic is the failure")]

use std::path::PathBuf;
use std::time::{Duration, Instant};

use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::form::short_or_long;
use towline_end_to_end::run::wait_for;
use towline_end_to_end::{Cluster, Finished, or_skip};

/// Timeout for a ready guest to appear. Its template is built at the lowest priority after the
/// default shape's, and each takes minutes when nested.
const READY_TIMEOUT: Duration = Duration::from_secs(900);
/// Timeout for `tow create`. Scanning the local image takes minutes when nested.
const CREATE_TIMEOUT: Duration = Duration::from_secs(600);
/// Prints values that must differ between any two sandboxes.
const UNIQUE_VALUES: &str = "cat /proc/sys/kernel/random/uuid /proc/sys/kernel/random/boot_id \
                     /etc/machine-id /etc/hostname; head -c 1048576 /dev/urandom | sha256sum";

fn exec(cluster: &Cluster, name: &str, script: &str) -> Finished {
    cluster.tow(["exec", "--no-sync", name, "--", "sh", "-c", script]).finish(BOOT).ok()
}

/// Creates sandboxes until one claims a ready guest, removes the others, and returns its name.
fn claim(cluster: &Cluster, prefix: &str) -> String {
    let until = Instant::now() + READY_TIMEOUT;
    for number in 0.. {
        let name = format!("{prefix}{number}");
        let create = ["create", "--no-sync", "--name", &name];
        // Small enough for two sandboxes and a fork on a small machine.
        let shape: &[&str] =
            short_or_long(&["--cpus", "1", "--memory", "256MiB"][..], &["--memory", "384MiB"][..]);
        let disk = ["--disk", "2GiB"];
        cluster.tow(create.iter().chain(shape).chain(&disk)).finish(CREATE_TIMEOUT).ok();
        if cluster.inspect(&name)["start"] == "ready" {
            return name;
        }
        assert!(Instant::now() < until, "no guest was ready in {READY_TIMEOUT:?}");
        cluster.tow(["rm", "--force", &name]).finish(SHORT).ok();
        std::thread::sleep(Duration::from_secs(1));
    }
    unreachable!()
}

fn folders(cluster: &Cluster) -> Vec<PathBuf> {
    let dir = cluster.root().join("data/towline/node/ready");
    std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect()
}

#[test]
fn claimed_ready_guest_is_an_ordinary_sandbox() {
    let cluster = or_skip!(Cluster::prepare());
    cluster.configure_node("ready_guests = 1\n");
    cluster.tow(["up", "--detach"]).finish(BOOT).ok();
    let cluster = or_skip!(cluster.on_busybox_unless_long());
    let first = claim(&cluster, "first");
    let second = claim(&cluster, "second");
    let values = [&first, &second].map(|name| exec(&cluster, name, UNIQUE_VALUES).out());
    for (one, other) in values[0].lines().zip(values[1].lines()) {
        assert_ne!(one, other, "two sandboxes share a value");
    }
    assert_eq!((values[0].lines().count(), values[1].lines().count()), (5, 5));

    // The sandbox outlives its node agent, and keeps its disk across a stop.
    exec(&cluster, &first, "mkdir -p /var/tmp; echo kept > /var/tmp/kept; sync");
    cluster.process(&["towline-node-agent"]).kill();
    assert_eq!(exec(&cluster, &first, "cat /var/tmp/kept").out(), "kept");
    cluster.tow(["stop", &first]).finish(SHORT).ok();
    cluster.tow(["start", &first]).finish(BOOT).ok();
    assert_ne!(cluster.inspect(&first)["start"], "ready");
    assert_eq!(exec(&cluster, &first, "cat /var/tmp/kept").out(), "kept");

    // The sandbox can be paused, resumed and forked.
    exec(&cluster, &second, "mkdir -p /var/tmp; echo too > /var/tmp/kept");
    cluster.tow(["pause", &second]).finish(SHORT).ok();
    cluster.tow(["resume", &second]).finish(SHORT).ok();
    cluster.tow(["fork", "-n", "1", &second]).finish(BOOT).ok();
    let copy = cluster.json(["ls", "--json"]).into_iter().find_map(|it| {
        let name = it["name"].as_str()?.to_owned();
        (name != first && name != second).then_some(name)
    });
    let copy = copy.expect("a copy");
    assert_eq!(exec(&cluster, &copy, "cat /var/tmp/kept").out(), "too");

    cluster.tow(["rm", "--force", &first, &second, &copy]).finish(SHORT).ok();
    wait_for("at most the next ready guest's directory to remain", SHORT, || {
        (folders(&cluster).len() <= 1).then_some(())
    });
    cluster.tow(["down"]).finish(SHORT).ok();
    wait_for("every VM to exit", SHORT, || {
        let vms = ["qemu-system", "cloud-hypervisor"];
        let lives = |vm: &str| cluster.find(&[vm]).is_some();
        (!vms.into_iter().any(lives)).then_some(())
    });
}
