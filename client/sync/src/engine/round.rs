//! One round of the engine, in five stages. Each stage has a module of its own.

use towline_filesync::tree::{Listing, Parts};

use super::Engine;
use crate::error::SyncError;
use crate::plan::RoundMode;
use crate::transfer::link::{Receiver, Sender};

impl Engine {
    /// Brings both sides closer to agreement. Paths that change meanwhile are left to the next round.
    pub(super) fn round(
        &mut self,
        mode: RoundMode,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        self.prepare_round(out, incoming)?;

        // The stages need the listing and the engine mutably at the same time, so it is taken out.
        let mut listing = std::mem::take(&mut self.folder.listing);
        let result = self.run_stages(mode, &mut listing, out, incoming);
        self.folder.listing = listing;

        self.confirm(result)
    }

    fn run_stages(
        &mut self,
        mode: RoundMode,
        listing: &mut Listing,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        let observation = self.observe(mode, listing, out, incoming)?;
        let plan = self.plan(observation, listing, out, incoming)?;

        // Record the plan before changing any file. After a crash, the next round can then tell a
        // file that sync removed from one that the user removed.
        let rule_change = self.record(&plan, listing.scan())?;

        self.apply(plan, rule_change, listing, out, incoming)
    }

    /// Processes the events since the last round, and resets the state that belonged to that round.
    fn prepare_round(&mut self, out: &Sender, incoming: &mut Receiver) -> Result<(), SyncError> {
        self.recover(out, incoming)?;
        self.apply_notifications(incoming)?;
        self.refresh_restrictions()?;

        self.pending.raced.clear();
        self.pending.deferred.clear();
        self.pending.own_modes.clear();
        Ok(())
    }

    /// Writes the round's results to the ledger, before anybody is told of them.
    fn confirm(&mut self, result: Result<(), SyncError>) -> Result<(), SyncError> {
        self.remote.pushed.clear();
        self.remote.pushed_bytes = 0;

        // The changes that a failed round has completed are still recorded. If that fails too, the
        // round's own error is the one to report.
        if result.is_err() {
            let _ = self.ledger.abandon_round();
            return result;
        }

        // Partial files are complete or obsolete by now.
        self.downloads.parts = Parts::default();
        let pending = &self.pending;
        self.remote
            .changes
            .retain(|path| pending.raced.contains(path) || pending.deferred.contains(path));

        self.ledger.end_round()
    }
}
