//! Idle timers, hibernation and wakes, against a model of the control plane.

use std::time::Duration;

use proptest::prelude::*;
use towline_node_core::{Assignment, Effect, Gate, Input, SleepTimer, UseSample};
use towline_proto::v1::{
    Cause, Desired, DesiredSleep, Observed, Phase, ServiceSpec, SleepSpec, Use,
};

use crate::common::{World, assignment, cloned, id};

/// A node with sandbox 1, and the control plane's record of that.
struct Cluster {
    world: World,
    record: Assignment,
}

impl Cluster {
    fn new() -> Self {
        let mut record = assignment(1, 1, 0, Desired::Running);
        record.spec.sleep = Some(Box::new(SleepSpec { idle_s: Some(60), at_timeout: None }));
        let mut cluster = Self { world: World::new(), record };
        cluster.world.connect();
        cluster.wake();
        cluster.world.settle();
        cluster
    }

    fn order(&mut self, desired: Desired, memory_id: u64, if_idle: bool) {
        self.record.generation += 1;
        (self.record.desired, self.record.sleep) =
            (desired, DesiredSleep { memory_id, if_idle, terms: None });
        self.world.assign(self.record.clone());
    }

    fn sleep(&mut self, if_idle: bool) {
        let is_asleep = self.record.desired == Desired::Stopped && self.record.sleep.memory_id != 0;
        let memory_id =
            if is_asleep { self.record.sleep.memory_id } else { self.record.generation + 1 };
        self.order(Desired::Stopped, memory_id, if_idle);
    }

    fn wake(&mut self) {
        self.order(Desired::Running, self.record.sleep.memory_id, false);
    }

    /// Sends the core an input about the current run.
    fn send(&mut self, input: impl FnOnce(u64) -> Input) {
        if let Some(run) = self.world.core.run(id(1)) {
            self.world.input(input(run));
        }
    }

    fn set_idle(&mut self, is_idle: bool) {
        self.send(|run| Input::Idle { sandbox: id(1), run, is_idle });
    }

    /// Acts on the latest report, as the control plane does.
    fn react(&mut self) {
        let status = self.status();
        match (status.generation == self.record.generation).then(|| status.usage()) {
            Some(Use::Idle) if self.record.desired == Desired::Running => self.sleep(true),
            Some(Use::Resumed) => self.order(Desired::Running, 0, false),
            _ => {}
        }
    }

    fn refuse(&mut self) {
        let is_conditional = |it: &Effect| matches!(it, Effect::HibernateVm { if_idle: true, .. });
        if let Some(index) = self.world.pending.iter().position(is_conditional)
            && let Effect::HibernateVm { sandbox, run, .. } = self.world.pending.remove(index)
        {
            self.world.input(Input::SleepRefused { sandbox, run });
        }
    }

    fn restart(&mut self) {
        self.world.restart();
        self.world.connect();
        self.world.assign(self.record.clone());
    }

    fn status(&self) -> Observed {
        self.world.committed[&id(1)].clone()
    }

    fn settled(&mut self) -> Observed {
        self.world.settle();
        self.status()
    }

    fn is_open(&self) -> bool {
        self.world.gates.get(&id(1)) == Some(&Gate::Open { epoch: self.record.epoch })
    }

    /// Reports the sandbox as idle, and delivers the order that follows.
    fn become_idle(&mut self) {
        self.set_idle(true);
        assert_eq!(self.settled().usage(), Use::Idle);
        self.react();
    }
}

#[test]
fn an_idle_sandbox_hibernates_frees_its_memory_and_resumes_after_a_restart() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.world.idle_timeouts[&id(1)], Duration::from_secs(60));
    cluster.become_idle();
    assert!(cluster.is_open(), "the driver shuts the gate");
    assert!(cluster.settled().hibernated && !cluster.is_open());
    assert_eq!(cluster.world.core.promised().memory_mib, 0);
    assert_eq!(cluster.world.core.next_deadline(), None);
    cluster.restart();
    assert!(cluster.settled().hibernated);
    cluster.wake();
    let status = cluster.settled();
    assert_eq!(
        (status.phase(), &status.start[..], &status.reason[..]),
        (Phase::Running, "resumed", "")
    );
}

#[test]
fn a_wake_that_times_out_before_its_boot_keeps_the_memory_for_the_next() {
    let mut cluster = Cluster::new();
    cluster.sleep(false);
    assert!(cluster.settled().hibernated);
    cluster.wake();
    let record = cluster.world.find(|effect| matches!(effect, Effect::Persist { .. }));
    cluster.world.answer(record, true);
    act(&mut cluster, &Action::Tick(600));
    assert_eq!(cluster.settled().phase(), Phase::Failed);
    cluster.wake();
    assert_eq!(cluster.settled().start, "resumed");
}

