//! Sandboxes are created, used and removed while the node agent, the daemon and QEMU are killed at
//! random. Afterwards nothing has leaked, and the reported phases match the running processes.
//! `TOWLINE_KILLS` sets the number of rounds (5 by default, 200 in `make soak`).
#![allow(clippy::unwrap_used, reason = "helpers of tests: a panic is the failure")]

use std::collections::BTreeSet;
use std::time::Duration;

use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::form::short_or_long;
use towline_end_to_end::leftovers::Leftovers;
use towline_end_to_end::random::{Rng, kills};
use towline_end_to_end::run::wait_for;
use towline_end_to_end::{Cluster, Finished, Running, or_skip, skipped};

const NODE_AGENT: &[&str] = &["towline-node-agent", "--config"];
const DAEMON: &[&str] = &["tow", "daemon"];
const QEMU: &[&str] = &["qemu-system"];
const SHAPE: &[&str] = &["--cpus", "1", "--memory", "256MiB", "--disk", "1GiB"];

/// For each isolation, a substring of the command line of a sandbox's process.
const ISOLATIONS: [(&str, &[&str]); 2] = [("vm", QEMU), ("process", PROCESS)];
const PROCESS: &[&str] = &["towline-process-sandbox"];

#[test]
fn kill_of_anything_leaves_nothing_behind() {
    check_no_leaks(0);
}

#[test]
fn kill_of_anything_leaves_nothing_of_process_sandboxes_behind() {
    if !rustix::process::geteuid().is_root() {
        skipped!("the `process` driver needs root");
    }
    check_no_leaks(1);
}

fn check_no_leaks(isolation: usize) {
    let (isolation, sandbox) = ISOLATIONS[isolation];
    let cluster = or_skip!(Cluster::prepare()).allowing(isolation);
    // Otherwise the events of removed sandboxes stay, by design.
    cluster.configure_node("events_retention_s = 0\n");
    cluster.tow(["up", "--detach"]).finish(BOOT).ok();
    // In the long form the process driver mounts the local image on the host, which could leak too.
    let cluster = match if isolation == "vm" {
        cluster.on_busybox()
    } else {
        cluster.on_busybox_unless_long()
    } {
        Ok(cluster) => cluster,
        Err(why) => skipped!("{why}"),
    };
    let mut soak = Soak::new(&cluster, isolation);
    // One round without faults, so that the baseline includes the daemon and its lock.
    soak.round(0, &[]);
    let before = Leftovers::scan(&cluster, &soak.ids);
    let rounds = kills(5);
    for round in 1..=rounds {
        let victims: &[&[&str]] = match round % 5 {
            0 => &[NODE_AGENT, sandbox],
            1 => &[NODE_AGENT],
            2 => &[sandbox],
            3 => &[DAEMON],
            _ => &[NODE_AGENT, DAEMON],
        };
        soak.round(round, victims);
        if round.is_multiple_of(10) || round == rounds {
            soak.check_phases_match_processes(sandbox);
            soak.remove_all();
        }
    }
    // Some victims exit just before they would be killed.
    assert!(soak.killed * 2 >= rounds, "{} kills in {rounds} rounds", soak.killed);
    before.wait_until_restored(&cluster, &soak.ids, SHORT);
}

struct Soak<'c> {
    cluster: &'c Cluster,
    isolation: &'static str,
    rng: Rng,
    ids: BTreeSet<String>,
    killed: u32,
}

impl<'c> Soak<'c> {
    fn new(cluster: &'c Cluster, isolation: &'static str) -> Self {
        Self { cluster, isolation, rng: Rng::default(), ids: BTreeSet::new(), killed: 0 }
    }

    /// Creates, uses, stops (every other round) and removes one sandbox, killing `victims` during
    /// one of those steps. A kill may fail a step, with a reason, but removal must succeed.
    fn round(&mut self, round: u32, victims: &[&[&str]]) {
        let name = format!("soak-{round}");
        let create = ["create", "--no-sync", "--name", &name, "--isolation", self.isolation];
        let create = [&create[..], SHAPE].concat();
        let used = ["exec", "--no-sync", &name, "--", "sh", "-c", "echo used"];
        let steps: [&[&str]; 3] = [&create, &used, &["stop", &name]];
        let when = self.rng.below(4);
        for (number, step) in (0..).zip(steps) {
            if number == 2 && round.is_multiple_of(2) {
                continue;
            }
            let to_kill = if number == when { victims } else { &[] };
            self.step(step, to_kill);
            self.record_id(&name);
        }
        if round % 3 == 1 && round > 1 {
            return; // Keep this sandbox for the next few rounds.
        }
        let to_kill = if when == 3 || self.killed < round { victims } else { &[] };
        let removed = self.step(&["rm", &name], to_kill);
        if removed.code != 0 {
            // A kill can lose the response but not the removal, so a retry completes it.
            let again = self.cluster.tow(["rm", &name]).finish(BOOT);
            let gone = again.code == 0 || again.is_sandbox_not_found();
            assert!(gone, "rm: {}\nthen: {}", removed.err(), again.err());
        }
        assert!(!self.listed().contains(&name), "{name} was removed");
    }

