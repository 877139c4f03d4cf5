//! Fault injection on three members and two nodes, each on its own host. Servers are killed,
//! stopped for longer than a lease, and partitioned, also in one direction only. Throughout:
//!
//! - client operations are linearizable, and commands complete;
//! - acknowledged writes persist;
//! - a replaced sandbox never sends from two placements at once;
//! - no sandbox on an unreachable node is reported as running.
//!
//! `TOWLINE_NEMESIS_S` sets the duration (30 seconds by default, 30 minutes in `make soak`).
#![allow(clippy::unwrap_used, reason = "helpers of tests")]
#![expect(clippy::print_stdout, reason = "prints the faults and the work done")]

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::Value;
use towline_end_to_end::busybox::{Busybox, SMALL, create};
use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::form::short_or_long;
use towline_end_to_end::history::{Operation, check};
use towline_end_to_end::lan::Link;
use towline_end_to_end::random::Rng;
use towline_end_to_end::recorder::{HEARTBEAT, Recorder};
use towline_end_to_end::run::{StopOnDrop, wait_for};
use towline_end_to_end::{Fleet, or_skip};
use towline_proto::limits::NODE_LEASE;

const MEMBERS: [&str; 3] = ["m1", "m2", "m3"];
const NODES: [&str; 2] = ["n1", "n2"];
/// Sandboxes whose timeouts, in seconds, serve as registers for clients to write and read.
const REGISTERS: [&str; 2] = ["register-0", "register-1"];
/// The first register value, large enough that the timeout never fires during the test.
const FIRST_VALUE: u64 = 1_000_000;
/// The sandbox that is replaced when its node is lost, and that sends heartbeats with its epoch.
const REPLACEABLE: &str = "goes-on";
/// The number of load sandboxes that exist at once. All of them fit on one node.
const LIVE_SANDBOXES: usize = 6;
/// The exit code of `tow run` when Towline itself failed, so that the command can be retried.
const TOWLINE_FAILED: i32 = 125;
/// The number of kinds of fault.
const FAULTS: u8 = 9;
/// The time after which no sandbox on an unreachable node may be reported as running. Detection
/// takes one lease, which restarts with each new leader; two leader changes may occur meanwhile.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(3 * NODE_LEASE.as_secs());

