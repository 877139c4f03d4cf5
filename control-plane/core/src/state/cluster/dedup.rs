//! Stored responses to requests with an idempotency key, so that a retry has no further effect.
//!
//! Only successes are stored: a refusal changed nothing and is evaluated again. Entries expire by
//! replicated time.

use std::collections::BTreeSet;
use std::sync::Arc;

use towline_proto::ids::TokenId;
use towline_proto::v1::resource::Status;
use towline_proto::v1::{self, DedupRecord, Idempotency, Outcome, outcome};

use crate::planted::{Planted, is_planted};
use crate::refusal::{Refusal, RefusalKind};
use crate::state::ApplyResult;
use crate::state::table::Table;

/// Lifetime of a stored response. Clients stop retrying much earlier.
pub const DEDUP_LIFE_MS: u64 = 3600 * 1000;
/// Maximum number of stored responses. Beyond it, those closest to expiry are evicted.
pub const DEDUP_MAX: usize = 200_000;

/// A caller's name and idempotency key.
pub(crate) type Key = Arc<(String, Vec<u8>)>;

/// Stored responses, indexed by caller and key.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Dedup {
    pub(crate) by_key: Table<Key, DedupRecord>,
    by_expiry: BTreeSet<(u64, Key)>,
}

impl Dedup {
    /// Returns the stored response for `key`, or a refusal if the key belongs to a different
    /// request.
    pub fn stored_response(&self, key: &Idempotency) -> Option<Result<ApplyResult, Refusal>> {
        if is_planted(Planted::DedupSkipped) {
            return None;
        }
        let record = self.by_key.get(&Arc::new((key.caller.clone(), key.key.clone())))?;
        if record.fingerprint != key.fingerprint {
            return Some(Err(Refusal::new(
                RefusalKind::Invalid,
                "this idempotency key was used for another request: use a fresh key for each",
            )));
        }
        Some(Ok(from_outcome(record.outcome.as_ref())))
    }

    /// Iterates over the records in order of caller and key.
    pub fn iter(&self) -> impl Iterator<Item = &DedupRecord> {
        self.by_key.values()
    }

    /// Returns the earliest expiry time.
    pub fn next_expiry_ms(&self) -> Option<u64> {
        self.by_expiry.first().map(|(at, _)| *at)
    }

    pub(in crate::state) fn remember(
        &mut self,
        key: &Idempotency,
        done: &ApplyResult,
        now_ms: u64,
    ) {
        let Some(outcome) = to_outcome(done) else { return };
        self.insert(DedupRecord {
            caller: key.caller.clone(),
            key: key.key.clone(),
            fingerprint: key.fingerprint,
            expires_ms: now_ms.saturating_add(DEDUP_LIFE_MS),
            outcome: Some(outcome),
        });
        while self.by_key.len() > DEDUP_MAX {
            let Some((_, first)) = self.by_expiry.pop_first() else { break };
            self.by_key.remove(&first);
        }
    }

    pub(crate) fn insert(&mut self, record: DedupRecord) {
        let key = Arc::new((record.caller.clone(), record.key.clone()));
        self.by_expiry.insert((record.expires_ms, Arc::clone(&key)));
        self.by_key.insert(key, record);
    }

    /// Drops the responses to one caller.
    pub(in crate::state) fn forget(&mut self, caller: &str) {
        let first: Key = Arc::new((caller.to_owned(), Vec::new()));
        let theirs = self.by_key.range(first..).take_while(|(key, _)| key.0 == caller);
        let theirs: Vec<_> =
            theirs.map(|(key, record)| (record.expires_ms, Arc::clone(key))).collect();
        for entry in theirs {
            self.by_key.remove(&entry.1);
            self.by_expiry.remove(&entry);
        }
    }

    pub(in crate::state) fn expire(&mut self, now_ms: u64) {
        while let Some((at, _)) = self.by_expiry.first() {
            if *at > now_ms {
                break;
            }
            if let Some((_, key)) = self.by_expiry.pop_first() {
                self.by_key.remove(&key);
            }
        }
    }
}

/// Restores the document that the stored response to a policy or a ceiling omits.
pub(in crate::state) fn with_document(mut done: ApplyResult, command: &v1::Command) -> ApplyResult {
    if let (ApplyResult::Resource(resource), Some(v1::command::What::ChangeResource(change))) =
        (&mut done, &command.what)
        && matches!(resource.status, Some(Status::Policy(_)))
    {
        resource.spec.clone_from(&change.spec);
    }
    done
}

fn to_outcome(done: &ApplyResult) -> Option<Outcome> {
    let what = match done {
        ApplyResult::Sandbox(sandbox) => outcome::What::Sandbox((**sandbox).clone()),
        ApplyResult::Image(image) => outcome::What::Image(image.clone()),
        ApplyResult::Token(id) => outcome::What::TokenId(id.to_vec()),
        ApplyResult::Several(sandboxes) => {
            outcome::What::Forked(v1::ForkSandboxResponse { sandboxes: sandboxes.clone() })
        }
        ApplyResult::Member(member) => outcome::What::Member(member.clone()),
        ApplyResult::Project(project) => outcome::What::Project(project.clone()),
        ApplyResult::Judged(node) => outcome::What::Node((**node).clone()),
        ApplyResult::Resource(resource) => {
            let mut resource = (**resource).clone();
            // A document is too large to keep for each request. A retry contains it.
            resource.spec.take_if(|_| matches!(resource.status, Some(Status::Policy(_))));
            outcome::What::Resource(resource)
        }
        ApplyResult::RunSet(set) => outcome::What::RunSet((**set).clone()),
        ApplyResult::Checkpoint(checkpoint) => outcome::What::Checkpoint((**checkpoint).clone()),
        ApplyResult::Disk(disk) => outcome::What::Disk((**disk).clone()),
        ApplyResult::Share(share) => outcome::What::Share(share.clone()),
        ApplyResult::Nothing => outcome::What::Done(true),
        ApplyResult::Admitted { .. } | ApplyResult::Node { .. } => return None,
    };
    Some(Outcome { what: Some(what) })
}

fn from_outcome(outcome: Option<&Outcome>) -> ApplyResult {
    match outcome.and_then(|outcome| outcome.what.clone()) {
        Some(outcome::What::Sandbox(sandbox)) => ApplyResult::Sandbox(Box::new(sandbox)),
        Some(outcome::What::Image(image)) => ApplyResult::Image(image),
        Some(outcome::What::TokenId(id)) => {
            TokenId::try_from(id.as_slice()).map_or(ApplyResult::Nothing, ApplyResult::Token)
        }
        Some(outcome::What::Forked(forked)) => ApplyResult::Several(forked.sandboxes),
        Some(outcome::What::Member(member)) => ApplyResult::Member(member),
        Some(outcome::What::Project(project)) => ApplyResult::Project(project),
        Some(outcome::What::Node(node)) => ApplyResult::Judged(Box::new(node)),
        Some(outcome::What::Resource(resource)) => ApplyResult::Resource(Box::new(resource)),
        Some(outcome::What::RunSet(set)) => ApplyResult::RunSet(Box::new(set)),
        Some(outcome::What::Checkpoint(checkpoint)) => {
            ApplyResult::Checkpoint(Box::new(checkpoint))
        }
        Some(outcome::What::Disk(disk)) => ApplyResult::Disk(Box::new(disk)),
        Some(outcome::What::Share(share)) => ApplyResult::Share(share),
        Some(outcome::What::Done(_)) | None => ApplyResult::Nothing,
    }
}
