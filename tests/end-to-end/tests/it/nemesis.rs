//! Three members and two nodes, each on a machine of its own, which are killed, stand still for longer than
//! a lease, and lose touch with each other, also in one direction. Clients see one truth all the time and get
//! their commands done, what was acknowledged is there afterwards, a sandbox that goes on elsewhere is heard
//! from one place at a time, and nothing on a node that is away is said to run. `TOWLINE_NEMESIS_S` says for
//! how long (2 minutes here, 30 in `make soak`).
#![allow(clippy::unwrap_used, reason = "helpers of tests")]
#![expect(clippy::print_stdout, reason = "it tells what failed, and how much was done meanwhile")]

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
use towline_end_to_end::moments::Moments;
use towline_end_to_end::recorder::{Recorder, SPEAK};
use towline_end_to_end::run::{Over, wait_for};
use towline_end_to_end::{Fleet, skipped};
use towline_proto::limits::NODE_LEASE;

const MEMBERS: [&str; 3] = ["m1", "m2", "m3"];
const NODES: [&str; 2] = ["n1", "n2"];
/// Their timeouts, in seconds, are values that clients write and read.
const REGISTERS: [&str; 2] = ["register-0", "register-1"];
/// No timeout of so many seconds comes while this runs.
const VALUES: u64 = 1_000_000;
/// Goes on elsewhere when its node is lost, and says all the time which placement of it speaks.
const GOES_ON: &str = "goes-on";
/// So many of the sandboxes that are made meanwhile are there at once: one node has room for all.
const KEPT: usize = 6;
/// What `tow run` ends with when it failed itself, and may be typed again.
const TOWLINE_FAILED: i32 = 125;
/// Kinds of faults.
const FAULTS: u8 = 9;
/// After so long nothing on a node that is away may be said to run. That takes a lease, which begins anew
/// with each member that comes to lead: two may do so meanwhile.
const AWAY_MAX: Duration = Duration::from_secs(3 * NODE_LEASE.as_secs());

