//! Makes the ignored files of a directory follow its rename on the other side.
//!
//! They move before the directory's synced files do. Until then, the next round would recognise the
//! rename again, so an interruption needs no record.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use towline_filesync::reconcile::below;
use towline_filesync::tree::{Exclusion, Scan, Stage};
use towline_filesync::wire::FilesKind;
use towline_filesync::{TreePath, guard};
use towline_proto::v1;

use crate::engine::Engine;
use crate::error::SyncError;
use crate::plan::moves::Rename;
use crate::transfer::link::Sender;

/// Renames in one frame. Each has two paths of up to 4 KiB.
const RENAMES_PER_FRAME: usize = 64;

impl Engine {
    /// Tells the guest which directories were renamed on this machine.
    pub(super) fn send_renames(&self, renames: &[Rename], out: &Sender) -> Result<(), SyncError> {
        if !self.remote.features.keeps_ignored {
            return Ok(());
        }

        let mut encoded = Vec::new();
        for Rename { from, to, is_uncertain } in renames {
            if !is_uncertain || self.was_renamed(to) {
                encoded.push(v1::FilesRename { from: from.to_wire(), to: to.to_wire() });
            }
        }
        for renames in encoded.chunks(RENAMES_PER_FRAME) {
            out.send(FilesKind::Renames, &v1::FilesRenames { renames: renames.to_vec() })?;
        }
        Ok(())
    }

    /// Returns whether a local directory was renamed, rather than created. A rename sets only its change
    /// time, whereas creating it or adding to it sets the modification time too.
    fn was_renamed(&self, directory: &TreePath) -> bool {
        let Ok(metadata) = fs::symlink_metadata(self.folder.path.join(directory.as_path())) else {
            return false;
        };
        (metadata.ctime(), metadata.ctime_nsec()) > (metadata.mtime(), metadata.mtime_nsec())
    }

    /// Moves the local ignored files of the directories that the sandbox has renamed. A file that
    /// cannot be moved stays where it is, which loses nothing.
    pub(super) fn follow_renames(
        &mut self,
        renames: &[Rename],
        local: &Scan,
    ) -> Result<(), SyncError> {
        let mut moves = Vec::new();
        for rename in renames.iter().filter(|rename| !rename.is_uncertain) {
            for path in below(&local.left, &rename.from) {
                let is_ignored = matches!(local.left[path], Exclusion::Ignored | Exclusion::Secret);
                if let Some(destination) = path.renamed(&rename.from, &rename.to)
                    && is_ignored
                    && may_move(path, &destination, local)
                {
                    moves.push((path, destination));
                }
            }
        }
        if moves.is_empty() {
            return Ok(());
        }

        // A rule may ignore a file only at its old path, so that the moved file would be uploaded. The
        // sandbox must not obtain an ignored file by renaming its directory. The move is therefore
        // recorded like a change of the ignore rules by the sandbox, which keeps the destinations local.
        let rule_files = Vec::from_iter(TreePath::from_bytes(b".gitignore"));
        let destinations = moves.iter().map(|(_, destination)| destination.clone());
        drop(self.ledger.withheld.before_change(&rule_files, destinations)?);
        self.ledger.withheld.refresh_rules(&self.folder.root)?;

        let Ok(mut stage) = Stage::open(&self.folder.root, None, false) else { return Ok(()) };
        for (path, destination) in moves {
            if let Err(error) = stage.relocate(path, &destination) {
                tracing::info!(%path, %destination, %error, "an ignored path stays in place");
            }
            self.ledger.after_local_change()?;
        }
        Ok(())
    }
}

/// Returns whether a sandbox may cause a local path to move. It may not move anything out of the
/// policy's protection, or to a place where a tool would run it.
fn may_move(from: &TreePath, to: &TreePath, local: &Scan) -> bool {
    // A file rule may protect a path deep inside an ignored directory, where no scan has looked.
    if !local.ways.restrictions().is_empty() {
        return false;
    }

    let is_in_repository = [from, to].into_iter().any(|path| guard::git_directory(path).is_some());
    let becomes_guarded =
        guard::guarded(to, |_| false).is_some() && guard::guarded(from, |_| false).is_none();
    !is_in_repository && !becomes_guarded
}
