//! The keeper's use of sleep.

use towline_control_core::Request;
use towline_proto::v1;

use super::Keeper;

impl Keeper {
    /// Gives most sandboxes an idle timeout, and some a timeout or a GPU, which rules out
    /// hibernation on request.
    pub(super) fn add_sleep(&mut self, spec: &mut v1::SandboxSpec) {
        let idle_s = self.rng.percent(80).then_some(2);
        let at_timeout = self.rng.percent(40).then(|| self.sleep_options());
        spec.sleep = Some(Box::new(v1::SleepSpec { idle_s, at_timeout }));
        spec.timeout_s = if self.rng.percent(40) { self.rng.range(3, 20) } else { 0 };
        spec.gpus =
            self.rng.percent(15).then(|| v1::GpuRequest { share_milli: 100, ..Default::default() });
    }

    pub(super) fn generate_sleep(&mut self, idempotency_key: Vec<u8>, id: Vec<u8>) -> Request {
        match self.rng.range(0, 99) {
            ..60 => Request::WakeSandbox(v1::WakeSandboxRequest { idempotency_key, id }),
            60..80 => {
                let options = Some(self.sleep_options());
                Request::SleepSandbox(v1::SleepSandboxRequest { idempotency_key, id, options })
            }
            80..90 => {
                let idle_s = self.rng.range(0, 4) * 2;
                Request::SetIdleTimeout(v1::SetIdleTimeoutRequest { idempotency_key, id, idle_s })
            }
            _ => {
                let memory_mib = 256 * self.rng.range(1, 8);
                Request::ResizeSandbox(v1::ResizeSandboxRequest {
                    idempotency_key,
                    id,
                    memory_mib,
                    ..Default::default()
                })
            }
        }
    }

    fn sleep_options(&mut self) -> v1::SleepOptions {
        v1::SleepOptions {
            until_started: self.rng.percent(20),
            discard_memory: self.rng.percent(20),
        }
    }
}
