//! Verifies entries against a checkpoint, and ranges against each other.

use towline_proto::v1::{AuditCheckpoint, AuditEntry};

use crate::chain::entry_hash;
use crate::checkpoint::is_signed_by;

/// Evidence that entries are not those that the cluster recorded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Flaw {
    /// The checkpoint was not signed with the trusted key.
    #[error("the checkpoint's signature is wrong: it was changed, or is of another cluster")]
    Signature,
    /// The entries from the first to the second sequence number are absent.
    #[error("{} missing", entries(*.0, *.1))]
    Missing(u64, u64),
    /// An entry is repeated, or lies outside the checkpoint's range.
    #[error("entry {0} does not belong here: it was added or moved")]
    Unexpected(u64),
    /// An entry does not have the hash that it states.
    #[error("entry {0} was changed")]
    Changed(u64),
    /// The chain is consistent, but does not end in the signed hash.
    #[error("the entries are not those that the checkpoint signs: the chain was rewritten")]
    Rewritten,
    /// Two signed histories disagree.
    #[error("two histories differ at or before entry {0}: the log was rewritten or restored")]
    Forked(u64),
}

fn entries(first: u64, last: u64) -> String {
    if first == last {
        format!("entry {first} is")
    } else {
        format!("entries {first} to {last} are")
    }
}

/// A verification in progress.
#[derive(Debug)]
pub struct Verifier {
    checkpoint: AuditCheckpoint,
    /// The hash before the range, then that of each entry so far.
    hashes: Vec<Vec<u8>>,
}

/// A complete and unchanged range of entries.
#[derive(Debug)]
pub struct Verified(Verifier);

impl Verifier {
    /// Checks the checkpoint's signature. The key must not come from the same source.
    pub fn new(checkpoint: AuditCheckpoint, public_key: &[u8]) -> Result<Self, Flaw> {
        if !is_signed_by(&checkpoint, public_key) || checkpoint.first_sequence == 0 {
            return Err(Flaw::Signature);
        }
        Ok(Self { hashes: vec![checkpoint.previous_hash.clone()], checkpoint })
    }

    /// Returns the sequence number of the last entry so far.
    pub fn position(&self) -> u64 {
        (self.checkpoint.first_sequence - 1).saturating_add(self.hashes.len() as u64 - 1)
    }

    /// Checks the next entry.
    pub fn push(&mut self, entry: &AuditEntry) -> Result<(), Flaw> {
        let position = self.position();
        if entry.sequence <= position || entry.sequence > self.checkpoint.last_sequence {
            return Err(Flaw::Unexpected(entry.sequence));
        }
        if entry.sequence > position + 1 {
            return Err(Flaw::Missing(position + 1, entry.sequence - 1));
        }

        if entry_hash(self.last_hash(), entry) != entry.hash {
            return Err(Flaw::Changed(entry.sequence));
        }
        self.hashes.push(entry.hash.clone());
        Ok(())
    }

    /// Checks that the entries end where the checkpoint says.
    pub fn finish(self) -> Result<Verified, Flaw> {
        if self.position() < self.checkpoint.last_sequence {
            return Err(Flaw::Missing(self.position() + 1, self.checkpoint.last_sequence));
        }
        if self.last_hash() != self.checkpoint.last_hash {
            return Err(Flaw::Rewritten);
        }
        Ok(Verified(self))
    }

    fn last_hash(&self) -> &[u8] {
        self.hashes.last().map_or(&[], Vec::as_slice)
    }
}

impl Verified {
    /// Returns the checkpoint, which states the range.
    pub fn checkpoint(&self) -> &AuditCheckpoint {
        &self.0.checkpoint
    }

    /// Checks that a range which starts no earlier continues this one, or overlaps and agrees with it.
    pub fn check_continued_by(&self, later: &Self) -> Result<(), Flaw> {
        let last = self.checkpoint().last_sequence;
        let next = later.checkpoint().first_sequence;
        if next - 1 > last {
            return Err(Flaw::Missing(last + 1, next - 1));
        }

        // Each hash covers all earlier entries, so it is enough to compare the last one that both have.
        let shared = last.min(later.checkpoint().last_sequence);
        if self.hash_at(shared) != later.hash_at(shared) {
            return Err(Flaw::Forked(shared));
        }
        Ok(())
    }

    fn hash_at(&self, sequence: u64) -> Option<&Vec<u8>> {
        let offset = sequence.checked_sub(self.checkpoint().first_sequence - 1)?;
        self.0.hashes.get(usize::try_from(offset).ok()?)
    }
}
