//! Runs one command in a workspace's sandbox: starts the sandbox and its services, syncs the folder,
//! forwards ports, syncs the changes back, and removes a temporary sandbox.

mod auto_remove;
mod deadline;
mod start;

use towline_proto::v1;

use crate::cluster::Cluster;
use crate::command::outcome::{CommandState, Ended};
use crate::command::relay::Relay;
use crate::command::{missing, report_failure_cause};
use crate::devcontainer::{self, LifecycleCommands, Occasion};
use crate::error::{Context as _, Failure, Result};
use crate::forward::{Forwarding, Forwards};
use crate::frontend::Frontend;
use crate::guest::Guest;
use crate::signal::Termination;
use crate::sync::{self, hooks};
use crate::workspace::Workspace;
use crate::{
    blocked, branch, local_image, packages, ports, reported, review, sandbox, service, spec, state,
    system_update,
};
use auto_remove::{Findings, findings_without_sync, outlast_timeout};
use deadline::cleanup_deadline;

pub use start::{Readiness, resume, start};

/// A command, and what it may reach on this machine.
#[derive(Debug)]
#[non_exhaustive]
pub struct Command {
    /// The request to the guest.
    pub start: v1::ExecStart,
    /// The local services that are forwarded to it.
    pub forwards: Forwards,
    /// Whether the ports that it listens on are published while it runs.
    pub auto_publish: bool,
}

impl Command {
    /// Creates a command without any forwarding.
    pub fn new(start: v1::ExecStart) -> Self {
        Self { start, forwards: Forwards::default(), auto_publish: false }
    }
}

/// The result of [`run`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Finished {
    /// The way in which the command ended.
    pub ended: Ended,
    /// The ports that stay published for a detached command.
    pub published: Vec<v1::PublishedPort>,
}
impl Finished {
    fn signalled(signal: i32) -> Self {
        Self { ended: Ended::Signalled(signal), published: Vec::new() }
    }
}

/// Runs a command in a sandbox of `workspace`. A termination signal ends the session, but not before
/// a temporary sandbox has been removed or reported.
pub async fn run(
    workspace: &Workspace<'_>,
    cluster: &Cluster,
    sandbox: &v1::Sandbox,
    command: &Command,
    relay: &impl Relay,
) -> Result<Finished> {
    let frontend = workspace.frontend;
    let session = Session { workspace, cluster, command, frontend };

    // This may ask a question, which ctrl-c must be able to end. The signal handlers are therefore
    // installed only afterwards.
    let sandbox = system_update::follow(cluster, sandbox.clone(), &command.start.argv, frontend);
    let sandbox = &Box::new(sandbox.await?);

    let mut signals = Termination::listen().context("installing signal handlers")?;

    // The findings are an out-parameter, so that a temporary sandbox is dealt with after an error
    // too.
    let mut findings = Findings::default();
    // Only the client that would remove the sandbox answers for it. The box keeps the watch out of the
    // future of every command.
    let finished = tokio::select! {
        finished = session.run(sandbox, relay, &mut signals, &mut findings) => finished,
        never = Box::pin(outlast_timeout(cluster, sandbox)), if workspace.options.remove => never,
    };

    if workspace.options.remove {
        let received = match finished {
            Ok(Finished { ended: Ended::Signalled(signal), .. }) => Some(signal),
            _ => None,
        };
        findings.apply(cluster, sandbox, frontend, &mut signals, received).await;
    }
    drop(signals);

    if let Some(installer) = workspace.agent.as_ref().and_then(|agent| agent.installer.as_ref()) {
        installer.clean_up(cluster, frontend).await;
    }
    finished
}

/// Fails if the sandbox's node is so old that its guest agent would ignore `ExecStart.restart`.
async fn check_restart(cluster: &Cluster, running: &v1::Sandbox) -> Result<()> {
    // A scoped token may not list nodes.
    let nodes = cluster.list_nodes().await.unwrap_or_default();
    let is_too_old = nodes.iter().any(|node| {
        node.id == running.node_id
            && !node.features().any(|feature| feature == v1::NodeFeature::Checkpoints)
    });
    if !is_too_old {
        return Ok(());
    }
    let text = format!("the node of sandbox {} is too old for `--restart`", sandbox::name(running));
    Err(Failure::new(text).hint("ask an operator to upgrade it, or omit `--restart`"))
}

struct Session<'a> {
    workspace: &'a Workspace<'a>,
    cluster: &'a Cluster,
    command: &'a Command,
    frontend: &'a dyn Frontend,
}