    /// Runs `tow` while killing `victims`. A failure must print an error.
    fn step(&mut self, arguments: &[&str], victims: &[&[&str]]) -> Finished {
        let running = self.cluster.tow(arguments);
        for victim in victims {
            // Creation takes seconds; the other steps are quick.
            let bound = if arguments[0] == "create" { short_or_long(1500, 4000) } else { 800 };
            self.rng.pause(Duration::from_millis(bound));
            if let Some(process) = self.cluster.find(victim) {
                process.kill();
                self.killed += 1;
            }
        }
        let done = running.finish(BOOT * 2);
        let quiet = victims.is_empty() && self.killed == 0;
        assert!(done.code == 0 || !quiet, "`tow {arguments:?}`: {}", done.err());
        assert!(done.code == 0 || done.err().contains("error: "), "{arguments:?}: {}", done.err());
        done
    }

    /// Records a sandbox's id, from which the names of its resources on the node derive.
    fn record_id(&mut self, name: &str) {
        let all = self.cluster.json(["ls", "--json"]);
        let of = all.iter().find(|sandbox| sandbox["name"] == name);
        self.ids.extend(of.and_then(|sandbox| Some(sandbox["id"].as_str()?.to_owned())));
    }

    fn listed(&self) -> BTreeSet<String> {
        let all = self.cluster.json(["ls", "--json"]);
        all.iter().filter_map(|sandbox| Some(sandbox["name"].as_str()?.to_owned())).collect()
    }

    fn remove_all(&self) {
        for name in self.listed() {
            self.cluster.tow(["rm", &name]).finish(BOOT).ok();
        }
    }

    /// Checks that the sandboxes reported as running are exactly those with a process.
    fn check_phases_match_processes(&self, sandbox: &[&str]) {
        wait_for("`tow ls` to match the running processes", SHORT, || {
            let all = self.cluster.json(["ls", "--json"]);
            let output: BTreeSet<String> = all
                .iter()
                .filter(|sandbox| sandbox["phase"] == "running")
                .filter_map(|sandbox| Some(sandbox["id"].as_str()?.to_owned()))
                .collect();
            let runs: BTreeSet<String> = self
                .cluster
                .processes()
                .iter()
                .filter(|process| process.command_line.contains(sandbox[0]))
                .filter_map(|process| id_in(&process.command_line))
                .collect();
            (output == runs).then_some(())
        });
    }
}

/// Extracts the sandbox id from the disk path in a VMM's command line.
fn id_in(command_line: &str) -> Option<String> {
    let rest = command_line.split("/sandboxes/").nth(1)?;
    Some(rest.split('/').next()?.to_owned())
}

const LINES: u32 = 60;

#[test]
fn kill_of_node_agent_and_daemon_shows_each_line_once() {
    let cluster = or_skip!(Cluster::up_without_ready_guests().and_then(Cluster::on_busybox));
    let create = [&["create", "--no-sync", "--name", "lines"][..], SHAPE].concat();
    cluster.tow(&create).finish(BOOT).ok();
    let mut rng = Rng::default();
    for victim in [NODE_AGENT, DAEMON, NODE_AGENT] {
        let running = count(&cluster, LINES);
        rng.pause(Duration::from_secs(4));
        cluster.process(victim).kill();
        let done = running.finish(BOOT).ok();
        assert_eq!(done.out(), numbered(LINES), "{victim:?} was killed");
    }
    // The last command may have ended before the kill, so the node agent may still be restarting.
    count(&cluster, 1).finish(BOOT).ok();

    // Killing the VM fails the command at once, with a hint.
    let running = count(&cluster, 1_000_000);
    rng.pause(Duration::from_secs(3));
    cluster.process(QEMU).kill();
    let done = running.finish(SHORT).expect(125);
    for output in ["stopped", "QEMU", "tow start lines"] {
        assert!(done.err().contains(output), "{output} is not in: {}", done.err());
    }
    let shown = done.out();
    let lines = u32::try_from(shown.lines().count()).unwrap();
    // The last line may be cut off in the middle.
    assert!(numbered(lines).starts_with(&shown), "{shown}");
    let refused = cluster.tow(["exec", "lines", "--", "true"]).finish(SHORT).expect(125);
    assert!(refused.err().contains("tow start lines"), "{}", refused.err());
    let logs = cluster.tow(["logs", "lines"]).finish(SHORT).expect(1);
    assert!(logs.err().contains("lines"), "{}", logs.err());
    cluster.tow(["start", "lines"]).finish(BOOT).ok();
    cluster.tow(["rm", "lines"]).finish(BOOT).ok();
}

fn count(cluster: &Cluster, lines: u32) -> Running {
    let script =
        format!("i=0; while [ $i -lt {lines} ]; do echo line $i; i=$((i+1)); sleep 0.01; done");
    cluster.tow(["exec", "--no-sync", "lines", "--", "sh", "-c", &script])
}

fn numbered(lines: u32) -> String {
    (0..lines).map(|number| format!("line {number}")).collect::<Vec<_>>().join("\n")
}

