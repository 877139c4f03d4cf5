//! Removes the sandbox of `tow run --rm`, but only if that loses none of the user's work.
//!
//! A sandbox that this module retains stays until `tow rm`. The cluster removes one with a timeout
//! whose client has died, so a client that is alive takes charge of its sandbox in time.

use std::time::Duration;

use tokio::sync::Notify;
use towline_proto::v1::{self, Desired};
use towline_sdk::ErrorKind;
use towline_sdk::removal::FolderKind;

use super::deadline::cleanup_deadline;
use crate::cluster::Cluster;
use crate::command::outcome::CommandState;
use crate::error::Result;
use crate::folder::ProjectFolder;
use crate::frontend::Frontend;
use crate::guest::Guest;
use crate::placement::Placement;
use crate::removal::{self, Facts, Intent, Loss, Outcome};
use crate::signal::Termination;
use crate::{sandbox, sync};

/// Delay before another attempt to reach the control plane. The cluster waits for only five seconds.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum requests to take charge of a sandbox that keeps changing.
const ATTEMPTS_MAX: u32 = 3;

/// The findings of a run about its sandbox.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Findings {
    losses: Vec<Loss>,
}

impl From<Loss> for Findings {
    fn from(loss: Loss) -> Self {
        Self { losses: vec![loss] }
    }
}

impl Findings {
    /// Runs the final sync, and looks at what it leaves behind.
    pub(super) async fn of_synced_folder(
        guest: &Guest<'_>,
        running: &v1::Sandbox,
        folder: &ProjectFolder,
        frontend: &dyn Frontend,
    ) -> Result<Self> {
        let Some(synced) = sync::verified_barrier(guest, running, folder, frontend).await? else {
            return Ok(Loss::SyncPaused.into());
        };
        let mut losses = removal::of_barrier(&synced);
        // Results, and a worktree or a repository that does not sync, leave held or ignored paths.
        if !losses.is_empty() || !synced.ignored.is_empty() {
            losses
                .splice(..0, removal::of_synced_trees(guest, running, folder, Some(&synced)).await);
        }
        Ok(Self { losses })
    }

    /// Looks at the changes of a private sandbox.
    pub(super) async fn of_private_copy(
        cluster: &Cluster,
        running: &v1::Sandbox,
        frontend: &dyn Frontend,
    ) -> Self {
        match removal::of_private_copy(cluster, running, frontend).await {
            Ok(losses) => Self { losses },
            Err(error) => Loss::Unknown(format!("{error:#}")).into(),
        }
    }

    /// Removes the sandbox or prints why it is retained. Neither affects the exit code.
    ///
    /// `sandbox` is its record from before the command. `received` is the termination signal that has
    /// already arrived, if any.
    pub(super) async fn apply(
        self,
        cluster: &Cluster,
        sandbox: &v1::Sandbox,
        frontend: &dyn Frontend,
        signals: &mut Termination,
        received: Option<i32>,
    ) {
        let name = sandbox::name(sandbox);
        let mut facts = Facts::of(sandbox.clone());
        // A private sandbox never syncs, so one that was not examined may have unapplied changes.
        if facts.folder == FolderKind::Private && self.losses == [Loss::Unsynced] {
            facts.losses.push(Loss::Unapplied("if any; they were not read".to_owned()));
        } else {
            facts.losses.extend(self.losses);
        }

        let deadline = cleanup_deadline(received, async || signals.next().await);
        // The box keeps the examination of a sandbox out of the future of every command.
        let decide = Box::pin(async {
            let current = cluster.sandbox_by_id(&sandbox.id).await;
            // A command that a move or a restore has ended may look finished.
            if let Ok(Some(current)) = &current
                && Placement::of(sandbox).is_interrupted(current)
            {
                return Ok(None);
            }

            // Services may have been added since the record was read, so take their data from the
            // current record.
            if removal::Refusal::of(&facts, Intent::Automatic).is_none()
                && let Some(current) = current?
            {
                facts.losses.retain(Loss::is_on_disk);
                facts.losses.extend(Facts::of(current).losses);
            }
            removal::remove(cluster, facts, Intent::Automatic, frontend).await.map(Some)
        });

        // The cluster must not remove a sandbox of which the user is told that it is kept.
        let mut is_in_charge = !may_be_abandoned(sandbox);
        let remove = async {
            let outcome: Result<Option<Outcome>> = decide.await;
            if !is_in_charge && !matches!(outcome, Ok(Some(Outcome::Removed(_)))) {
                is_in_charge = take_charge(cluster, &sandbox.id).await.is_ok();
            }
            outcome
        };

        let retry = format!("`tow rm {name}` removes it");
        let problem = tokio::select! {
            removed = remove => match removed {
                Ok(Some(Outcome::Removed(_))) => return,
                Ok(None) => format!("kept sandbox {name}, which was moved or restored during the command; {retry}"),
                Ok(Some(Outcome::Kept(refusal))) => refusal.warning(),
                Ok(Some(Outcome::Changed)) => format!("{}; {retry}", removal::changed(&name)),
                Err(error) => format!("could not remove sandbox {name}: {error:#}; {retry}"),
            },
            () = deadline => format!("interrupted before sandbox {name} was removed; {retry}"),
        };

        frontend.reporter().warning(problem);
        if !is_in_charge {
            frontend.reporter().warning(format!(
                "the cluster may remove {name} at its timeout; `tow stop {name}` prevents that"
            ));
        }
        if !sandbox.gpus.is_empty() {
            frontend.reporter().warning(format!("{name} holds its GPUs until `tow stop {name}`"));
        }
    }
}

