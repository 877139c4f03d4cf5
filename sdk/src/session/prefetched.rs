//! The answers that came with a new sandbox, when this session carried the call that created it.
//! Each is used at most once.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prost::Message as _;
use towline_filesync::restrictions::Restrictions;
use towline_proto::ids::SandboxId;
use towline_proto::v1;

use super::Session;

/// The number of sandboxes whose answers are kept.
const SANDBOXES_MAX: usize = 64;
/// The age at which an answer is no longer used.
const AGE_MAX: Duration = Duration::from_secs(5);

/// The answers with their times of arrival, the newest first.
#[derive(Debug, Default)]
pub(super) struct Prefetched(Mutex<VecDeque<(Instant, v1::Prefetch)>>);

impl Prefetched {
    pub(super) fn add(&self, message: &[u8]) {
        let Ok(prefetch) = v1::Prefetch::decode(message) else { return };
        let mut all = self.0.lock();
        all.push_front((Instant::now(), prefetch));
        all.truncate(SANDBOXES_MAX);
    }

    fn take<T>(
        &self,
        id: SandboxId,
        part: impl FnOnce(Instant, &mut v1::Prefetch) -> Option<T>,
    ) -> Option<T> {
        let mut all = self.0.lock();
        all.retain(|(arrived, _)| arrived.elapsed() < AGE_MAX);
        let (arrived, prefetch) = all.iter_mut().find(|(_, prefetch)| {
            prefetch.sandbox.as_ref().is_some_and(|sandbox| sandbox.id == id.as_bytes())
        })?;
        part(*arrived, prefetch)
    }
}

impl Session {
    /// Takes a new sandbox's ticket, if that opens every kind of stream.
    pub(crate) fn take_prefetched_ticket(&self, id: SandboxId) -> Option<v1::IssueTicketResponse> {
        self.prefetched.take(id, |_, prefetch| prefetch.ticket.take_if(|ticket| !ticket.restricted))
    }

    /// Takes a new sandbox's record and file rules, with the time at which they arrived.
    #[doc(hidden)] // internal
    pub fn take_prefetched_rules(
        &self,
        id: SandboxId,
    ) -> Option<(v1::Sandbox, Restrictions, Instant)> {
        self.prefetched.take(id, |arrived, prefetch| {
            let access = crate::admin::access_of(
                prefetch.policy.take()?.try_into().ok()?,
                prefetch.cluster_ceiling.take().map(TryInto::try_into).transpose().ok()?,
                prefetch.project_ceiling.take().map(TryInto::try_into).transpose().ok()?,
            );
            Some((prefetch.sandbox.clone()?, crate::files::rules_of(&access).ok()?, arrived))
        })
    }
}
