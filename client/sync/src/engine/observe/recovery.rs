//! Finds out which bases are true after a crash of either side, or after a broken stream.
//!
//! Only a file's content counts as proof. Where there is none, the path keeps or gets a gap, so at
//! worst a deleted file comes back or an edit becomes a conflict.

use towline_filesync::tree::{Scan, content_of};
use towline_filesync::{Entry, Kind, TreePath};

use crate::engine::Engine;
use crate::error::SyncError;
use crate::ledger::{Base, Gap};
use crate::transfer::link::{Receiver, Sender};
use crate::transfer::lookup::{Detail, lookup};

impl Engine {
    /// Resolves the ledger's doubts, if it has any. Needs a current listing of the sandbox.
    ///
    /// This precedes the local scan, in which a file that looks like a secret syncs only if it has a
    /// base.
    pub(in crate::engine) fn recover(
        &mut self,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        for path in self.ledger.take_forgotten() {
            self.note_gap(&path, Gap::Unknown);
        }

        // Each step can set a path's base. They run from the oldest candidates to the newest, so that
        // the newest version that can be proven is the one that remains.
        self.find_arrived_downloads();
        self.verify_provisional_bases(out, incoming)?;
        self.find_arrived_uploads(out, incoming)
    }

    /// Records the downloads of an interrupted round that did reach the folder.
    fn find_arrived_downloads(&mut self) {
        for (path, version) in self.ledger.take_doubtful_downloads() {
            let Ok(Some(mut local)) = self.folder.root.stat(&path) else { continue };
            if local.kind == Kind::File {
                local.learn(content_of(&self.folder.root, &path).ok().flatten());
            }

            if self.has_arrived(&path, &local, &version) {
                // With the sandbox's mode in the base, a different local one counts as a change.
                let laptop = Entry { mode: version.mode, ..local };
                self.schedule_flush(&path);
                self.ledger.confirm_download(&path, laptop, version.with_content(None));
            }
        }
    }

    /// Restores those bases that the sandbox's files confirm after its restart.
    ///
    /// Any file synced since the last flush may be intact, rolled back or torn. Nothing old or torn
    /// must look like an edit in the sandbox.
    fn verify_provisional_bases(
        &mut self,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        let mut paths = Vec::new();
        for (path, candidates) in self.ledger.unverified() {
            let Some(remote) = self.ledger.guest().get(path) else { continue };
            if candidates.iter().any(|base| remote.survived_as(&base.guest())) {
                paths.push(path.clone());
            }
        }
        if !paths.is_empty() {
            (self.progress)("checking the sandbox's files after its restart".to_owned());
        }

        lookup(&paths, Detail::Contents, out, incoming, |path, remote, incoming| {
            let Some(remote) = remote else { return };
            let mut candidates = self.ledger.unverified().get(&path).into_iter().flatten();
            if let Some(base) = candidates.find(|base| is_intact(&remote, base)).cloned() {
                self.answered(&path, Some(&remote), incoming);
                self.record_agreement(&path, base.laptop(), remote);
            }
        })?;

        self.ledger.end_verification();
        Ok(())
    }

    /// Records the uploads of an interrupted round that did reach the sandbox.
    fn find_arrived_uploads(
        &mut self,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        let uploads = self.ledger.doubtful_uploads();
        let mut paths = Vec::new();
        for (path, version) in &uploads {
            let remote = self.ledger.guest().get(path);
            if remote.is_some_and(|remote| remote.stamp.size == version.stamp.size) {
                paths.push(path.clone());
            }
        }

        lookup(&paths, Detail::Contents, out, incoming, |path, remote, incoming| {
            let (Some(remote), Some(version)) = (remote, uploads.get(&path)) else { return };
            if self.has_arrived(&path, &remote, version) {
                self.answered(&path, Some(&remote), incoming);
                self.record_agreement(&path, version.clone(), remote);
            }
        })
    }

    /// Returns whether the entry at a version's destination proves that the version was put there.
    fn has_arrived(&self, path: &TreePath, destination: &Entry, version: &Entry) -> bool {
        // If the version has the base's content, the destination had that content before the transfer.
        // The content then proves nothing, and the mode must match too.
        let base = self.ledger.bases().get(path);
        let is_content_new = !base.is_some_and(|base| has_same_content(&base.laptop(), version));

        has_same_content(destination, version)
            && (is_content_new || destination.mode == version.mode)
    }

    /// Drops the bases that an interrupted round may have superseded.
    ///
    /// Suppose that round uploaded an edit, and the user has since undone it. By its old base the local
    /// file would look unchanged, and the sandbox's copy would overwrite it. A base is therefore kept
    /// only if one side has visibly not been touched.
    pub(super) fn drop_stale_bases(&mut self, local: &Scan) {
        for (path, replaced) in self.ledger.take_intents() {
            let Some(base) = self.ledger.bases().get(&path) else { continue };
            let laptop = local.entries.get(&path);
            let guest = self.ledger.guest().get(&path);

            let is_untouched = is_version(laptop, &base.laptop())
                || is_version(guest, &base.guest())
                || replaced.is_some_and(|old| is_version(laptop, &old) || is_version(guest, &old));
            if !is_untouched {
                self.ledger.drop_base(&path, Gap::Unknown, laptop.cloned());
            }
        }
    }

    fn note_gap(&mut self, path: &TreePath, gap: Gap) {
        let local = self.folder.root.stat(path).ok().flatten();
        self.ledger.note_gap(path, gap, local);
    }
}

/// Returns whether a side still has the stamp of an earlier entry. A write within the same clock tick
/// can keep the stamp, but the plan compares the content of such a file anyway.
fn is_version(now: Option<&Entry>, earlier: &Entry) -> bool {
    now.is_some_and(|now| now.is_version(&Entry { racy: false, ..earlier.clone() }))
}

/// Compares the content too: after a crash, a file can have the right size and time and still lack
/// its data.
fn is_intact(remote: &Entry, base: &Base) -> bool {
    remote.survived_as(&base.guest()) && has_same_content(remote, &base.laptop())
}

fn has_same_content(a: &Entry, b: &Entry) -> bool {
    let has_same_bytes = a.content().is_some() && a.content() == b.content();
    a.kind == b.kind && a.target() == b.target() && (a.kind != Kind::File || has_same_bytes)
}
