//! `tow run --rm`: removes the sandbox only if that loses none of the user's work.
//!
//! Only this module acts on `remove_on_exit`. A sandbox that it retains stays until `tow rm`.

use std::time::Duration;

use towline_proto::v1;
use towline_sdk::human;

use crate::cluster::Cluster;
use crate::env::Env;
use crate::signal::Termination;
use crate::{review, sandbox, sync};

/// Timeout for the final sync, and again for the removal, after a termination signal.
pub(super) const CLEANUP_TIMEOUT: Duration = Duration::from_secs(4);

/// The outcome of `--rm` for its sandbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Disposal {
    /// Remove the sandbox. `ignored` describes any ignored paths that are discarded with it.
    Remove {
        ignored: String,
    },
    Keep(Reason),
}

/// The reason for retaining a sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reason {
    Running,
    Paused,
    Held,
    Conflict,
    Unsynced,
    Unapplied,
}

impl Disposal {
    pub(super) const REMOVE: Self = Self::Remove { ignored: String::new() };

    /// Decides from the result of the final sync, which is `None` if sync is paused.
    pub(super) fn after(synced: Option<v1::FolderSynced>) -> Self {
        let Some(synced) = synced else { return Self::Keep(Reason::Paused) };
        if !synced.held.is_empty() {
            Self::Keep(Reason::Held)
        } else if synced.lines.iter().any(|line| line.starts_with("conflict: ")) {
            Self::Keep(Reason::Conflict)
        } else if synced.only_there || !sync::is_complete(&synced) {
            Self::Keep(Reason::Unsynced)
        } else {
            Self::Remove { ignored: synced.ignored }
        }
    }

    /// Decides for a private sandbox, from its changes.
    pub(super) async fn of_private(cluster: &Cluster, found: &v1::Sandbox, env: &Env) -> Self {
        match Box::pin(review::unsaved(cluster, found, env)).await {
            Ok(None) => return Self::REMOVE,
            Ok(Some(work)) => env.printer.note(format!("the sandbox has {work}")),
            Err(error) => env.printer.warning(format!("{error:#}")),
        }
        Self::Keep(Reason::Unapplied)
    }

    /// Removes the sandbox or prints why it is retained. Neither affects the exit code.
    ///
    /// `signalled` is true if a termination signal has already arrived.
    pub(super) async fn apply(
        self,
        cluster: &Cluster,
        found: &v1::Sandbox,
        env: &Env,
        signals: &mut Termination,
        signalled: bool,
    ) {
        let name = sandbox::name(found);
        let ignored = match self {
            Self::Keep(reason) => {
                // A private sandbox never syncs, so an unchecked one may have unapplied changes.
                let is_unchecked = reason == Reason::Unsynced && sync::fork::is_fork(found);
                let reason = if is_unchecked { Reason::Unapplied } else { reason };
                env.printer.warning(reason.explain(&name));
                if !found.gpus.is_empty() {
                    env.printer.warning(format!("{name} holds its GPUs until `tow stop {name}`"));
                }
                return;
            }
            Self::Remove { ignored } => human::printable(&ignored),
        };
        if !ignored.is_empty() {
            env.printer.warning(format!("`--rm` discards ignored output: {ignored}"));
        }
        let deadline = async {
            if !signalled {
                signals.next().await;
            }
            tokio::time::sleep(CLEANUP_TIMEOUT).await;
        };
        let problem = tokio::select! {
            removed = Box::pin(super::rm::remove(cluster, found, env)) => match removed {
                Ok(_) => return,
                Err(error) => format!("could not remove sandbox {name}: {error:#}"),
            },
            () = deadline => format!("interrupted before sandbox {name} was removed"),
        };
        env.printer.warning(format!("{problem}; `tow rm {name}` removes it"));
    }
}

impl Reason {
    fn explain(self, name: &str) -> String {
        let sync = format!("tow sync --sandbox {name}");
        let (why, next) = match self {
            Self::Running => {
                ("its command may still be running", format!("`tow attach {name}` attaches to it"))
            }
            Self::Paused => ("sync is paused", format!("`{sync} resume` syncs its changes")),
            Self::Held => (
                "it has the only copy of held files",
                format!("`{sync}` lists them, `{sync} accept PATH` accepts one"),
            ),
            Self::Conflict => (
                "files changed on both sides",
                format!(
                    "`{sync}` lists them, `{sync} resolve PATH --keep theirs` (or mine) resolves one"
                ),
            ),
            Self::Unsynced => {
                ("some of its changes may not be synced", format!("`{sync}` retries"))
            }
            Self::Unapplied => ("it has the only copy of its changes", review::advice(name)),
        };
        let rm = if self == Self::Unapplied { "tow rm --force" } else { "tow rm" };
        format!("sandbox {name} was not removed: {why}. {next}, `{rm} {name}` removes the sandbox")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sandbox_is_kept_while_anything_is_held_conflicting_or_unsynced() {
        let clean = v1::FolderSynced::default;
        let with_line = |line: &str| Some(v1::FolderSynced { lines: vec![line.into()], ..clean() });
        let held = vec![v1::HeldPath::default()];
        let cases = [
            (None, Reason::Paused),
            (Some(v1::FolderSynced { held, ..clean() }), Reason::Held),
            (with_line("conflict: a changed on both sides"), Reason::Conflict),
            (with_line("not synced: a (permission denied)"), Reason::Unsynced),
            (with_line("not synced yet: a (still being written)"), Reason::Unsynced),
            (Some(v1::FolderSynced { only_there: true, ..clean() }), Reason::Unsynced),
        ];
        for (synced, reason) in cases {
            assert_eq!(Disposal::after(synced), Disposal::Keep(reason));
        }
        assert_eq!(Disposal::after(with_line("stayed here: .env")), Disposal::REMOVE);
    }
}
