//! Runs the other services of a Compose file beside a dev container.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout_at};
use towline_proto::v1::exit_status::How;
use towline_proto::{builtin, services, v1};
use towline_sdk::user::UserSpec;
use towline_sdk::{exec, human};

use crate::cluster::Cluster;
use crate::error::{Context as _, Result};
use crate::guest::Guest;
use crate::{sandbox, service};

/// The time that a service has to pass its health check, or to finish its work.
const READY_TIMEOUT: Duration = Duration::from_secs(180);
/// The time that a service without a health check has to listen. It may never use its ports.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The cluster requires a port, so a service without any gets that of the discard protocol.
const NO_PORT: u16 = 9;

/// A service, as a sandbox's record has it.
#[derive(Serialize, Deserialize)]
pub(super) struct Service {
    pub(super) name: String,
    pub(super) image: String,
    pub(super) user: Option<String>,
    pub(super) env: BTreeMap<String, String>,
    pub(super) command: Vec<String>,
    pub(super) memory_mib: Option<u64>,
    /// The ports that the dev container and the other services can reach.
    pub(super) ports: Vec<u16>,
    /// The command of its health check.
    pub(super) check: Vec<String>,
    /// Whether others start only after it has exited.
    pub(super) runs_to_completion: bool,
    /// Its further host names.
    pub(super) aliases: Vec<String>,
    /// Pairs of a loopback port in the dev container and the service's port that it leads to.
    pub(super) relays: Vec<(u16, u16)>,
    /// If it shares the dev container's network, the ports that are its own even before it listens.
    pub(super) shared_ports: Option<Vec<u16>>,
}

/// The end of the wait for a service.
enum Outcome {
    /// It listens on these ports, or has finished its work.
    Ready(Vec<u16>),
    Failed,
    TimedOut(Duration),
}

/// Returns the size of one of `count` services, which together are about as large as their owner's
/// `total`. Each gets at least `least`, unless the owner itself is smaller.
fn share(total: u64, count: usize, least: u64) -> u64 {
    (total / count as u64).max(least.min(total))
}

impl Service {
    fn to_spec(&self, owner: &v1::Sandbox, all: &[Self]) -> v1::SandboxSpec {
        let of_owner = owner.spec.as_ref().and_then(|spec| spec.shape).unwrap_or_default();
        let ports = if self.ports.is_empty() { &[NO_PORT][..] } else { &self.ports };
        let user = self.user.as_ref().and_then(|user| user.parse::<UserSpec>().ok());

        v1::SandboxSpec {
            shape: Some(v1::Shape {
                cpus: 1,
                memory_mib: self
                    .memory_mib
                    .unwrap_or_else(|| share(of_owner.memory_mib, all.len(), 1024)),
                disk_mib: share(of_owner.disk_mib, all.len(), 4096),
                processes_max: 0,
            }),
            user: user.map(|user| user.for_sandbox()),
            env: self.env.iter().map(|(name, value)| format!("{name}={value}").into()).collect(),
            service: Some(v1::ServiceSpec {
                owner_id: owner.id.clone(),
                name: self.name.clone(),
                ports: ports.iter().copied().map(u32::from).collect(),
                // Without variables for their owner, the services also reach each other.
                owner_env: Vec::new(),
                argv: self.command.iter().map(|word| word.clone().into_bytes()).collect(),
            }),
            ..service::plan::beside(owner, &self.name, &self.image)
        }
    }

    /// Starts the service if necessary, and returns the ports that it listens on. One that fails gets a
    /// warning, because the user needs the sandbox to repair it.
    async fn start(
        &self,
        owner: &Guest<'_>,
        sandbox: v1::Sandbox,
        is_new: bool,
    ) -> Result<Vec<u16>> {
        let cluster = owner.cluster().await?;
        let reporter = owner.reporter();
        let running = sandbox::ensure_running(cluster, sandbox, reporter).await?;
        let guest = Guest::of(owner.frontend(), cluster.clone(), &running)?;
        let mut outcome = self.wait(cluster, &guest, &running.id).await?;

        // Existing services all start at once with their owner, so this one may have failed only
        // because a service that it depends on was not up yet. That one is ready by now: try again.
        if matches!(outcome, Outcome::Failed) && !is_new {
            let stopped = sandbox::stop(cluster, &running, reporter).await?;
            sandbox::ensure_running(cluster, stopped, reporter).await?;
            outcome = self.wait(cluster, &guest, &running.id).await?;
        }

        let problem = match outcome {
            Outcome::Ready(listening) => return Ok(listening),
            Outcome::Failed => "has failed".to_owned(),
            Outcome::TimedOut(timeout) => {
                format!("is not ready after {}", human::duration(timeout))
            }
        };
        let output = service::last_output(&guest).await;
        reporter.warning(format!("the service {} {problem}{output}", self.name));
        Ok(Vec::new())
    }

