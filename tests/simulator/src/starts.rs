//! Crashes every way of starting a VM at every step, with the node's core and its plan of a start.
//!
//! The model has one sandbox. Its executor does the steps of the real one in the same order, and a
//! crash can precede each. Every kind of sandbox is played with every state of the memory sources, and
//! with up to two crashes of the node agent or of the host.

mod machine;

use std::collections::VecDeque;
use std::time::Duration;

use towline_node_core::start::{MemorySource, recover_start};
use towline_node_core::{
    Assignment, Effect, Fork, Found, Gate, Input, InvariantChecker, NodeAgent, Record, Rest,
};
use towline_proto::ids::{ForkId, NodeId, SandboxId};
use towline_proto::start_command::TEMPLATE_KEY;
use towline_proto::v1::{
    Desired, DesiredSleep, DesiredStorage, Folder, GpuPart, SandboxSpec, Shape,
};

use crate::node::CAPACITY;
use machine::{Disk, Guest, Halt, Machine, Supply};

const SANDBOX: SandboxId = SandboxId::from_bytes([1; 16]);
const MEMORY_ID: u64 = 7;
/// More inputs than any start with its retries takes.
const INPUTS_MAX: usize = 200;

/// A bug in the recovery of a start, which the checks must catch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartBug {
    /// The recovery is correct.
    None,
    /// The recovery does not know which attempt was running.
    AttemptIgnored,
    /// The recovery does not notice that the host has restarted.
    RebootIgnored,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    New,
    Uploading,
    OfTemplate,
    Clone,
    WithGpus,
    Stopped,
    Hibernated,
}

const KINDS: [Kind; 7] = [
    Kind::New,
    Kind::Uploading,
    Kind::OfTemplate,
    Kind::Clone,
    Kind::WithGpus,
    Kind::Stopped,
    Kind::Hibernated,
];

/// A crash after a number of steps, counted from the node agent's start.
#[derive(Debug, Clone, Copy)]
struct Crash {
    after_steps: u32,
    is_of_host: bool,
}

/// One history.
#[derive(Debug, Clone)]
struct Case {
    kind: Kind,
    supply: Supply,
    crashes: Vec<Crash>,
}

/// The extent of a run.
#[derive(Debug, Default)]
pub struct StartReport {
    /// The number of histories.
    pub histories: u64,
    /// The sources of the attempts that a crash has interrupted.
    pub interrupted: Vec<MemorySource>,
}

/// Plays all histories. The error describes the first that breaks a rule.
pub fn crash_every_start(bug: StartBug) -> Result<StartReport, String> {
    let mut report = StartReport::default();
    for kind in KINDS {
        for supply in Supply::all() {
            let case = Case { kind, supply, crashes: Vec::new() };
            play(&case, bug, &mut report).map_err(|problem| format!("{case:?}: {problem}"))?;
            add_crashes(&case, bug, &mut report)?;
        }
    }
    Ok(report)
}

/// Plays a case with one more crash at each step in turn.
fn add_crashes(case: &Case, bug: StartBug, report: &mut StartReport) -> Result<(), String> {
    for is_of_host in [false, true] {
        for after_steps in 0.. {
            let mut longer = case.clone();
            longer.crashes.push(Crash { after_steps, is_of_host });

            let crashes =
                play(&longer, bug, report).map_err(|problem| format!("{longer:?}: {problem}"))?;
            if crashes < longer.crashes.len() {
                // The start had ended before this step.
                break;
            }
            if longer.crashes.len() < 2 {
                add_crashes(&longer, bug, report)?;
            }
        }
    }
    Ok(())
}

/// Plays one history, and returns the number of crashes that happened.
fn play(case: &Case, bug: StartBug, report: &mut StartReport) -> Result<usize, String> {
    report.histories += 1;
    let mut machine = machine_for(case);

    let mut crash_count = 0;
    loop {
        let crash = case.crashes.get(crash_count);
        machine.steps_left = crash.map(|crash| crash.after_steps);

        match run_agent(&mut machine, case.kind, bug) {
            Ok(()) => break,
            Err(Halt::Violation(problem)) => return Err(problem.to_owned()),
            Err(Halt::Crash) => {}
        }

        if let Some(source) = machine.current_source()
            && !report.interrupted.contains(&source)
        {
            report.interrupted.push(source);
        }
        machine.crash(crash.is_some_and(|crash| crash.is_of_host));
        crash_count += 1;
    }

    let has_host_crashed = case.crashes[..crash_count].iter().any(|crash| crash.is_of_host);
    if !has_host_crashed && machine.guest != Some(Guest::Own) {
        return Err(format!("the sandbox does not run: {:?}", machine.record.map(|it| it.rest)));
    }
    Ok(crash_count)
}