#[test]
fn cluster_stays_linearizable_under_faults() {
    let busybox = or_skip!(Busybox::find());
    let fleet = or_skip!(Fleet::on_lan(&MEMBERS, &NODES));
    busybox.import(&fleet.laptop);
    NODES.into_iter().for_each(|node| fleet.until_has_image(node));
    for (name, on_loss) in
        [(REGISTERS[0], "wait"), (REGISTERS[1], "wait"), (REPLACEABLE, "replace")]
    {
        let made = create(&fleet.laptop, name, &["--on-node-loss", on_loss]);
        made.expect("no fault has been injected yet");
    }
    let seconds = std::env::var("TOWLINE_NEMESIS_S").ok().and_then(|text| text.parse().ok());
    let lasts = Duration::from_secs(seconds.unwrap_or(30));
    let run = Run {
        fleet: &fleet,
        nodes: NODES.map(|node| fleet.node(node)["id"].clone()),
        recorder: Recorder::on(fleet.lan(), "laptop"),
        began: Instant::now(),
        over: AtomicBool::new(false),
        next: AtomicU64::new(FIRST_VALUE),
        histories: Default::default(),
        made: Mutex::default(),
    };
    run.start_heartbeat(1);
    let clients = &run;
    std::thread::scope(|scope| {
        let _over = StopOnDrop(&run.over);
        for register in [0, 0, 1] {
            scope.spawn(move || clients.use_register(register));
        }
        scope.spawn(|| run.make_sandboxes());
        scope.spawn(|| run.run_commands());
        run.fail_for(lasts);
    });
    settle(&fleet);

    for (name, history) in REGISTERS.iter().zip(&run.histories) {
        let history = history.lock().unwrap();
        let done = history.iter().filter(|operation| operation.end.is_some()).count();
        println!("{name}: {done} of {} operations were answered", history.len());
        assert!(done > 10, "clients got answers");
        check(0, &history).unwrap_or_else(|error| panic!("{name}: {error}\n{history:#?}"));
    }
    let mut made = run.made.into_inner().unwrap();
    println!("sandboxes: {made:?}");
    assert!(
        made.values().any(|outcome| *outcome == Outcome::Created),
        "no sandbox was created: {made:?}"
    );
    made.extend(
        REGISTERS.into_iter().chain([REPLACEABLE]).map(|name| (name.to_owned(), Outcome::Created)),
    );
    let present = wait_for("all sandboxes to be as they were left", BOOT, || {
        let all = fleet.laptop.json(["ls", "--json"]);
        let all: BTreeMap<String, Value> =
            all.into_iter().map(|one| (one["name"].as_str().unwrap().to_owned(), one)).collect();
        let right = made.iter().all(|(name, outcome)| match (outcome, all.get(name)) {
            (Outcome::Unknown, _) | (Outcome::Removed, None) => true,
            (Outcome::Created, Some(one)) => one["phase"] == "running",
            (Outcome::Created, None) | (Outcome::Removed, Some(_)) => false,
        });
        right.then_some(all)
    });
    // Each sandbox responds and runs on one node only: a lost node removes its stale placements
    // soon after it returns.
    let runs_on = |id: &str| {
        let processes = fleet.laptop.processes();
        let runs = |node: &&str| {
            let at = format!("/data/{node}/sandboxes/{id}/");
            let mut all = processes.iter().map(|process| &process.command_line);
            all.any(|line| line.contains("towline-process-sandbox") && line.contains(&at))
        };
        NODES.into_iter().filter(runs).count()
    };
    for (name, one) in present.iter().filter(|(_, one)| one["phase"] == "running") {
        fleet.laptop.tow(["exec", "--no-sync", name, "--", "sh", "-c", ":"]).finish(BOOT).ok();
        let id = one["id"].as_str().unwrap();
        let once = || (runs_on(id) == 1).then_some(());
        wait_for(&format!("{name} to run on one node only"), SHORT, once);
    }
    println!(
        "{REPLACEABLE} was placed {} times",
        run.recorder.newest(REPLACEABLE).unwrap_or_default()
    );
    assert_eq!(run.recorder.late(), None, "two placements of one sandbox ran at once");
}

/// The last known state of a sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Created,
    Removed,
    /// The last request for the sandbox got no response.
    Unknown,
}

struct Run<'a> {
    fleet: &'a Fleet,
    /// The ids of [`NODES`], in their order.
    nodes: [Value; NODES.len()],
    recorder: Recorder,
    began: Instant,
    over: AtomicBool,
    next: AtomicU64,
    histories: [Mutex<Vec<Operation>>; REGISTERS.len()],
    made: Mutex<BTreeMap<String, Outcome>>,
}

