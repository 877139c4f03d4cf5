//! Reads the audit log.

use towline_proto::v1::{self, AuditEntry, AuditEvent, ListAuditRequest};

use super::describe::SYSTEM;
use crate::caller::{Caller, Role};
use crate::input::Answer;
use crate::state::State;
use crate::state::cluster::audit::{PROJECT_DELETE, USER_DELETE};

/// Maximum number of entries in a page, and of those that are examined for it.
const PAGE_MAX: usize = 1000;
const SCAN_MAX: usize = 20_000;

/// Returns a page of the entries that the caller may see. The driver signs the checkpoint.
pub(crate) fn list_audit(
    state: &State,
    caller: &Caller,
    request: &ListAuditRequest,
    time_ms: u64,
) -> Answer {
    let log = &state.audit;
    let retained = log.retained();
    let start = request.after_sequence.saturating_add(1).clamp(retained.start, retained.end);
    let end = match request.before_sequence {
        0 => retained.end,
        before => before.min(retained.end),
    };
    let limit = match request.limit as usize {
        0 => PAGE_MAX,
        limit => limit.min(PAGE_MAX),
    };

    // The scan is bounded, so a page can be short or empty although later entries match.
    let reader = Reader::new(state, caller);
    let mut remaining = start..end;
    let mut entries = Vec::new();
    let mut last = 0;
    for _ in 0..SCAN_MAX {
        let next = if request.newest_first { remaining.next_back() } else { remaining.next() };
        let Some(entry) = next.and_then(|sequence| log.get(sequence)) else { break };
        last = entry.sequence;
        if let Some(event) = &entry.event
            && reader.may_see(entry.sequence, event)
            && passes(request, entry, event)
        {
            entries.push(entry.clone());
        }
        if entries.len() == limit {
            break;
        }
    }

    let enabled = log.settings().is_some();
    let checkpoint = (request.checkpoint && enabled).then(|| v1::AuditCheckpoint {
        cluster_id: state.cluster_id.clone(),
        time_ms,
        first_sequence: start,
        last_sequence: retained.end - 1,
        previous_hash: log.hash_at(start - 1).to_vec(),
        last_hash: log.hash_at(retained.end - 1).to_vec(),
        signature: Vec::new(),
    });
    let status = v1::AuditStatus {
        enabled,
        settings: log.settings(),
        first_sequence: retained.start,
        last_sequence: retained.end - 1,
        public_key: Vec::new(),
    };

    Answer::Audit(Box::new(v1::ListAuditResponse {
        entries,
        next_sequence: if remaining.is_empty() { 0 } else { last },
        status: Some(status),
        checkpoint,
    }))
}

/// A caller who reads the log. The name of a deleted user or project can be given to a new one, so
/// only entries after the last such deletion are about the caller or their project.
struct Reader<'a> {
    caller: &'a Caller,
    project: &'a str,
    user_since: u64,
    project_since: u64,
}

impl<'a> Reader<'a> {
    fn new(state: &'a State, caller: &'a Caller) -> Self {
        let project = state.project_of(&caller.name);
        let user_since = state.audit.deleted_at(USER_DELETE, &caller.name);
        let project_since = state.audit.deleted_at(PROJECT_DELETE, project);
        Self { caller, project, user_since, project_since }
    }

    /// Users see what they did, what was done to their objects, and the control plane's events about
    /// their project. They see no refusals, which can name objects that are hidden from them.
    fn may_see(&self, sequence: u64, event: &AuditEvent) -> bool {
        let name = &self.caller.name;
        let is_actor = event.actor == *name && matches!(&*event.role, "user" | "operator");
        let names_user = is_actor || event.on_behalf_of == *name || event.owner == *name;
        let is_project_event =
            event.role == SYSTEM && event.owner.is_empty() && event.project == self.project;
        let is_theirs = (names_user && sequence > self.user_since)
            || (is_project_event && sequence > self.project_since);
        self.caller.role == Role::Operator || (event.refusal.is_empty() && is_theirs)
    }
}

/// Returns whether a filter is empty, or equals one of the values.
fn is_one_of(wanted: &String, values: [&String; 2]) -> bool {
    wanted.is_empty() || values.contains(&wanted)
}

fn passes(filter: &ListAuditRequest, entry: &AuditEntry, event: &AuditEvent) -> bool {
    let rest = event.action.strip_prefix(&filter.action);
    entry.time_ms >= filter.since_ms
        && (!filter.refused_only || !event.refusal.is_empty())
        && (filter.project.is_empty() || filter.project == event.project)
        && is_one_of(&filter.actor, [&event.actor, &event.on_behalf_of])
        && is_one_of(&filter.target, [&event.target, &event.target_id])
        && (filter.action.is_empty() || rest.is_some_and(|it| it.is_empty() || it.starts_with('.')))
}
