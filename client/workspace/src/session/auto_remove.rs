//! Removes the sandbox of `tow run --rm`, but only if that loses none of the user's work.
//!
//! Only this module acts on `remove_on_exit`. A sandbox that it retains stays until `tow rm`.

use towline_proto::v1;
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
        let remove = async {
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
        if !sandbox.gpus.is_empty() {
            frontend.reporter().warning(format!("{name} holds its GPUs until `tow stop {name}`"));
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
