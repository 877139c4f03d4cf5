//! Explains the sync status of a path after a barrier.

use std::collections::BTreeMap;

use towline_filesync::classes::is_never_synced;
use towline_filesync::decide::Side;
use towline_filesync::tree::LISTED_MAX;
use towline_filesync::wire::FilesKind;
use towline_filesync::{TreePath, guard};

use crate::engine::Engine;
use crate::error::SyncError;
use crate::ledger::Gap;
use crate::paths::ancestors;
use crate::report::Report;
use crate::report::reasons::{Reason, Wait};
use crate::transfer::link::{Receiver, Sender};
use crate::transfer::lookup::find;

impl Engine {
    /// Returns the unsettled paths that are open for writing, and on which side.
    pub(crate) fn waits(
        &self,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<BTreeMap<TreePath, Wait>, SyncError> {
        let mut waits = self.databases.open.clone();
        let others = self.pending.raced.iter().filter(|path| !waits.contains_key(*path));
        let (local, mut remote): (Vec<TreePath>, Vec<TreePath>) = others
            .take(LISTED_MAX)
            .cloned()
            .partition(|path| self.folder.root.is_open_for_writing(path));
        waits.extend(local.into_iter().map(|path| (path, Wait::Open(Side::Laptop))));

        remote.retain(|path| self.ledger.guest().contains_key(path));
        let open = self.open_remotely(&remote, out, incoming)?;
        waits.extend(open.into_iter().map(|path| (path, Wait::Open(Side::Guest))));
        Ok(waits)
    }

    /// Returns the output of `tow sync why`, given the preceding barrier's report.
    pub(crate) fn why(
        &mut self,
        path: &TreePath,
        report: &Report,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<String, SyncError> {
        // The first explanation that applies is the answer, so the most specific ones come first.
        if let Some(why) = self.why_restricted(path) {
            return Ok(why.to_owned());
        }
        if let Some(reason) = self.reason(path, report) {
            return Ok(format!("{}: {}", reason.label(), reason.text(path)));
        }

        let exclusion = self.folder.listing.exclusion_reason(&self.folder.root, path);
        if let Some(why) = exclusion.map_err(SyncError::local("read the folder's ignore rules"))? {
            return Ok(format!("stays here: {why}"));
        }
        if self.owners.is_left_to_sandbox(path) {
            let why = "owned by the sandbox, which has changed this dependency directory: it is \
                       replaced when the local one changes";
            return Ok(why.to_owned());
        }
        if let Some(why) = self.pending.one_way.why(path, self.only_direction(path)) {
            return Ok(why.to_owned());
        }

        let local = self.folder.listing.scan().entries.get(path);
        let remote = self.ledger.guest().get(path);
        if remote.is_some() && guard::goes_up_only(path) {
            return Ok("merged: staged changes sync, but each side has its own file".to_owned());
        }
        if local.is_some() && remote.is_some() && self.ledger.bases().contains_key(path) {
            return Ok("synced: both sides have the same".to_owned());
        }

        for above in ancestors(path) {
            if let Some(reason) = self.reason(&above, report) {
                return Ok(format!("{}: {above}: {}", reason.label(), reason.text(&above)));
            }
        }

        // The sandbox may have the path without listing it, which only a lookup shows.
        let is_unlisted_remote = remote.is_none()
            && !find(FilesKind::Lookup, std::slice::from_ref(path), out, incoming)?.is_empty();
        Ok(match (local, remote) {
            _ if is_unlisted_remote && is_never_synced(path) => {
                "stays in the sandbox: it is a lock or a temporary file"
            }
            _ if is_unlisted_remote => "stays in the sandbox: it is ignored there",
            (Some(_), Some(_)) => "not yet the same on both sides",
            (Some(local), None) if local.only_ignored => "stays here: it holds only ignored files",
            (Some(_), None) => "here only",
            (None, Some(_)) if self.ledger.gap(path) == Some(Gap::KeptForIgnored) => {
                "removed here, and kept in the sandbox for its ignored files"
            }
            (None, Some(_)) => "in the sandbox only",
            (None, None) => "on neither side",
        }
        .to_owned())
    }

    /// Returns the reason that a path did not sync. A report lists a held path only when it
    /// changed, so the engine's list is checked first.
    fn reason<'a>(&self, path: &TreePath, report: &'a Report) -> Option<Reason<'a>> {
        if let Some(held) = self.guards.held_as(path) {
            return Some(Reason::Held(held));
        }
        report.reasons().find(|(other, _)| *other == path).map(|(_, reason)| reason)
    }
}