impl Run<'_> {
    fn is_over(&self) -> bool {
        self.over.load(Ordering::Relaxed)
    }

    /// Writes and reads a register at random until the run ends.
    fn use_register(&self, register: usize) {
        let name = REGISTERS[register];
        let history = &self.histories[register];
        let mut rng = Rng::default();
        while !self.is_over() {
            let write = rng.below(2) == 0;
            let value = self.next.fetch_add(1, Ordering::Relaxed);
            let attempts = format!("{value}s");
            let mut arguments = vec!["ttl", "--json", name];
            arguments.extend(write.then_some(attempts.as_str()));
            let begin = self.began.elapsed();
            let done = self.fleet.laptop.tow(arguments).finish(BOOT);
            let end = self.began.elapsed();
            let list_sandboxes = serde_json::from_str::<Value>(&done.out()).ok();
            let list_sandboxes = list_sandboxes.and_then(|object| object["timeout_s"].as_u64());
            let operation = match (write, list_sandboxes) {
                (true, Some(_)) => Operation { begin, end: Some(end), value, write },
                (true, None) => Operation { begin, end: None, value, write },
                (false, Some(value)) => Operation { begin, end: Some(end), value, write },
                (false, None) => continue,
            };
            history.lock().unwrap().push(operation);
            rng.pause(Duration::from_millis(short_or_long(500, 100)));
        }
    }

    /// Creates sandboxes, half of them replaceable, and removes each one a while later.
    fn make_sandboxes(&self) {
        let mut rng = Rng::default();
        for number in 0.. {
            if self.is_over() {
                return;
            }
            let name = format!("made-{number}");
            let on_loss = if number % 2 == 0 { "wait" } else { "replace" };
            let outcome = match create(&self.fleet.laptop, &name, &["--on-node-loss", on_loss]) {
                Ok(()) => Outcome::Created,
                Err(_) => Outcome::Unknown,
            };
            self.made.lock().unwrap().insert(name, outcome);
            if number >= LIVE_SANDBOXES {
                self.remove(&format!("made-{}", number - LIVE_SANDBOXES));
            }
            rng.pause(Duration::from_secs(short_or_long(4, 1)));
        }
    }

    fn remove(&self, name: &str) {
        let removed = self.fleet.laptop.tow(["rm", "--force", name]).finish(BOOT);
        let is_missing = removed.is_sandbox_not_found();
        let mut made = self.made.lock().unwrap();
        let outcome = made.get_mut(name).unwrap();
        assert!(
            !is_missing || *outcome == Outcome::Unknown,
            "{name} was acknowledged, and is lost"
        );
        *outcome = if removed.code == 0 { Outcome::Removed } else { Outcome::Unknown };
    }

    /// Runs commands like an ordinary user, retrying when Towline fails.
    fn run_commands(&self) {
        let mut rng = Rng::default();
        let mut attempts = 0;
        for number in 0.. {
            if self.is_over() {
                println!("{number} commands completed in {attempts} attempts");
                return;
            }
            let script = format!("echo {number}");
            let expected = format!("{number}");
            let command = ["--name", "works", "--", "sh", "-c", &script];
            let done = wait_for("a command to be done", BOOT, || {
                attempts += 1;
                let run = ["run"].iter().chain(&SMALL).chain(&command);
                let done = self.fleet.laptop.tow(run).finish(BOOT);
                (done.code != TOWLINE_FAILED).then_some(done)
            });
            assert_eq!(done.ok().out(), expected);
            rng.pause(Duration::from_secs(short_or_long(4, 1)));
        }
    }

    /// Injects and logs one fault after another. Each round covers every kind, in random order.
    fn fail_for(&self, lasts: Duration) {
        let fleet = self.fleet;
        let lan = self.fleet.lan();
        let mut rng = Rng::default();
        let mut round = Vec::new();
        while self.began.elapsed() < lasts {
            if round.is_empty() {
                round.extend(0..FAULTS);
            }
            let kind = usize::try_from(rng.below(round.len() as u64)).unwrap();
            let member = MEMBERS[usize::try_from(rng.below(3)).unwrap()];
            let other = MEMBERS.into_iter().find(|other| *other != member).unwrap();
            // Target the node that hosts the replaceable sandbox.
            let replaceable_node = self.replaceable_node();
            let node = NODES[self.nodes.iter().position(|node| *node == replaceable_node).unwrap()];
            let at = self.began.elapsed().as_secs();
            let fault = match round.swap_remove(kind) {
                0 => {
                    fleet.kill(member);
                    rng.pause(Duration::from_secs(4));
                    fleet.start_member(member);
                    format!("{member} was killed")
                }
                1 => {
                    fleet.signal(member, Signal::STOP);
                    rng.pause(NODE_LEASE);
                    fleet.signal(member, Signal::CONT);
                    format!("{member} was stopped")
                }
                2 => {
                    lan.cut(member, other);
                    rng.pause(Duration::from_secs(8));
                    lan.heal(member, other);
                    format!("packets from {member} to {other} were dropped")
                }
                3 => {
                    for (from, to) in [(member, other), (other, member)] {
                        lan.cut(from, to);
                    }
                    lan.cut(member, node);
                    rng.pause(Duration::from_secs(8));
                    for (from, to) in [(member, other), (other, member), (member, node)] {
                        lan.heal(from, to);
                    }
                    format!(
                        "{member} and {other} were partitioned, and {member} could not reach {node}"
                    )
                }
                4 => {
                    fleet.kill(node);
                    rng.pause(Duration::from_secs(4));
                    fleet.start_node_agent(node);
                    format!("{node}'s agent was killed")
                }
                5 => {
                    let delay = Duration::from_millis(60);
                    lan.become_like(Link { delay, lost_permille: 30, ..Link::default() });
                    rng.pause(NODE_LEASE);
                    lan.become_like(Link::default());
                    "links had 60 ms of delay and 3% loss".to_owned()
                }
                6 => {
                    fleet.signal(node, Signal::STOP);
                    self.until_lost(&replaceable_node);
                    fleet.signal(node, Signal::CONT);
                    format!("{node}'s agent was stopped, and the node was lost")
                }
                7 => {
                    fleet.kill(node);
                    fleet.kill(member);
                    self.until_lost(&replaceable_node);
                    fleet.start_member(member);
                    fleet.start_node_agent(node);
                    format!("{node}'s agent and {member} were dead, and the node was lost")
                }
                _ => {
                    let ways = MEMBERS.map(|member| [(member, node), (node, member)]).concat();
                    ways.iter().for_each(|(from, to)| lan.cut(from, to));
                    self.until_lost(&replaceable_node);
                    ways.iter().for_each(|(from, to)| lan.heal(from, to));
                    format!("{node} was partitioned from all members, and was lost")
                }
            };
            println!("{at} s to {} s: {fault}", self.began.elapsed().as_secs());
            rng.pause(Duration::from_secs(3));
        }
    }

    /// Returns the output of `tow ls`, retrying until it succeeds.
    fn list_sandboxes(&self) -> Vec<Value> {
        wait_for("`tow ls` to answer", BOOT, || {
            let done = self.fleet.laptop.tow(["ls", "--json"]).finish(BOOT);
            let parse = |line: &str| serde_json::from_str::<Value>(line).unwrap();
            (done.code == 0).then(|| done.out().lines().map(parse).collect())
        })
    }

    /// Returns the id of the node that hosts the replaceable sandbox.
    fn replaceable_node(&self) -> Value {
        let all = self.list_sandboxes();
        all.iter().find(|one| one["name"] == REPLACEABLE).unwrap()["node"].clone()
    }

    /// Waits until no sandbox on `node` is reported as running, and the replaceable sandbox sends
    /// heartbeats from another node.
    fn until_lost(&self, node: &Value) {
        let away = Instant::now();
        let epoch = loop {
            let elapsed = away.elapsed();
            let running = self.list_sandboxes().into_iter().filter(|one| one["phase"] == "running");
            let (present, elsewhere): (Vec<_>, Vec<_>) =
                running.partition(|one| one["node"] == *node);
            assert!(
                present.is_empty() || elapsed < DETECTION_TIMEOUT,
                "reported running after {elapsed:?}: {present:?}"
            );
            let replacement = elsewhere.iter().find(|one| one["name"] == REPLACEABLE);
            if let Some(replacement) = replacement.filter(|_| present.is_empty()) {
                break replacement["epoch"].as_u64().unwrap();
            }
            assert!(elapsed < BOOT, "{REPLACEABLE} was not replaced");
            std::thread::sleep(Duration::from_millis(200));
        };
        self.start_heartbeat(epoch);
    }

    /// Starts heartbeats for the placement with `epoch`, and waits for the first one.
    fn start_heartbeat(&self, epoch: u64) {
        let attempts = epoch.to_string();
        let recorder = self.fleet.lan().address("laptop");
        wait_for("the heartbeat command to start", BOOT, || {
            let start_heartbeat = ["sh", "-c", HEARTBEAT, REPLACEABLE, &attempts, recorder];
            let exec = ["exec", "--no-sync", "-d", REPLACEABLE, "--"];
            let done = self.fleet.laptop.tow(exec.iter().chain(&start_heartbeat)).finish(BOOT);
            (done.code != TOWLINE_FAILED).then(|| done.ok())
        });
        let heard = || (self.recorder.newest(REPLACEABLE) == Some(epoch)).then_some(());
        wait_for("a heartbeat", BOOT, heard);
    }
}

/// Waits until all nodes are ready and all members have caught up.
fn settle(fleet: &Fleet) {
    for node in NODES {
        fleet.until_node_is(node, "ready");
    }
    fleet.until_caught_up(MEMBERS.len());
}