#[test]
fn kill_of_a_node_agent_whose_folder_was_removed_ends_its_vms() {
    let cluster = or_skip!(Cluster::up_without_ready_guests().and_then(Cluster::on_busybox));
    let create = [&["create", "--no-sync", "--name", "orphan"][..], SHAPE].concat();
    cluster.tow(&create).finish(BOOT).ok();
    let vm = cluster.process(QEMU);
    let sandboxes = cluster.root().join("data/towline/node/sandboxes");
    std::fs::remove_dir_all(&sandboxes).unwrap();
    assert!(vm.alive(), "a VM outlives its folder");
    cluster.process(NODE_AGENT).kill();
    wait_for("the stray VM's end", SHORT, || (!vm.alive()).then_some(()));
    // The disk was removed with the directory, and the sandbox must not start with an empty one.
    wait_for("the sandbox's failure", SHORT, || {
        (cluster.inspect("orphan")["phase"] == "failed").then_some(())
    });
    let refused = cluster.tow(["start", "orphan"]).finish(BOOT).expect(1);
    assert!(refused.err().contains("disk"), "{}", refused.err());
    cluster.tow(["rm", "orphan"]).finish(BOOT).ok();
}

#[test]
fn timeout_stops_a_sandbox_with_a_reason() {
    let cluster = or_skip!(Cluster::up_without_vms().and_then(Cluster::on_busybox));
    let create = [&["create", "--no-sync", "--name", "brief"][..], SHAPE].concat();
    cluster.tow(&create).finish(BOOT).ok();
    assert_eq!(cluster.tow(["ttl", "brief"]).finish(SHORT).ok().out(), "never");
    cluster.tow(["ttl", "brief", "2s"]).finish(SHORT).ok();
    wait_for("the timeout", SHORT, || {
        (cluster.inspect("brief")["phase"] == "stopped").then_some(())
    });
    assert_eq!(cluster.inspect("brief")["reason"], "timeout 2s");
    assert!(cluster.tow(["ls"]).finish(SHORT).ok().out().contains("stopped (timeout 2s)"));
    assert!(cluster.tow(["ttl", "brief"]).finish(SHORT).ok().out().starts_with("2s "));
    cluster.tow(["ttl", "brief", "never"]).finish(SHORT).ok();
    cluster.tow(["start", "brief"]).finish(BOOT).ok();
    cluster.tow(["rm", "brief"]).finish(BOOT).ok();
}

#[test]
fn prune_removes_stopped_sandboxes_and_reports_freed_space() {
    let cluster = or_skip!(Cluster::up_without_vms().and_then(Cluster::on_busybox));
    for name in ["rests", "runs"] {
        let create = [&["create", "--no-sync", "--name", name][..], SHAPE].concat();
        cluster.tow(&create).finish(BOOT).ok();
    }
    cluster.tow(["stop", "rests"]).finish(BOOT).ok();
    let refused = cluster.tow(["prune"]).finish(SHORT).expect(1);
    assert!(refused.err().contains("rests"), "{}", refused.err());
    assert!(refused.err().contains("tow prune --yes"), "{}", refused.err());
    let done = cluster.json(["prune", "--sandboxes", "--force", "--json"]);
    let freed = |kind: &str| {
        let of = done.iter().find(|one| one["kind"] == kind);
        of.unwrap_or_else(|| panic!("{kind}: {done:?}"))["freed_bytes"].as_u64().unwrap()
    };
    assert!(freed("sandbox") > 0 && freed("total") >= freed("sandbox"), "{done:?}");
    let left = cluster.json(["ls", "--json"]);
    assert_eq!(left.len(), 1, "{left:?}");
    assert_eq!(left[0]["name"], "runs");
    cluster.tow(["rm", "runs"]).finish(BOOT).ok();
}

#[test]
fn doctor_fix_restarts_dead_components() {
    use std::os::unix::fs::PermissionsExt;
    let cluster = or_skip!(Cluster::up_without_vms());
    let supervisor = cluster.process(&["up --supervise"]);
    supervisor.kill();
    wait_for("the supervisor's end", SHORT, || (!supervisor.alive()).then_some(()));
    let folder = cluster.root().join("run/towline");
    std::fs::create_dir_all(&folder).unwrap();
    std::fs::set_permissions(&folder, std::fs::Permissions::from_mode(0o755)).unwrap();
    let done = cluster.tow(["doctor", "--fix", "--json"]).finish(BOOT);
    let lines = done.out();
    let fixed = |name: &str| {
        let mut lines = lines.lines().map(|line| serde_json::from_str(line).unwrap());
        lines.any(|line: serde_json::Value| {
            line["schema"] == "towline.fix/1" && line["name"] == name && line["fixed"] == true
        })
    };
    assert!(fixed("daemon") && fixed("cluster"), "{lines}\n{}", done.err());
    cluster.tow(["status"]).finish(SHORT).ok();
    let again = cluster.tow(["doctor", "--fix", "--json"]).finish(BOOT);
    assert!(!again.out().contains("towline.fix/1"), "{}", again.out());
}