#[test]
fn any_use_after_the_report_keeps_the_same_vm_running() {
    let uses: [fn(&mut Cluster); 4] = [
        |cluster| {
            cluster.set_idle(false);
            cluster.sleep(true);
        },
        |cluster| {
            cluster.sleep(true);
            cluster.refuse();
        },
        |cluster| {
            cluster.restart();
            cluster.sleep(true);
        },
        |cluster| {
            let mut clone = cloned(2, 1, 1, Desired::Running);
            clone.fork.as_mut().unwrap().source = id(1);
            cluster.world.assign(clone);
            cluster.sleep(true);
        },
    ];
    for used in uses {
        let mut cluster = Cluster::new();
        cluster.set_idle(true);
        cluster.world.settle();
        used(&mut cluster);
        let status = cluster.settled();
        assert_eq!((status.phase(), status.usage()), (Phase::Running, Use::Resumed));
        assert_eq!(status.generation, cluster.record.generation);
        assert!(cluster.is_open() && cluster.world.alive.contains(&id(1)));
    }
}

#[test]
fn memory_that_cannot_be_saved_is_reported_at_the_sleep_and_at_the_wake() {
    let mut cluster = Cluster::new();
    cluster.become_idle();
    let saving = cluster.world.find(|effect| matches!(effect, Effect::HibernateVm { .. }));
    cluster.world.answer(saving, false);
    let status = cluster.settled();
    let reason = "its memory was not saved: no space";
    assert_eq!(
        (status.phase(), status.hibernated, &status.reason[..]),
        (Phase::Stopped, false, reason)
    );
    cluster.wake();
    let status = cluster.settled();
    assert_eq!(
        (status.phase(), status.cause(), &status.reason[..]),
        (Phase::Running, Cause::Sleep, reason)
    );
}

#[test]
fn a_service_has_no_idle_timer_and_its_waking_owner_waits_for_it() {
    let mut cluster = Cluster::new();
    cluster.sleep(false);
    cluster.world.settle();
    cluster.wake();
    let mut service = Assignment { sandbox: id(2), ..cluster.record.clone() };
    service.spec.service = Some(ServiceSpec { owner_id: id(1).to_vec(), ..ServiceSpec::default() });
    cluster.world.assign(service);
    while !matches!(cluster.world.pending[0], Effect::Probe { .. }) {
        cluster.world.answer(0, true);
    }
    assert_eq!(cluster.world.core.waking_services(id(1)), [id(2)]);
    cluster.world.settle();
    assert_eq!(cluster.world.core.waking_services(id(1)), []);
    assert!(!cluster.world.idle_timeouts.contains_key(&id(2)));
}

#[derive(Debug, Clone)]
enum Action {
    Idle(bool),
    React,
    Refuse,
    Sleep,
    Wake,
    Stop,
    Pause,
    Restore,
    Answer { index: usize, succeed: bool },
    Settle,
    Die,
    Tick(u64),
    Restart,
}

fn actions() -> impl Strategy<Value = Vec<Action>> {
    let action = prop_oneof![
        4 => prop::bool::weighted(0.8).prop_map(Action::Idle),
        5 => Just(Action::React),
        2 => Just(Action::Refuse),
        2 => Just(Action::Sleep),
        4 => Just(Action::Wake),
        1 => Just(Action::Stop),
        1 => Just(Action::Pause),
        1 => Just(Action::Restore),
        16 => (0..4usize, prop::bool::weighted(0.85))
            .prop_map(|(index, succeed)| Action::Answer { index, succeed }),
        4 => Just(Action::Settle),
        1 => Just(Action::Die),
        1 => (0..1000u64).prop_map(Action::Tick),
        1 => Just(Action::Restart),
    ];
    prop::collection::vec(action, 0..80)
}