/// Runs one node agent until the sandbox runs or is at rest.
fn run_agent(machine: &mut Machine, kind: Kind, bug: StartBug) -> Result<(), Halt> {
    let mut agent = NodeAgent::new(CAPACITY);
    let mut checker = InvariantChecker::new();
    let mut now = Duration::from_secs(1);
    let mut inputs = VecDeque::from([
        Input::Recovered(recover(machine, bug)),
        Input::Registered { session: 1, node: NodeId::from_bytes([2; 16]), forgotten: Vec::new() },
        Input::Desired { session: 1, assignment: Box::new(assignment(kind)) },
        Input::Bookmark { session: 1, revision: 2 },
    ]);
    let mut is_open = false;

    for _ in 0..INPUTS_MAX {
        let input = if let Some(input) = inputs.pop_front() {
            input
        } else if is_open || machine.record.as_ref().is_some_and(|record| record.rest.is_some()) {
            return Ok(());
        } else {
            now = agent.next_deadline().ok_or(Halt::Violation("the start waits for nothing"))?;
            Input::Tick
        };

        let effects = agent.step(now, input.clone());
        if checker.observe(&input, &effects).is_err() {
            return Err(Halt::Violation("the core has broken one of its invariants"));
        }
        for effect in effects {
            if let Effect::Gate { gate: Gate::Open { .. }, .. } = effect {
                if machine.guest != Some(Guest::Own) {
                    return Err(Halt::Violation(
                        "a guest is exposed without the sandbox's identity",
                    ));
                }
                is_open = true;
            }
            inputs.extend(machine.perform(effect)?);
        }
    }
    Err(Halt::Violation("the start does not end"))
}

fn recover(machine: &Machine, bug: StartBug) -> Vec<Found> {
    let Some(record) = &machine.record else { return Vec::new() };
    let mut remains = machine.remains();

    if let Some(progress) = &mut remains.progress {
        match bug {
            StartBug::None => {}
            StartBug::AttemptIgnored => progress.attempt = None,
            StartBug::RebootIgnored => progress.boot_id = machine.boot_id(),
        }
    }

    let vm = recover_start(record, remains, &machine.boot_id());
    vec![Found::Known { record: Box::new(record.clone()), vm }]
}

/// Returns the node as it is before the sandbox is told to run.
fn machine_for(case: &Case) -> Machine {
    let mut machine = Machine::new(case.supply);
    if matches!(case.kind, Kind::Stopped | Kind::Hibernated) {
        let stopped = Assignment {
            generation: 1,
            revision: 1,
            desired: Desired::Stopped,
            ..assignment(case.kind)
        };
        machine.record = Some(Record {
            assignment: stopped,
            came_up: true,
            rest: Some(Rest::Stopped { reason: "stopped".to_owned() }),
            main_exit: None,
            held: None,
            suspended: false,
            job: None,
            image_digest: String::new(),
        });
        machine.disk = Disk::Used;
        machine.has_begun = true;
    }
    if case.kind == Kind::Hibernated {
        machine.memory_image = Some(MEMORY_ID);
    }
    machine
}

fn assignment(kind: Kind) -> Assignment {
    let shape = Shape { cpus: 1, memory_mib: 256, disk_mib: 1024, processes_max: 100 };
    let mut assignment = Assignment {
        sandbox: SANDBOX,
        epoch: 1,
        generation: 2,
        desired: Desired::Running,
        reason: String::new(),
        ran: matches!(kind, Kind::Stopped | Kind::Hibernated),
        spec: SandboxSpec { shape: Some(shape), ..SandboxSpec::default() },
        image_digest: String::new(),
        revision: 2,
        fork: None,
        project: "default".to_owned(),
        owner: "owner".to_owned(),
        gpus: Vec::new(),
        job: None,
        storage: DesiredStorage::default(),
        sleep: DesiredSleep::default(),
    };

    match kind {
        Kind::New | Kind::Stopped => {}
        Kind::Uploading => {
            assignment.spec.initial_upload = true;
            assignment.spec.folder = Some(Folder::default());
        }
        Kind::OfTemplate => {
            assignment.spec.metadata.insert(TEMPLATE_KEY.to_owned(), "base".to_owned());
        }
        Kind::Clone => {
            let source = SandboxId::from_bytes([9; 16]);
            assignment.fork = Some(Fork { source, id: ForkId::from_bytes([3; 16]) });
        }
        Kind::WithGpus => assignment.gpus.push(GpuPart::default()),
        Kind::Hibernated => assignment.sleep.memory_id = MEMORY_ID,
    }
    assignment
}
