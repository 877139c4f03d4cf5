//! Warm starts end to end: a template is built automatically after the first start, and
//! `TOWLINE_WARM=off` boots every sandbox.

#![allow(clippy::unwrap_used, reason = "helpers of tests: a panic is the failure")]

use std::time::{Duration, Instant};

use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::{Cluster, or_skip};

/// Timeout for a template, which is built at the lowest priority on a loaded machine.
const TEMPLATE_TIMEOUT: Duration = Duration::from_secs(300);

/// Runs and removes a new sandbox, and returns how it was started.
fn start(cluster: &Cluster, name: &str) -> String {
    let run = ["run", "--no-sync", "--name", name, "--cpus", "1", "--memory", "256MiB", "--"];
    let output = cluster.tow(run.into_iter().chain(["sh", "-c", "echo said"])).finish(BOOT).ok();
    assert_eq!(output.out(), "said");
    let start = cluster.inspect(name)["start"].as_str().unwrap().to_owned();
    cluster.tow(["rm", name]).finish(SHORT).ok();
    start
}

#[test]
fn later_sandbox_of_the_same_shape_starts_warm_unless_disabled() {
    let cluster =
        or_skip!(Cluster::up_without_ready_guests().and_then(Cluster::on_busybox_unless_long));
    let until = Instant::now() + TEMPLATE_TIMEOUT;
    let mut number = 0;
    while start(&cluster, &format!("box{number}")) != "warm" {
        assert!(Instant::now() < until, "no start was warm in {TEMPLATE_TIMEOUT:?}");
        number += 1;
        std::thread::sleep(Duration::from_secs(1));
    }
    let booting = Cluster::prepare().unwrap().with("TOWLINE_WARM", "off");
    booting.tow(["up", "--detach"]).finish(BOOT).ok();
    let booting = booting.on_busybox_unless_long().unwrap();
    assert_eq!(start(&booting, "box"), "cold");
}
