//! A request for a barrier, and its answer.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use tokio::sync::oneshot;
use towline_filesync::TreePath;
use towline_filesync::guard::Held;

use crate::report::Report;

/// A callback that receives short progress messages.
pub type Progress = Arc<dyn Fn(String) + Send + Sync>;

/// Returns a callback that drops its messages.
pub(crate) fn no_progress() -> Progress {
    Arc::new(|_| {})
}

/// The guarantee that a barrier gives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// Before a command: the sandbox must see the laptop's edits.
    Up,
    /// After a command: the laptop must see the sandbox's edits.
    Down,
}

/// A request for a barrier, with optional extras.
#[derive(Debug, Clone)]
pub struct SyncRequest {
    /// The side that must see the other's edits.
    pub direction: Direction,
    /// Guarded changes at and below these paths are accepted once.
    pub accept: Vec<TreePath>,
    /// A path whose sync status to explain.
    pub why: Option<TreePath>,
}

/// The thoroughness of a barrier.
#[derive(Debug, Clone, Default)]
pub struct BarrierOptions {
    /// The source from which it learns of changes.
    pub trust: Trust,
    /// The large downloads that it waits for.
    pub awaited: Awaited,
}

/// The source from which a barrier learns of changes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Trust {
    /// The marks that the watchers of both sides have left.
    #[default]
    ChangeMarks,
    /// A fresh scan of both trees.
    FreshScans,
}

/// The large downloads that a barrier waits for. The others continue in the background.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Awaited {
    /// Every one.
    #[default]
    All,
    /// All but these. They were already pending when a command began, so they are not its output.
    AllBut(BTreeSet<TreePath>),
    /// None, as before a command.
    Nothing,
}

impl Awaited {
    pub(crate) fn includes(&self, path: &TreePath) -> bool {
        match self {
            Self::All => true,
            Self::AllBut(unrelated) => !unrelated.contains(path),
            Self::Nothing => false,
        }
    }
}

/// The state of a folder after a barrier.
#[derive(Debug, Default)]
pub struct State {
    /// The activity since the previous barrier.
    pub report: Report,
    /// All of the sandbox's changes that are held.
    pub held: Vec<(TreePath, Held)>,
    /// The answer to [`SyncRequest::why`].
    pub why: Option<String>,
}

/// A barrier request that has not been answered yet.
pub(crate) struct PendingRequest {
    pub(crate) request: SyncRequest,
    pub(crate) options: BarrierOptions,
    pub(crate) progress: Progress,
    pub(crate) reply: oneshot::Sender<anyhow::Result<State>>,
}

impl fmt::Debug for PendingRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PendingRequest").field("request", &self.request).finish_non_exhaustive()
    }
}

impl PendingRequest {
    pub(crate) fn answer(self, state: anyhow::Result<State>) {
        // The requester may have gone.
        let _ = self.reply.send(state);
    }
}
