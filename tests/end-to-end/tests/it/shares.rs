//! A node that is too small for all: who gets room, who gives it back, and who is told to wait.
#![allow(clippy::unwrap_used, reason = "helpers of tests: a panic is the failure")]

use serde_json::Value;
use towline_end_to_end::busybox::Busybox;
use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::{Cluster, skipped};

/// Room for four sandboxes of the smallest kind that is asked for here.
const NODE: &str = "memory_mib = 2048\n";
const OFFER: [&str; 8] =
    ["offer", "--json", "--isolation", "process", "--image", "base:1", "--memory", "512m"];

#[test]
fn a_small_node_is_shared_out() {
    let busybox = match Busybox::find() {
        Ok(busybox) => busybox,
        Err(why) => skipped!("{why}"),
    };
    let cluster = match Cluster::prepare() {
        Ok(cluster) => cluster.allowing("process").with("TOWLINE_WARM", "off"),
        Err(why) => skipped!("{why}"),
    };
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
    assert!(refused.err().contains("only 1 of 2 fit together"), "{}", refused.err());
    assert_eq!(cluster.json(["ls", "--json"]).len(), 3);

    // It needs what two of them have, and has it once one of them has stopped.
    create(&["--name", "large", "--memory", "1g"]).ok();
    let all = cluster.json(["ls", "--json"]);
    let made_room =
        |it: &&Value| it["desired_reason"] == "made room for a sandbox of a higher priority";
    assert_eq!(all.iter().filter(made_room).count(), 1, "{all:?}");

    cluster.tow(["quota", "set", "default", "--sandboxes", "4"]).finish(SHORT).ok();
    let refused = create(&["--name", "another", "--memory", "128m"]).expect(1).err();
    assert!(refused.contains("may have 4 sandboxes"), "{refused}");
    let told = cluster.tow(["quota", "set", "default", "--sandboxes", "none"]).finish(SHORT).ok();
    assert!(told.out().contains("default  4 "), "{}", told.out());
}