/// A sandbox that is ready for its lifecycle commands.
struct Prepared {
    running: v1::Sandbox,
    lifecycle: LifecycleCommands,
    published: Vec<v1::PublishedPort>,
    sync_lease: Option<sync::Leased>,
    port_lease: Option<ports::Leased>,
}

impl Session<'_> {
    /// Runs the command. On any outcome, including an error, leaves the facts for the removal of a
    /// temporary sandbox in `findings`.
    async fn run(
        &self,
        sandbox: &v1::Sandbox,
        relay: &impl Relay,
        signals: &mut Termination,
        findings: &mut Findings,
    ) -> Result<Finished> {
        let Self { workspace, command, frontend, .. } = *self;
        let reporter = frontend.reporter();
        if let Some(settings) = &workspace.settings {
            settings.apply(sandbox)?;
        }
        let guest = Guest::of(frontend, self.cluster.clone(), sandbox)?;

        // Start the sandbox and sync the folder. After a reboot of its node, the record may wrongly
        // say that the sandbox runs; the preparation then begins again with the corrected record.
        let preparing = async {
            let ended = tokio::select! {
                prepared = self.prepare(&guest, sandbox) => return prepared,
                ended = sandbox::until_reported_ended(self.cluster, sandbox) => ended,
            };
            self.prepare(&guest, &ended).await
        };
        let prepared = match signals.or(Box::pin(preparing)).await {
            Ok(prepared) => prepared?,
            Err(signal) => return Ok(Finished::signalled(signal)),
        };
        let Prepared { running, lifecycle, published, sync_lease, port_lease } = prepared;
        let _leases = (sync_lease, port_lease);

        lifecycle.run(&guest, &running, Occasion::Start, relay).await?;
        let (start, forwarding) = match signals.or(Box::pin(self.complete(&guest, &running))).await
        {
            Ok(completed) => completed?,
            Err(signal) => return Ok(Finished::signalled(signal)),
        };

        // Run the command, surrounded by everything that lasts as long as it does.
        let follow = forwarding.during(async {
            let followed = relay.follow(&guest, start).await;
            // Discard earlier signals, which were forwarded to the command.
            if let Ok(fresh) = Termination::listen() {
                *signals = fresh;
            }
            followed
        });
        let reserved = command.forwards.ports_here();
        let follow =
            ports::with_auto_publish(command.auto_publish, &guest, frontend, reserved, follow);
        let follow = relay.serve_during(&guest, &running, Box::pin(follow));
        let began_ms = towline_sdk::human::now_ms();
        let (followed, blocked) = blocked::during(&guest, reporter, follow).await;
        let (ended, state) = followed?;

        // Set the findings before the last sync, which replaces them only if it finishes. The command
        // is abandoned if a signal terminated this process or its output was closed.
        let is_abandoned = matches!(ended, Ok(Ended::Signalled(_) | Ended::OutputClosed));
        let has_folder = workspace.synced_folder().is_some();
        *findings = findings_without_sync(state, is_abandoned, has_folder);
        let final_sync = Box::pin(self.final_sync(&guest, &running, findings));
        let ended = match ended {
            Ok(ended @ (Ended::Exited(_) | Ended::OutputClosed)) if has_folder => {
                hooks::wait(final_sync, signals).await.end(ended, reporter)
            }
            Ok(Ended::Signalled(signal))
                if (workspace.options.remove && state != CommandState::NeverBegan)
                    || (signal == towline_proto::signal::HUP && state == CommandState::Over) =>
            {
                // After a failure or a timeout the sandbox is kept, and that is reported.
                let deadline = cleanup_deadline(Some(signal), async || signals.next().await);
                tokio::select! {
                    synced = final_sync => if let Err(error) = synced {
                        reporter.warning(format!("the last sync failed: {error:#}"));
                    },
                    () = deadline => reporter.warning("the last sync did not finish in time"),
                }
                ended
            }
            ended => ended,
        };

        let argv = &command.start.argv;

        // Explain a failure: first with what the sandbox lacks, then with what happened to it, and
        // last with its blocked connections.
        let ended = missing::explain(&guest, &running, argv, ended, frontend).await;
        if let Ok(ended) = &ended {
            report_failure_cause(&guest, &running, ended, frontend).await;

            // The box keeps the reading of the feed out of the future of every command.
            Box::pin(blocked::report(&guest, &blocked, began_ms, ended, reporter)).await;
        }
        Ok(Finished { ended: ended?, published })
    }

    /// Starts the sandbox and its services, syncs the folder and publishes ports. Cancel-safe.
    async fn prepare(&self, guest: &Guest<'_>, sandbox: &v1::Sandbox) -> Result<Prepared> {
        let Self { workspace, cluster, command, frontend } = *self;
        let reporter = frontend.reporter();
        let starting = Box::pin(async {
            let running = sandbox::ensure_running(cluster, sandbox.clone(), reporter).await?;
            guest.note_running(&running);
            service::ensure_all(cluster, &running, &workspace.config.services, frontend).await?;
            Ok(running)
        });
        let synced = workspace.synced_folder().map(|folder| (sandbox, folder));
        let continues_branch = workspace.options.branch.is_some() && !state::awaits_upload(sandbox);
        let (running, sync_lease) =
            hooks::start_and_sync(starting, guest, synced, frontend).await?;
        if continues_branch {
            branch::catch_up(guest, &running).await?;
            packages::update(guest, &running).await;
        }

        // Publish the ports: for good if the command is detached, and otherwise for as long as it runs.
        let lifecycle = LifecycleCommands::lock(guest, &running, reporter).await?;
        let wanted = devcontainer::with_ports(&running, &workspace.ports)?;
        let mut published = Vec::new();
        let mut port_lease = None;
        if command.start.detached {
            published = ports::publish(guest.daemon(), &running, &wanted, frontend).await?;
        } else if workspace.options.ports.is_empty() {
            let lease = ports::lease_configured(guest.daemon(), &running, &wanted, frontend);
            port_lease = Some(lease.await?);
        } else {
            port_lease = Some(ports::lease(guest.daemon(), &running, &wanted, frontend).await?);
        }
        Ok(Prepared { running, lifecycle, published, sync_lease, port_lease })
    }

    /// Completes the command, whose variables and agent may depend on the lifecycle commands, and starts
    /// its forwarding. Cancel-safe.
    async fn complete(
        &self,
        guest: &Guest<'_>,
        running: &v1::Sandbox,
    ) -> Result<(v1::ExecStart, Forwarding)> {
        let Self { workspace, cluster, command, frontend } = *self;
        let mut start = command.start.clone();
        if start.detached {
            local_image::mention_waiting(guest, running);
        }
        if start.restart {
            check_restart(cluster, running).await?;
        }

        let other = start.argv.first().and_then(|name| spec::host::other_program(running, name));
        if other.is_some() {
            reported::warn_once(running, "other-program", other, frontend.reporter());
        }

        // Later variables win, so those of this machine and of the dev container go in front of the
        // command's own.
        start.env.splice(..0, spec::host::for_command(running));
        // The general-purpose image's entrypoint would pass a missing command to Node.js as a script.
        start.no_entrypoint |= !start.argv.is_empty() && state::has_general_image(running);
        devcontainer::add_env(running, &mut start)?;

        if let Some(agent) = &workspace.agent {
            agent.prepare(cluster, running, guest, &mut start, frontend).await?;
        }
        let forwarding = command.forwards.start(guest, &mut start, frontend.reporter()).await?;
        Ok((start, forwarding))
    }

    /// Syncs the command's changes back, and examines a temporary sandbox. Returns false if changes
    /// that were reported remain in the sandbox.
    async fn final_sync(
        &self,
        guest: &Guest<'_>,
        running: &v1::Sandbox,
        findings: &mut Findings,
    ) -> Result<bool> {
        let Self { workspace, cluster, frontend, .. } = *self;
        let Some(folder) = workspace.synced_folder() else { return Ok(true) };

        if let Some(branch) = branch::of(running)? {
            branch::deliver_and_warn(guest, running).await?;
            branch::summarise(&branch, guest, running).await;
            if !workspace.options.remove {
                return Ok(true);
            }
        }

        let is_private = running.spec.as_ref().is_some_and(|spec| spec.private_folder);
        if !workspace.options.remove {
            if !is_private {
                return sync::after(guest, running, folder, frontend).await;
            }
            let advice = review::advice(&sandbox::name(running));
            reported::caveat_once(running, advice, frontend.reporter());
        } else if is_private {
            *findings = Findings::of_private_copy(cluster, running, frontend).await;
        } else {
            *findings = Findings::of_synced_folder(guest, running, folder, frontend).await?;
        }
        Ok(true)
    }
}
