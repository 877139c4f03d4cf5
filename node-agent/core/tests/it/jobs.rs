//! Jobs run at most once, and services are started once per boot.
#![expect(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use towline_node_core::{Assignment, Effect, Input};
use towline_proto::v1::{Desired, ExitStatus, Job, JobStatus, ServiceSpec};

use crate::common::{World, assignment, id};

fn with_job(generation: u64, desired: Desired, job: u8) -> Assignment {
    let job = Some(Job { id: vec![job; 16], ..Job::default() });
    Assignment { job, ..assignment(1, 1, generation, desired) }
}

fn exited(job: u8) -> JobStatus {
    JobStatus { id: vec![job; 16], exit: Some(ExitStatus::default()), interrupted: false }
}

impl World {
    fn given(&mut self, assignment: Assignment) {
        self.assign(assignment);
        self.settle();
    }

    fn with_running_job() -> Self {
        let mut world = Self::new();
        world.connect();
        world.given(with_job(1, Desired::Running, 1));
        world
    }

    fn end_job(&mut self, job: u8) {
        let run = self.core.run(id(1)).unwrap();
        self.input(Input::JobEnded { sandbox: id(1), run, status: exited(job) });
        self.settle();
    }

    /// Returns each `RunJob` so far: the job's number, and whether it is only watched.
    fn jobs(&self) -> Vec<(u8, bool)> {
        let job = |effect: &Effect| match effect {
            Effect::RunJob { job, is_started, .. } => Some((job.id[0], *is_started)),
            _ => None,
        };
        self.commands.iter().filter_map(job).collect()
    }

    fn job_status(&self) -> JobStatus {
        self.committed[&id(1)].job.clone().unwrap()
    }
}

#[test]
fn a_restarted_node_agent_only_watches_a_job() {
    let mut world = World::with_running_job();
    world.restart();
    world.connect();
    world.given(with_job(1, Desired::Running, 1));
    world.end_job(1);
    assert_eq!((world.jobs(), world.job_status()), (vec![(1, false), (1, true)], exited(1)));
}

#[test]
fn a_stop_interrupts_a_job_and_only_a_new_one_runs_afterwards() {
    let mut world = World::with_running_job();
    world.assign(with_job(2, Desired::Stopped, 1));
    world.end_job(1);
    world.given(with_job(3, Desired::Running, 1));
    assert_eq!(world.job_status(), JobStatus { exit: None, interrupted: true, ..exited(1) });
    world.given(with_job(4, Desired::Running, 2));
    assert_eq!(world.jobs(), [(1, false), (2, false)]);
}

#[test]
fn a_job_whose_start_cannot_be_recorded_is_not_started() {
    let mut world = World::with_running_job();
    world.assign(with_job(2, Desired::Running, 2));
    for _ in 0..2 {
        world.answer(world.find(|effect| matches!(effect, Effect::Persist { .. })), false);
    }
    world.settle();
    assert_eq!((world.jobs(), world.job_status().interrupted), (vec![(1, false)], true));
}

#[test]
fn a_service_is_started_once_per_boot() {
    let mut world = World::new();
    world.connect();
    let desired =
        [Desired::Running, Desired::Paused, Desired::Running, Desired::Stopped, Desired::Running];
    for (generation, desired) in (1..).zip(desired) {
        let mut service = assignment(1, 1, generation, desired);
        service.spec.service = Some(ServiceSpec::default());
        world.given(service);
    }
    assert!(matches!(
        world.commands[..],
        [Effect::StartService { .. }, Effect::StartService { .. }]
    ));
}
