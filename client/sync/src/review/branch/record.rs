//! What this machine remembers about a sandbox's branch, and its file format.

use std::path::Path;
use std::{fs, io};

use prost::Message as _;
use towline_sdk::config::write_private;

use crate::review::{ReviewError, failed};

/// The first bytes of the file. They include the format's version.
const MAGIC: &[u8] = b"towline-branch-1\n";

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Record {
    /// The branch's name, without `refs/heads/`.
    #[prost(string, tag = "1")]
    pub(super) name: String,
    /// The latest commit that the sandbox got from this machine.
    #[prost(string, tag = "2")]
    pub(super) given: String,
    /// The latest tip that the branch had on both sides.
    #[prost(message, required, tag = "3")]
    pub(super) agreed: Tip,
    /// A later tip of the sandbox, whose objects are in the repository, but not on the branch yet.
    #[prost(message, optional, tag = "4")]
    pub(super) pending: Option<Tip>,
    /// The sandbox's reflog had the agreed tip when the pending one was read.
    #[prost(bool, tag = "5")]
    pub(super) remembers_agreed: bool,
    /// The tips of the branches and the stash that were uploaded. They are not the sandbox's work.
    #[prost(string, repeated, tag = "6")]
    pub(super) uploaded_tips: Vec<String>,
    /// The latest attempt to fetch the sandbox's commits has failed.
    #[prost(bool, tag = "7")]
    pub(super) has_failed: bool,
}

/// A state of the sandbox's branch.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Tip {
    #[prost(string, tag = "1")]
    pub(super) commit: String,
    /// Its place in the sandbox's reflog, counted from the oldest entry. A disk that has gone back to
    /// an earlier time lacks this entry, which tells a restore from a `git reset`.
    #[prost(uint64, tag = "2")]
    pub(super) position: u64,
}

impl Tip {
    /// Finds a commit's latest entry in a reflog, whose oldest entry comes first.
    pub(super) fn in_reflog(commit: String, reflog: &[String]) -> Self {
        let position = reflog.iter().rposition(|entry| *entry == commit).unwrap_or(reflog.len());
        Self { commit, position: position as u64 }
    }

    pub(super) fn is_in(&self, reflog: &[String]) -> bool {
        usize::try_from(self.position).is_ok_and(|at| reflog.get(at) == Some(&self.commit))
    }
}

impl Record {
    /// Reads a record; `None` if there is no such file.
    pub(super) fn load(path: &Path) -> Result<Option<Self>, ReviewError> {
        let bytes = match fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(failed("read", path))?,
        };
        let record = bytes.strip_prefix(MAGIC).and_then(|body| Self::decode(body).ok());
        record.map(Some).ok_or_else(|| ReviewError::Damaged(path.to_owned()))
    }

    pub(super) fn store(&self, path: &Path) -> Result<(), ReviewError> {
        write_private(path, &[MAGIC, &self.encode_to_vec()].concat()).map_err(failed("write", path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_is_read() {
        let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/branch-1");
        let expected = Record {
            name: "fix/parser".to_owned(),
            given: "a".repeat(40),
            agreed: Tip { commit: "b".repeat(40), position: 1 },
            pending: Some(Tip { commit: "c".repeat(40), position: 2 }),
            remembers_agreed: true,
            uploaded_tips: vec!["d".repeat(40)],
            has_failed: true,
        };
        assert_eq!(Record::load(&golden).unwrap(), Some(expected));
    }
}