fn act(cluster: &mut Cluster, action: &Action) {
    match *action {
        Action::Idle(is_idle) => cluster.set_idle(is_idle),
        Action::React => cluster.react(),
        Action::Refuse => cluster.refuse(),
        Action::Sleep => cluster.sleep(false),
        Action::Wake => cluster.wake(),
        Action::Stop => cluster.order(Desired::Stopped, 0, false),
        Action::Pause => cluster.order(Desired::Paused, 0, false),
        Action::Restore => {
            cluster.record.epoch += 1;
            cluster.record.storage.source_ids = vec![vec![5; 16]];
            cluster.order(cluster.record.desired, 0, false);
        }
        Action::Answer { index, succeed } if !cluster.world.pending.is_empty() => {
            let world = &mut cluster.world;
            let index = index % world.pending.len();
            // Records are written in order, and a failed report would end the session.
            let is_record = |effect: &Effect| matches!(effect, Effect::Persist { .. });
            match &world.pending[index] {
                Effect::Persist { .. } => world.answer(world.find(is_record), true),
                Effect::Report { .. } => world.answer(index, true),
                _ => world.answer(index, succeed),
            }
        }
        Action::Answer { .. } => {}
        Action::Settle => cluster.world.settle(),
        Action::Die => {
            if cluster.world.alive.remove(&id(1)) {
                cluster
                    .world
                    .pending
                    .retain(|it| matches!(it, Effect::Persist { .. } | Effect::Report { .. }));
                cluster.send(|run| Input::VmExited {
                    sandbox: id(1),
                    run,
                    reason: "killed".into(),
                });
            }
        }
        Action::Tick(seconds) => {
            cluster.world.now += Duration::from_secs(seconds);
            cluster.world.input(Input::Tick);
        }
        Action::Restart => cluster.restart(),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2048, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_sandbox_is_hibernated_exactly_while_its_image_can_be_resumed(actions in actions()) {
        let mut cluster = Cluster::new();
        for action in &actions {
            act(&mut cluster, action);
            let Cluster { world, record } = &cluster;
            if world.core.observed(id(1)).is_some_and(|status| status.hibernated) {
                let image = (record.epoch, record.sleep.memory_id);
                prop_assert_eq!(world.images.get(&id(1)), Some(&image));
                prop_assert!(world.alive.is_empty() && !cluster.is_open());
            }
        }
        cluster.world.settle_with_time();
        let before = cluster.status();
        prop_assert_eq!(before.generation, cluster.record.generation);
        // A wake that fails before it claims the image leaves it for the next start.
        let has_image = !cluster.world.images.is_empty();
        prop_assert_eq!(before.hibernated, has_image && before.phase() != Phase::Failed, "{:?}", before);
        if cluster.record.desired == Desired::Stopped {
            let is_refused = cluster.record.sleep.if_idle && before.usage() == Use::Resumed;
            prop_assert!(before.phase() == Phase::Stopped || is_refused, "{before:?}");
        }
        cluster.wake();
        cluster.world.settle_with_time();
        let after = cluster.status();
        prop_assert_eq!((after.phase(), after.usage()), (Phase::Running, Use::Unspecified));
        prop_assert!(cluster.is_open() && cluster.world.images.is_empty());
        prop_assert!(cluster.world.idle_timeouts.contains_key(&id(1)));
        if before.phase() != Phase::Running && before.phase() != Phase::Paused {
            prop_assert_eq!(after.start == "resumed", has_image);
        }
    }

    /// A use has a start, a length and a kind: 0 is a command, 1 a byte, and 2 a computation that takes
    /// a whole CPU. The node counts the start of a command, and a byte.
    #[test]
    fn a_timer_expires_soon_after_a_whole_timeout_without_use_and_never_before(
        timeout_ms in 2_000..200_000u64,
        uses in prop::collection::vec((0..400_000u64, 0..100_000u64, 0..3u8), 0..5),
        lost in prop::collection::btree_set(0..40u64, 0..2),
    ) {
        let at = Duration::from_millis;
        let mut timer = SleepTimer::new(at(timeout_ms));
        let interval_ms = u64::try_from(timer.interval().as_millis()).unwrap();
        let span = |&(start, length, kind): &(u64, u64, u8)| match kind {
            0 => (start, start + length),
            1 => (start, start),
            _ => (start, start + length + 2 * interval_ms),
        };
        let mut last_lost = 0;
        for number in 0..(800_000 / interval_ms) {
            let now = number * interval_ms;
            let begun: Vec<_> = uses.iter().filter(|it| it.0 <= now).map(|it| (span(it), it.2)).collect();
            let computed = begun.iter().filter(|it| it.1 == 2).map(|((from, to), _)| now.min(*to) - from);
            let sample = UseSample {
                is_held: begun.iter().any(|((_, to), kind)| *kind == 0 && now < *to),
                uses: begun.iter().filter(|it| it.1 != 2).count() as u64,
                // The background takes one percent.
                cpu: at(computed.sum::<u64>() + now / 100),
            };
            last_lost = if lost.contains(&number) { now } else { last_lost };
            let received = if lost.contains(&number) { None } else { Some(sample) };
            let is_idle = timer.sample(at(now), received);
            // The first and the last twentieth of an interval of computation are only a trace.
            let slack = |kind| if kind == 2 { interval_ms / 20 } else { 0 };
            let noticed = begun.iter().filter(|((from, _), kind)| from + slack(*kind) <= now);
            let last_use = noticed.map(|((_, to), kind)| to - slack(*kind)).fold(last_lost, u64::max);
            prop_assert!(!is_idle || now >= last_use + timeout_ms, "too early at {now}");
            let last_end = begun.iter().map(|((_, to), _)| *to).fold(last_lost, u64::max);
            prop_assert!(is_idle || now < last_end + timeout_ms + 2 * interval_ms, "too late at {now}");
        }
    }
}
