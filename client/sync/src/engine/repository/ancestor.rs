//! The common ancestor of a repository, and its encoding for the ledger.

use std::collections::BTreeMap;
use std::io;

use towline_filesync::{ContentId, Entry, TreePath};
use towline_proto::v1;

use super::snapshot::{File, Snapshot};
use crate::engine::Engine;
use crate::ledger::ancestors::VERSION;

/// The sandbox's side of a repository, as the laptop last merged or wrote it.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct Ancestor {
    /// Its entries are the sandbox's.
    pub(super) snapshot: Snapshot,
    /// By the prefix of each checkout: the content that the laptop's index staged at that time.
    /// `None` if the index must be uploaded.
    pub(super) staged: BTreeMap<Vec<u8>, Option<ContentId>>,
}

impl Engine {
    /// Loads the ancestor of the repository with this git directory; empty if there is none.
    pub(super) fn load_ancestor(&mut self, directory: &TreePath) -> Ancestor {
        let index_id = self.index_id();
        self.ledger.ancestors.load(directory, &index_id).and_then(from_wire).unwrap_or_default()
    }

    pub(super) fn store_ancestor(
        &mut self,
        directory: &TreePath,
        ancestor: &Ancestor,
    ) -> io::Result<()> {
        let index_id = self.index_id();
        self.ledger.ancestors.save(directory, to_wire(ancestor), &index_id)
    }

    /// Returns the id of the guest's index, which changes when the guest restarts.
    fn index_id(&self) -> Vec<u8> {
        self.ledger.index().map(|index| index.id.clone()).unwrap_or_default()
    }
}

fn to_wire(ancestor: &Ancestor) -> v1::SyncRepository {
    let files = ancestor.snapshot.0.iter().map(|(path, file)| v1::SyncRepositoryFile {
        entry: Some(file.entry.to_wire(path)),
        content: file.bytes.to_vec(),
    });
    let checkouts = ancestor.staged.iter().map(|(prefix, staged)| v1::SyncCheckout {
        prefix: prefix.clone(),
        staged: staged.map(ContentId::to_wire).unwrap_or_default(),
    });
    v1::SyncRepository {
        version: VERSION,
        files: files.collect(),
        checkouts: checkouts.collect(),
        ..v1::SyncRepository::default()
    }
}

fn from_wire(record: v1::SyncRepository) -> Option<Ancestor> {
    let mut ancestor = Ancestor::default();
    for file in record.files {
        let (path, entry) = Entry::from_wire(file.entry?).ok()?;
        ancestor.snapshot.0.insert(path, File { entry: entry?, bytes: file.content.into() });
    }
    for checkout in record.checkouts {
        ancestor.staged.insert(checkout.prefix, ContentId::from_wire(&checkout.staged));
    }
    Some(ancestor)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ledger::ancestors::{Ancestors, decode_record, encode_record};

    fn path(text: &str) -> TreePath {
        TreePath::from_bytes(text.as_bytes()).unwrap()
    }

    fn on_branch(branch: &str) -> Ancestor {
        let mut ancestor = Ancestor::default();
        ancestor
            .snapshot
            .set(&path("HEAD"), Some(File::new(format!("ref: refs/heads/{branch}\n"))));
        ancestor.snapshot.set(&path("refs/heads/main"), Some(File::new("1".repeat(40))));
        ancestor.staged.insert(Vec::new(), Some(ContentId::of(b"staged")));
        ancestor.staged.insert(b"worktrees/fix/".to_vec(), None);
        ancestor
    }

    #[test]
    fn version_1_is_read_and_written_unchanged() {
        let golden = include_bytes!("../../../tests/golden/repository-1");
        assert_eq!(decode_record(golden).and_then(from_wire), Some(on_branch("main")));
        assert_eq!(encode_record(&to_wire(&on_branch("main"))), golden);
    }

    #[test]
    fn an_unflushed_version_survives_the_daemon_but_not_the_guest() {
        let state = tempfile::tempdir().unwrap();
        let repository = path(".git");
        let mut ancestors = Ancestors::new(state.path());
        ancestors.save(&repository, to_wire(&on_branch("old")), b"boot 1").unwrap();
        ancestors.flush().unwrap();
        ancestors.save(&repository, to_wire(&on_branch("new")), b"boot 1").unwrap();
        let mut next = Ancestors::new(state.path());
        assert_eq!(next.load(&repository, b"boot 1").and_then(from_wire), Some(on_branch("new")));
        assert_eq!(next.load(&repository, b"boot 2").and_then(from_wire), Some(on_branch("old")));
        assert!(next.is_flushed(&repository));
    }
}