    async fn wait(&self, cluster: &Cluster, guest: &Guest<'_>, id: &[u8]) -> Result<Outcome> {
        let name = &self.name;
        let _progress = guest.reporter().progress(format!("waiting for the service {name}"));
        let has_condition = self.runs_to_completion || !self.check.is_empty();
        let timeout = if has_condition { READY_TIMEOUT } else { LISTEN_TIMEOUT };
        let deadline = Instant::now() + timeout;

        loop {
            // A service whose main process has exited is finished if it succeeded, and has failed
            // otherwise.
            let sandbox = cluster.sandbox_by_id(id).await?;
            let sandbox = sandbox.with_context(|| format!("the service {name} was removed"))?;
            match sandbox.observed.and_then(|observed| observed.main_exit) {
                Some(exit) if exit.how == Some(How::Code(0)) => {
                    return Ok(Outcome::Ready(Vec::new()));
                }
                Some(_) => return Ok(Outcome::Failed),
                None => {}
            }

            match timeout_at(deadline, self.probe(guest)).await {
                Ok(Some(listening)) => return Ok(Outcome::Ready(listening)),
                Ok(None) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                _ => return Ok(Outcome::TimedOut(timeout)),
            }
        }
    }

    /// Returns the ports that the service listens on, if it is ready.
    async fn probe(&self, guest: &Guest<'_>) -> Option<Vec<u16>> {
        let listeners = towline_sdk::ports::listening(guest).await.ok()?;
        let mut open = self.ports.clone();
        open.retain(|port| listeners.iter().any(|listener| listener.port == u32::from(*port)));

        // Databases pass their check during their set-up, when they listen only on a Unix socket.
        if self.runs_to_completion || open.is_empty() && !self.ports.is_empty() {
            return None;
        }

        let check = exec::command(self.check.iter().map(String::as_str));
        let is_healthy =
            self.check.is_empty() || exec::output(guest, check).await.ok()?.status.success();
        is_healthy.then_some(open)
    }

    /// Starts the service's relays in the dev container, and returns its lines for `/etc/hosts`.
    async fn connect(&self, owner: &Guest<'_>, listening: &[u16], is_fork: bool) -> Result<String> {
        // On a shared network, each of the service's ports must appear on the dev container's
        // loopback interface under the same number.
        let mut relays: BTreeMap<u16, u16> = self.relays.iter().copied().collect();
        if let Some(own) = &self.shared_ports {
            relays.extend(own.iter().chain(listening).map(|port| (*port, *port)));
        }
        if relays.is_empty() && self.aliases.is_empty() {
            return Ok(String::new());
        }

        let pairs = relays.iter().map(|(here, there)| format!("{here}:{there}"));
        let words = [builtin::program_name(builtin::RELAY), services::host(&self.name)];
        let mut command = exec::command(words.into_iter().chain(pairs));
        command.builtin = builtin::RELAY.into();
        let output = exec::output(owner, command).await;
        let output =
            output.with_context(|| format!("could not connect the service {}", self.name))?;

        // A fork has its parent's relays, which lead to the fork's own services.
        if !output.stderr.is_empty() && !is_fork {
            let problem = human::excerpt(String::from_utf8_lossy(&output.stderr).trim());
            owner.reporter().warning(format!("the service {}: {problem}", self.name));
        }

        let Ok(address) = String::from_utf8_lossy(&output.stdout).trim().parse::<IpAddr>() else {
            return Ok(String::new());
        };
        // The guest agent drops a line with this comment at a restart, a fork and a save.
        Ok(self.aliases.iter().map(|alias| format!("{address}\t{alias} # towline\n")).collect())
    }
}

/// Creates the services that `owner` lacks. Unless it `is_set_up`, also starts and connects all of them.
/// Returns the lines that its `/etc/hosts` needs.
pub(super) async fn provide(
    guest: &Guest<'_>,
    owner: &v1::Sandbox,
    all: &[Service],
    is_set_up: bool,
) -> Result<String> {
    let mut hosts = String::new();
    for wanted in all {
        let is_new = !owner.services.iter().any(|known| known.name == wanted.name);
        if is_set_up && !is_new {
            continue;
        }
        let cluster = guest.cluster().await?;
        let spec = wanted.to_spec(owner, all);
        let sandbox = service::find_or_create(cluster, owner, spec, guest.frontend()).await;
        let sandbox =
            sandbox.with_context(|| format!("could not add the service {}", wanted.name))?;
        let listening = wanted.start(guest, sandbox, is_new).await?;
        if !is_set_up {
            hosts += &wanted.connect(guest, &listening, owner.forked_from.is_some()).await?;
        }
    }
    Ok(hosts)
}
