//! Test fixture: one node that can hibernate, and the requests and reports of sleep.
#![expect(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use towline_control_core::{Effect, Input, Refusal, Request, SessionId};
use towline_proto::v1::node_directive::Directive;
use towline_proto::v1::{self, Desired, NodeFeature, Phase, SleepOptions, Use};

use crate::common::{SESSION, World, sandbox};

pub(crate) const KEEP: SleepOptions = SleepOptions { until_started: false, discard_memory: false };
pub(crate) const DISCARD: SleepOptions = SleepOptions { discard_memory: true, ..KEEP };
pub(crate) const UNTIL_STARTED: SleepOptions = SleepOptions { until_started: true, ..KEEP };

/// Returns a spec with an idle timeout, of which four fit on the node.
pub(crate) fn idle_spec() -> v1::SandboxSpec {
    let source = Some(v1::image_ref::Source::Local(v1::LocalImage::default()));
    v1::SandboxSpec {
        image: Some(v1::ImageRef { source }),
        shape: Some(v1::Shape { cpus: 1, memory_mib: 1024, disk_mib: 256, processes_max: 0 }),
        sleep: Some(Box::new(v1::SleepSpec { idle_s: Some(60), at_timeout: None })),
        ..Default::default()
    }
}

impl World {
    pub(crate) fn with_sleep() -> Self {
        let mut world = Self::new();
        world.register_for_sleep(true, &[NodeFeature::Sleep]);
        world
    }

    pub(crate) fn register_for_sleep(&mut self, fork: bool, features: &[NodeFeature]) {
        let isolation = v1::Isolation::Vm.into();
        let driver =
            v1::Driver { name: "vm".into(), isolation, fork, gpu: true, ..Default::default() };
        let node = v1::RegisterNode {
            name: "n".into(),
            capacity: Some(v1::Capacity { cpus: 16, memory_mib: 4096, disk_mib: 100_000 }),
            drivers: vec![driver],
            gpus: vec![v1::Gpu { id: "gpu".into(), model: "model".into(), ..Default::default() }],
            embedded: true,
            enforces_policies: true,
            features: features
                .iter()
                .chain([&NodeFeature::Services])
                .map(|feature| (*feature).into())
                .collect(),
            ..Default::default()
        };
        self.input(Input::OpenSession(SESSION, node));
    }

    /// Creates a sandbox of `ada`, which then runs.
    pub(crate) fn boot(&mut self, spec: v1::SandboxSpec) -> Result<v1::Sandbox, Refusal> {
        let request = v1::CreateSandboxRequest { idempotency_key: self.key(), spec: Some(spec) };
        let created = self.ask("ada", Request::CreateSandbox(request)).map(sandbox)?;
        Ok(self.settle(&created))
    }

    /// Returns a sandbox's current record.
    pub(crate) fn current(&self, of: &v1::Sandbox) -> v1::Sandbox {
        let state = self.core.state();
        state.view(state.sandboxes.get(of.id.as_slice().try_into().unwrap()).unwrap())
    }

    /// Returns the latest order that a node has received for a sandbox, and that node's session.
    pub(crate) fn last_order(&self, of: &v1::Sandbox) -> (SessionId, v1::DesiredSandbox) {
        let sent = self.seen.iter().filter_map(|effect| match effect {
            Effect::Directives(session, directives) => Some((*session, directives)),
            _ => None,
        });
        let orders = sent.flat_map(|(session, directives)| {
            directives.iter().filter_map(move |directive| match &directive.directive {
                Some(Directive::Desired(order)) if order.sandbox_id == of.id => {
                    Some((session, order.clone()))
                }
                _ => None,
            })
        });
        orders.max_by_key(|(_, order)| (order.epoch, order.generation)).unwrap()
    }

    /// Reports on a sandbox at the generation of `of`, and returns its record afterwards.
    pub(crate) fn report_use(&mut self, of: &v1::Sandbox, phase: Phase, usage: Use) -> v1::Sandbox {
        let observed = v1::Observed {
            sandbox_id: of.id.clone(),
            epoch: of.epoch,
            generation: of.generation,
            phase: phase.into(),
            usage: usage.into(),
            driver: "vm".into(),
            hibernated: phase == Phase::Stopped && of.memory_id != 0,
            ..Default::default()
        };
        let batch = v1::ObservedBatch { sequence: 1, observed: vec![observed] };
        self.input(Input::Observed(self.last_order(of).0, batch));
        self.current(of)
    }

    /// Lets the node bring a sandbox to its desired state.
    pub(crate) fn settle(&mut self, of: &v1::Sandbox) -> v1::Sandbox {
        let current = self.current(of);
        let phase = match current.desired() {
            Desired::Stopped => Phase::Stopped,
            Desired::Paused => Phase::Paused,
            _ => Phase::Running,
        };
        self.report_use(&current, phase, Use::Unspecified)
    }

    /// Reports a sandbox as idle. It is then falling asleep.
    pub(crate) fn report_idle(&mut self, of: &v1::Sandbox) -> v1::Sandbox {
        self.report_use(&self.current(of), Phase::Running, Use::Idle)
    }

    /// Lets a sandbox fall asleep for idleness.
    pub(crate) fn doze(&mut self, of: &v1::Sandbox) -> v1::Sandbox {
        assert!(self.report_idle(of).sleep.is_some());
        self.settle(of)
    }

    pub(crate) fn sleep_as(
        &mut self,
        user: &str,
        of: &v1::Sandbox,
        options: SleepOptions,
    ) -> Result<v1::Sandbox, Refusal> {
        let request = v1::SleepSandboxRequest {
            idempotency_key: self.key(),
            id: of.id.clone(),
            options: Some(options),
        };
        self.ask(user, Request::SleepSandbox(request)).map(sandbox)
    }

    pub(crate) fn wake_as(&mut self, user: &str, of: &v1::Sandbox) -> Result<v1::Sandbox, Refusal> {
        let request = v1::WakeSandboxRequest { idempotency_key: self.key(), id: of.id.clone() };
        self.ask(user, Request::WakeSandbox(request)).map(sandbox)
    }

    pub(crate) fn set_idle_as(
        &mut self,
        user: &str,
        of: &v1::Sandbox,
        idle_s: u64,
    ) -> Result<v1::Sandbox, Refusal> {
        let request =
            v1::SetIdleTimeoutRequest { idempotency_key: self.key(), id: of.id.clone(), idle_s };
        self.ask(user, Request::SetIdleTimeout(request)).map(sandbox)
    }

    /// Advances time, while the node responds.
    pub(crate) fn pass_seconds(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.input(Input::Heartbeat(SESSION, v1::Heartbeat::default()));
            self.pass(1000);
        }
    }
}
