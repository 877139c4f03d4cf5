//! SIGKILL at random times: acknowledged writes persist exactly once, and streams neither lose nor
//! duplicate data. `TOWLINE_KILLS` sets the number of rounds (6 by default, 200 in `make soak`).
#![allow(clippy::unwrap_used, reason = "helpers of tests: a panic is the failure")]

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use sha2::{Digest, Sha256};
use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::random::{Rng, kills};
use towline_end_to_end::run::wait_for;
use towline_end_to_end::{Cluster, Running, or_skip, skipped};

/// The last acknowledged state of each sandbox, or `None` if the last request failed.
type Acknowledged = BTreeMap<String, Option<&'static str>>;

#[test]
fn kill_of_the_control_plane_loses_nothing_acknowledged() {
    let cluster = match Cluster::up_without_vms().and_then(Cluster::on_busybox) {
        Ok(cluster) => Arc::new(cluster),
        Err(why) => skipped!("{why}"),
    };
    let over = Arc::new(AtomicBool::new(false));
    let acknowledged = Arc::new(Mutex::new(Acknowledged::new()));
    let loads: Vec<_> = (0..2)
        .map(|worker| {
            let cluster = Arc::clone(&cluster);
            let over = Arc::clone(&over);
            let acknowledged = Arc::clone(&acknowledged);
            std::thread::spawn(move || load(&cluster, worker, &over, &acknowledged))
        })
        .collect();
    let mut rng = Rng::default();
    for round in 0..kills(6) {
        std::thread::sleep(Duration::from_millis(200 + rng.below(1800)));
        cluster.process(&["towline-control-plane", "--config"]).kill();
        // The control plane restarts without duplicating any sandbox.
        let names = wait_for("the control plane's restart", SHORT, || listed(&cluster));
        let distinct: BTreeSet<_> = names.iter().map(|(name, _)| name).collect();
        assert_eq!(distinct.len(), names.len(), "round {round}: duplicate name in {names:?}");
    }
    over.store(true, Ordering::SeqCst);
    for load in loads {
        load.join().expect("the load thread finished");
    }
    let names = wait_for("the list", SHORT, || listed(&cluster));
    let there: BTreeMap<_, _> = names.into_iter().collect();
    let acknowledged = acknowledged.lock().unwrap();
    assert!(!acknowledged.is_empty(), "the load made requests");
    for (name, acknowledged_state) in acknowledged.iter() {
        match acknowledged_state {
            Some("gone") => assert!(!there.contains_key(name), "{name} was removed"),
            Some(phase) => assert_eq!(there.get(name).map(String::as_str), Some(*phase), "{name}"),
            None => {}
        }
    }
}

fn listed(cluster: &Cluster) -> Option<Vec<(String, String)>> {
    let done = cluster.tow(["ls", "--json"]).finish(SHORT);
    (done.code == 0).then(|| {
        let parse = |line: &str| {
            let value: serde_json::Value = serde_json::from_str(line).expect("JSON");
            let text = |key: &str| value[key].as_str().expect("text").to_owned();
            (text("name"), text("desired"))
        };
        done.out().lines().map(parse).collect()
    })
}

/// Creates, stops and removes sandboxes until `over` is set, and records each response. Sandboxes
/// left by a failed request are removed first, so that the node does not fill up.
fn load(
    cluster: &Cluster,
    worker: u32,
    over: &AtomicBool,
    acknowledged_state: &Mutex<Acknowledged>,
) {
    let note = |name: &str, what| {
        acknowledged_state.lock().unwrap().insert(name.to_owned(), what);
    };
    let mut unknown: Vec<String> = Vec::new();
    for number in 0.. {
        if over.load(Ordering::SeqCst) {
            return;
        }
        unknown.retain(|name| {
            let done = cluster.tow(["rm", name]).finish(BOOT);
            if done.code == 0 {
                note(name, Some("gone"));
            }
            done.code != 0 && !done.is_sandbox_not_found()
        });
        let name = format!("load-{worker}-{number}");
        let shape = ["--cpus", "1", "--memory", "256MiB", "--disk", "256MiB"];
        let steps: [(Vec<&str>, &'static str); 3] = [
            ([&["create", "--no-sync", "--name", &name], &shape[..]].concat(), "running"),
            (vec!["stop", &name], "stopped"),
            (vec!["rm", &name], "gone"),
        ];
        for (arguments, outcome) in steps {
            note(&name, None);
            let done = cluster.tow(&arguments).finish(BOOT);
            if done.code != 0 {
                // The outcome of this request is unknown.
                unknown.push(name.clone());
                break;
            }
            note(&name, Some(outcome));
        }
    }
}

#[test]
fn kill_of_node_agent_and_daemon_loses_no_byte() {
    let cluster = or_skip!(Cluster::up().and_then(Cluster::on_busybox));
    let folder = cluster.folder("stream");
    let name =
        cluster.tow_in(&folder, ["run", "-d", "--", "sleep", "10000"]).finish(BOOT).ok().out();
    let rounds = (kills(6) / 10).max(2);
    let mut rng = Rng::default();
    for round in 0..rounds {
        let victim: &[&str] =
            if round % 2 == 0 { &["towline-node-agent", "--config"] } else { &["tow", "daemon"] };
        stream_through_kill(&cluster, &folder, &name, victim, &mut rng);
    }
}

/// Streams 8 MB through `cat` (100 MB in `make soak`) while `victim` is killed repeatedly.
fn stream_through_kill(
    cluster: &Cluster,
    folder: &Path,
    name: &str,
    victim: &[&str],
    rng: &mut Rng,
) {
    let bytes = kills(2).min(25) as usize * 4_000_000;
    let input: Vec<u8> = (0..bytes / 8).flat_map(|i| splitmix64(i as u64).to_le_bytes()).collect();
    let expected = Sha256::digest(&input);
    let mut command = cluster.tow_command(folder, ["exec", name, "--", "cat"]);
    let mut stream = Running::start(&mut command, Some(input));
    let mut killed = 0;
    while !stream.ended() && killed < 5 {
        std::thread::sleep(Duration::from_millis(300 + rng.below(1500)));
        if let Some(process) = cluster.find(victim) {
            process.kill();
            killed += 1;
        }
    }
    assert!(killed > 0, "the stream outlived at least one kill");
    let done = stream.finish(BOOT * 2).ok();
    assert_eq!(done.stdout.len(), bytes, "after {killed} kills of {victim:?}");
    assert_eq!(Sha256::digest(&done.stdout), expected, "after {killed} kills of {victim:?}");
}

/// Returns non-repeating data (splitmix64).
fn splitmix64(index: u64) -> u64 {
    let mut value = index.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}
