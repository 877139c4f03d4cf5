//! Reviews a private copy that was restored to before its last sync. Its base is then newer than its
//! files, and applying their difference would undo edits in the folder.

use towline_filesync::restoration::{self, Descent};

use super::changes::{Changes, Mode, Skipped};
use crate::ledger;
use crate::ledger::history::{History, Version};
use crate::target::SyncTarget;

const REASON: &str =
    "the sandbox was restored to before its last sync; `tow sync --sandbox` merges it";

/// Leaves only the new files of such a copy as changes. Its edits are listed as skipped. A file that is
/// merely outdated or missing does not count as a change.
pub(super) fn without_outdated(
    mut changes: Changes,
    target: &SyncTarget,
    incarnation: &[u8],
) -> Changes {
    if !restoration::is_restored(incarnation) {
        return changes;
    }

    // A copy without a sync state has the base that it was made with.
    let is_older = ledger::read_tree(&target.state).is_some_and(|(known, index)| {
        Descent::of(incarnation, &known, index.as_ref()) == Descent::Older
    });
    if !is_older {
        return changes;
    }

    let synced = History::new(&target.shared_state()).read();
    changes.files.retain(|change| {
        let Some(new) = &change.new else { return false };
        let version = match (new.mode, &new.bytes) {
            (Mode::Symlink, Some(link)) => Version::of_symlink(&change.path, link),
            _ => Version::of_file(&change.path, new.id),
        };

        let is_work = !synced.contains(&version);
        if is_work && change.old.is_some() {
            let path = change.path.clone();
            let reason = REASON.to_owned();
            changes.skipped.push(Skipped { path, reason, is_work });
        }
        is_work && change.old.is_none()
    });
    changes
}
