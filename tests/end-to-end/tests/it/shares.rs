//! Scheduling on a node that is too small for all sandboxes: gangs, preemption and quotas.
#![allow(clippy::unwrap_used, reason = "helpers of tests: a panic is the failure")]

use serde_json::Value;
use towline_end_to_end::busybox::Busybox;
use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::{Cluster, or_skip};

/// Capacity for four sandboxes of 512 MiB.
const NODE: &str = "memory_mib = 2048\n";
const OFFER: [&str; 8] =
    ["offer", "--json", "--isolation", "process", "--image", "base:1", "--memory", "512m"];

#[test]
fn gangs_preemption_and_quotas_on_a_small_node() {
    let busybox = or_skip!(Busybox::find());
    let cluster = or_skip!(Cluster::prepare_for_processes()).with("TOWLINE_WARM", "off");
    cluster.configure_node(NODE);
    cluster.tow(["up", "--detach"]).finish(BOOT).ok();
    busybox.import(&cluster);
    let room = || cluster.json(OFFER)[0]["sandboxes"].as_u64().unwrap();
    assert_eq!(room(), 4);

    let create = |words: &[&str]| {
        let kind =
            ["create", "--quiet", "--isolation", "process", "--image", "base:1", "--no-sync"];
        let shape = ["--cpus", "1", "--disk", "256m"];
        cluster.tow(kind.iter().chain(&shape).chain(words)).finish(BOOT)
    };
    let low = ["--memory", "512m", "--priority", "low"];
    let gang = create(&[&["-n", "3", "--name", "worker"], &low[..]].concat()).ok().out();
    assert_eq!(gang, "worker-1\nworker-2\nworker-3");
    assert_eq!(room(), 1);
    let refused = create(&[&["-n", "2", "--name", "more"], &low[..]].concat()).expect(1);
    assert!(refused.err().contains("1 of 2"), "{}", refused.err());
    assert_eq!(cluster.json(["ls", "--json"]).len(), 3);

    // The new sandbox needs two slots. One is free, so one low-priority sandbox is preempted.
    create(&["--name", "large", "--memory", "1g"]).ok();
    let all = cluster.json(["ls", "--json"]);
    let is_preempted =
        |it: &&Value| it["desired_reason"].as_str().is_some_and(|why| why.contains("priority"));
    assert_eq!(all.iter().filter(is_preempted).count(), 1, "{all:?}");

    cluster.tow(["quota", "set", "default", "--sandboxes", "4"]).finish(SHORT).ok();
    let refused = create(&["--name", "another", "--memory", "128m"]).expect(1).err();
    assert!(refused.contains("4 sandboxes"), "{refused}");
    let updated =
        cluster.tow(["quota", "set", "default", "--sandboxes", "none"]).finish(SHORT).ok();
    assert!(updated.out().contains("default  4 "), "{}", updated.out());
}