/// Returns whether the cluster removes a sandbox at its timeout, unless somebody takes charge of it.
fn may_be_abandoned(sandbox: &v1::Sandbox) -> bool {
    sandbox.spec.as_ref().is_some_and(|spec| spec.remove_if_abandoned)
}

/// Takes charge of a sandbox as soon as the cluster stops it, so that the last sync has as much time
/// as it needs. Never returns.
pub(super) async fn outlast_timeout(cluster: &Cluster, sandbox: &v1::Sandbox) -> ! {
    let has_stopped = Notify::new();
    let watch = async {
        loop {
            let watched = cluster.watch_sandbox(sandbox, |current| {
                if current.desired() == Desired::Stopped && current.sleep.is_none() {
                    has_stopped.notify_one();
                }
                Ok::<(), towline_sdk::Error>(())
            });
            // The command continues while the control plane is unreachable, and so does the watch.
            let _ = watched.await;
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    };
    let respond = async {
        has_stopped.notified().await;
        while take_charge(cluster, &sandbox.id).await.is_err_and(|error| error.is_retryable()) {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    };

    if may_be_abandoned(sandbox) {
        tokio::select! {
            () = watch => {}
            () = respond => {}
        }
    }
    std::future::pending().await
}

/// Tells the cluster not to remove a sandbox, by requesting the state that it has already.
async fn take_charge(cluster: &Cluster, id: &[u8]) -> towline_sdk::Result<()> {
    let mut attempts = 0;
    loop {
        let Some(current) = cluster.sandbox_by_id(id).await? else { return Ok(()) };
        // The record's flag is no guide here: an older leader omits it, while other members have it.
        if current.is_deleted() {
            return Ok(());
        }

        // Repeating the start of a sandbox that has ended by itself would boot it.
        let has_ended = current.has_ended() && current.relocation().is_none();
        let desired = if has_ended { Desired::Stopped } else { current.desired() };

        attempts += 1;
        match cluster.set_desired_if_unchanged(&current, desired).await {
            Err(error) if error.kind() == ErrorKind::SandboxChanged && attempts < ATTEMPTS_MAX => {}
            result => return result.map(drop),
        }
    }
}

/// Returns the findings for `--rm` that apply unless the sandbox is examined after the command.
pub(super) fn findings_without_sync(
    fate: CommandState,
    is_abandoned: bool,
    has_folder: bool,
) -> Findings {
    match fate {
        CommandState::NeverBegan => Findings::default(),
        CommandState::MayRun if !is_abandoned => Loss::RunningCommand.into(),
        CommandState::MayRun | CommandState::Over if has_folder => Loss::Unsynced.into(),
        CommandState::MayRun | CommandState::Over => Findings::default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sandbox_is_removed_only_if_no_work_is_lost() {
        let cases = [
            (CommandState::NeverBegan, true, true, None),
            (CommandState::MayRun, false, false, Some(Loss::RunningCommand)),
            (CommandState::MayRun, true, true, Some(Loss::Unsynced)),
            (CommandState::MayRun, true, false, None),
            (CommandState::Over, false, true, Some(Loss::Unsynced)),
            (CommandState::Over, false, false, None),
        ];
        for (fate, is_abandoned, has_folder, loss) in cases {
            let findings = findings_without_sync(fate, is_abandoned, has_folder);
            let expected = loss.map(Findings::from).unwrap_or_default();
            assert_eq!(findings, expected, "{fate:?} {is_abandoned} {has_folder}");
        }
    }
}
