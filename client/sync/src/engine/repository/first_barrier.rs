//! Lets a new sandbox's first command travel together with the last ops of its first barrier.
//!
//! Those ops give an uploaded index the status of the sandbox's files. They change no content, so the
//! barrier is answered without their result. The guest delays commands until it has applied them.

use std::collections::BTreeMap;

use towline_filesync::wire::FilesKind;

use super::Claim;
use crate::engine::Engine;
use crate::error::SyncError;
use crate::transfer::link::{Receiver, Sender};

impl Claim {
    /// Returns whether its push changes nothing but the file status that indexes cache.
    pub(super) fn only_refreshes_indexes(&self) -> bool {
        let Some(Ok(sides)) = &self.sides else { return false };
        !sides.is_stale
            && sides.held_flags.is_empty()
            && sides.ancestor.snapshot.edits_to(&sides.laptop).is_empty()
            && !self.repository.checkouts.iter().any(|checkout| sides.has_laptop_staged(checkout))
    }
}

impl Engine {
    /// If the guest is delaying commands, sends the remaining push and releases them.
    pub(crate) fn release_commands(
        &mut self,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        if !std::mem::take(&mut self.initial.delays_commands) {
            return Ok(());
        }

        let claims = Vec::from_iter(self.repositories.late_push.take());
        // The upload of these indexes has been counted already, so the push writes to a scratch report.
        let report = std::mem::take(&mut self.report);
        self.initial.releases_after_edits = true;
        let push_result = self.push_repositories(claims, &BTreeMap::new(), out, incoming);
        self.report = report;

        // The push has released the commands itself, unless it had no edits to send.
        if std::mem::take(&mut self.initial.releases_after_edits) {
            out.send(FilesKind::ReleaseCommands, &())?;
        }
        push_result
    }
}