#[test]
fn clients_see_one_truth_whatever_fails() {
    let busybox = match Busybox::find() {
        Ok(busybox) => busybox,
        Err(why) => skipped!("{why}"),
    };
    let fleet = match Fleet::on_lan(&MEMBERS, &NODES) {
        Ok(fleet) => fleet,
        Err(why) => skipped!("{why}"),
    };
    busybox.import(&fleet.laptop);
    NODES.into_iter().for_each(|node| fleet.until_has_image(node));
    for (name, on_loss) in [(REGISTERS[0], "wait"), (REGISTERS[1], "wait"), (GOES_ON, "replace")] {
        let made = create(&fleet.laptop, name, &["--on-node-loss", on_loss]);
        made.expect("nothing has failed yet");
    }
    let seconds = std::env::var("TOWLINE_NEMESIS_S").ok().and_then(|text| text.parse().ok());
    let lasts = Duration::from_secs(seconds.unwrap_or(30));
    let run = Run {
        fleet: &fleet,
        nodes: NODES.map(|node| fleet.node(node)["id"].clone()),
        recorder: Recorder::on(fleet.lan(), "laptop"),
        began: Instant::now(),
        over: AtomicBool::new(false),
        next: AtomicU64::new(VALUES),
        histories: Default::default(),
        made: Mutex::default(),
    };
    run.speak(1);
    let clients = &run;
    std::thread::scope(|scope| {
        let _over = Over(&run.over);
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
    assert!(made.values().any(|fate| *fate == Fate::Made), "some were made: {made:?}");
    made.extend(REGISTERS.into_iter().chain([GOES_ON]).map(|name| (name.to_owned(), Fate::Made)));
    let there = wait_for("all sandboxes to be as they were left", BOOT, || {
        let all = fleet.laptop.json(["ls", "--json"]);
        let all: BTreeMap<String, Value> =
            all.into_iter().map(|one| (one["name"].as_str().unwrap().to_owned(), one)).collect();
        let right = made.iter().all(|(name, fate)| match (fate, all.get(name)) {
            (Fate::Unknown, _) | (Fate::Removed, None) => true,
            (Fate::Made, Some(one)) => one["phase"] == "running",
            (Fate::Made, None) | (Fate::Removed, Some(_)) => false,
        });
        right.then_some(all)
    });
    // Each answers, and runs once: what a node had that was lost is gone soon after it is back.
    let runs_on = |id: &str| {
        let processes = fleet.laptop.processes();
        let runs = |node: &&str| {
            let at = format!("/data/{node}/sandboxes/{id}/");
            let mut all = processes.iter().map(|process| &process.command_line);
            all.any(|line| line.contains("towline-process-sandbox") && line.contains(&at))
        };
        NODES.into_iter().filter(runs).count()
    };
    for (name, one) in there.iter().filter(|(_, one)| one["phase"] == "running") {
        fleet.laptop.tow(["exec", "--no-sync", name, "--", "sh", "-c", ":"]).finish(BOOT).ok();
        let id = one["id"].as_str().unwrap();
        let once = || (runs_on(id) == 1).then_some(());
        wait_for(&format!("{name} to run on one node only"), SHORT, once);
    }
    println!("{GOES_ON} was placed {} times", run.recorder.newest(GOES_ON).unwrap_or_default());
    assert_eq!(run.recorder.late(), None, "two of one sandbox were heard at once");
}

/// What is known of a sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    Made,
    Removed,
    /// The last request about it was not answered.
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
    made: Mutex<BTreeMap<String, Fate>>,
}

impl Run<'_> {
    fn is_over(&self) -> bool {
        self.over.load(Ordering::Relaxed)
    }

    /// Writes and reads, again and again.
    fn use_register(&self, register: usize) {
        let (name, history) = (REGISTERS[register], &self.histories[register]);
        let mut moments = Moments::default();
        while !self.is_over() {
            let write = moments.below(2) == 0;
            let value = self.next.fetch_add(1, Ordering::Relaxed);
            let typed = format!("{value}s");
            let mut arguments = vec!["ttl", "--json", name];
            arguments.extend(write.then_some(typed.as_str()));
            let begin = self.began.elapsed();
            let done = self.fleet.laptop.tow(arguments).finish(BOOT);
            let end = self.began.elapsed();
            let seen = serde_json::from_str::<Value>(&done.out()).ok();
            let seen = seen.and_then(|object| object["timeout_s"].as_u64());
            let operation = match (write, seen) {
                (true, Some(_)) => Operation { begin, end: Some(end), value, write },
                (true, None) => Operation { begin, end: None, value, write },
                (false, Some(value)) => Operation { begin, end: Some(end), value, write },
                (false, None) => continue,
            };
            history.lock().unwrap().push(operation);
            moments.pause(Duration::from_millis(short_or_long(500, 100)));
        }
    }

    /// Makes sandboxes, of which half go on elsewhere without their node, and removes each a while later.
    fn make_sandboxes(&self) {
        let mut moments = Moments::default();
        for number in 0.. {
            if self.is_over() {
                return;
            }
            let name = format!("made-{number}");
            let on_loss = if number % 2 == 0 { "wait" } else { "replace" };
            let fate = match create(&self.fleet.laptop, &name, &["--on-node-loss", on_loss]) {
                Ok(()) => Fate::Made,
                Err(_) => Fate::Unknown,
            };
            self.made.lock().unwrap().insert(name, fate);
            if number >= KEPT {
                self.remove(&format!("made-{}", number - KEPT));
            }
            moments.pause(Duration::from_secs(short_or_long(4, 1)));
        }
    }

    fn remove(&self, name: &str) {
        let removed = self.fleet.laptop.tow(["rm", "--force", name]).finish(BOOT);
        let is_missing = removed.err().contains(&format!("there is no sandbox `{name}`"));
        let mut made = self.made.lock().unwrap();
        let fate = made.get_mut(name).unwrap();
        assert!(!is_missing || *fate == Fate::Unknown, "{name} was acknowledged, and is lost");
        *fate = if removed.code == 0 { Fate::Removed } else { Fate::Unknown };
    }

    /// Runs commands, as somebody does who knows nothing of all this.
    fn run_commands(&self) {
        let mut moments = Moments::default();
        let mut typed = 0;
        for number in 0.. {
            if self.is_over() {
                println!("{number} commands were done, which were typed {typed} times");
                return;
            }
            let (script, expected) = (format!("echo {number}"), format!("{number}"));
            let command = ["--name", "works", "--", "sh", "-c", &script];
            let done = wait_for("a command to be done", BOOT, || {
                typed += 1;
                let run = ["run"].iter().chain(&SMALL).chain(&command);
                let done = self.fleet.laptop.tow(run).finish(BOOT);
                (done.code != TOWLINE_FAILED).then_some(done)
            });
            assert_eq!(done.ok().out(), expected);
            moments.pause(Duration::from_secs(short_or_long(4, 1)));
        }
    }

    /// Lets one thing after the other fail, each for a while, and tells what. Each round has all kinds.
    fn fail_for(&self, lasts: Duration) {
        let (fleet, lan) = (self.fleet, self.fleet.lan());
        let mut moments = Moments::default();
        let mut round = Vec::new();
        while self.began.elapsed() < lasts {
            if round.is_empty() {
                round.extend(0..FAULTS);
            }
            let kind = usize::try_from(moments.below(round.len() as u64)).unwrap();
            let member = MEMBERS[usize::try_from(moments.below(3)).unwrap()];
            let other = MEMBERS.into_iter().find(|other| *other != member).unwrap();
            // The one that has most to lose.
            let home = self.home();
            let node = NODES[self.nodes.iter().position(|node| *node == home).unwrap()];
            let at = self.began.elapsed().as_secs();
            let fault = match round.swap_remove(kind) {
                0 => {
                    fleet.kill(member);
                    moments.pause(Duration::from_secs(4));
                    fleet.start_member(member);
                    format!("{member} was killed")
                }
                1 => {
                    fleet.signal(member, Signal::STOP);
                    moments.pause(NODE_LEASE);
                    fleet.signal(member, Signal::CONT);
                    format!("{member} stood still")
                }
                2 => {
                    lan.cut(member, other);
                    moments.pause(Duration::from_secs(8));
                    lan.heal(member, other);
                    format!("{member} was not heard by {other}")
                }
                3 => {
                    for (from, to) in [(member, other), (other, member)] {
                        lan.cut(from, to);
                    }
                    lan.cut(member, node);
                    moments.pause(Duration::from_secs(8));
                    for (from, to) in [(member, other), (other, member), (member, node)] {
                        lan.heal(from, to);
                    }
                    format!("{member} and {other} did not hear each other, nor {node} {member}")
                }
                4 => {
                    fleet.kill(node);
                    moments.pause(Duration::from_secs(4));
                    fleet.start_node_agent(node);
                    format!("{node}'s agent was killed")
                }
                5 => {
                    let delay = Duration::from_millis(60);
                    lan.become_like(Link { delay, lost_permille: 30, ..Link::default() });
                    moments.pause(NODE_LEASE);
                    lan.become_like(Link::default());
                    "everything took 60 ms, and 3 of 100 packets were lost".to_owned()
                }
                6 => {
                    fleet.signal(node, Signal::STOP);
                    self.until_lost(&home);
                    fleet.signal(node, Signal::CONT);
                    format!("{node}'s agent stood still, and was lost")
                }
                7 => {
                    fleet.kill(node);
                    fleet.kill(member);
                    self.until_lost(&home);
                    fleet.start_member(member);
                    fleet.start_node_agent(node);
                    format!("{node}'s agent and {member} were dead, and the node was lost")
                }
                _ => {
                    let ways = MEMBERS.map(|member| [(member, node), (node, member)]).concat();
                    ways.iter().for_each(|(from, to)| lan.cut(from, to));
                    self.until_lost(&home);
                    ways.iter().for_each(|(from, to)| lan.heal(from, to));
                    format!("{node} and the members did not hear each other, and it was lost")
                }
            };
            println!("{at} s to {} s: {fault}", self.began.elapsed().as_secs());
            moments.pause(Duration::from_secs(3));
        }
    }

    /// What `tow ls` says, as soon as it says something: whoever only reads may ask again.
    fn seen(&self) -> Vec<Value> {
        wait_for("`tow ls` to answer", BOOT, || {
            let done = self.fleet.laptop.tow(["ls", "--json"]).finish(BOOT);
            let parse = |line: &str| serde_json::from_str::<Value>(line).unwrap();
            (done.code == 0).then(|| done.out().lines().map(parse).collect())
        })
    }

    /// The node of the sandbox that goes on elsewhere without it.
    fn home(&self) -> Value {
        let all = self.seen();
        all.iter().find(|one| one["name"] == GOES_ON).unwrap()["node"].clone()
    }

    /// Waits until a node is missed: `tow ls` says of nothing there that it runs, and what may goes on
    /// elsewhere, and is heard.
    fn until_lost(&self, node: &Value) {
        let away = Instant::now();
        let epoch = loop {
            let asked = away.elapsed();
            let running = self.seen().into_iter().filter(|one| one["phase"] == "running");
            let (there, elsewhere): (Vec<_>, Vec<_>) =
                running.partition(|one| one["node"] == *node);
            assert!(there.is_empty() || asked < AWAY_MAX, "said to run after {asked:?}: {there:?}");
            let goes_on = elsewhere.iter().find(|one| one["name"] == GOES_ON);
            if let Some(goes_on) = goes_on.filter(|_| there.is_empty()) {
                break goes_on["epoch"].as_u64().unwrap();
            }
            assert!(asked < BOOT, "{GOES_ON} does not go on elsewhere");
            std::thread::sleep(Duration::from_millis(200));
        };
        self.speak(epoch);
    }

    /// Has the sandbox say that it is this placement of it, and waits until that is heard.
    fn speak(&self, epoch: u64) {
        let (typed, recorder) = (epoch.to_string(), self.fleet.lan().address("laptop"));
        wait_for("it to be told to speak", BOOT, || {
            let speak = ["sh", "-c", SPEAK, GOES_ON, &typed, recorder];
            let exec = ["exec", "--no-sync", "-d", GOES_ON, "--"];
            let done = self.fleet.laptop.tow(exec.iter().chain(&speak)).finish(BOOT);
            (done.code != TOWLINE_FAILED).then(|| done.ok())
        });
        let heard = || (self.recorder.newest(GOES_ON) == Some(epoch)).then_some(());
        wait_for("it to be heard", BOOT, heard);
    }
}

/// Waits until everybody is back.
fn settle(fleet: &Fleet) {
    for node in NODES {
        fleet.until_node_is(node, "ready");
    }
    fleet.until_caught_up(MEMBERS.len());
}
