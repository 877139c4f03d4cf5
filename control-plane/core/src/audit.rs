//! Decides which events enter the audit log, and when.
//!
//! Each request is described when it arrives, and its answer decides what is recorded:
//!
//! - A change is recorded by the log entry that makes it.
//! - A ticket for another user's sandbox is committed before it is issued. Other tickets are issued
//!   at once, and recorded alongside.
//! - A refusal is recorded afterwards, within its caller's budget.

mod budget;
mod describe;
pub(crate) mod list;

use std::collections::BTreeMap;

use towline_proto::v1::{self, AuditEvent, AuditSettings, Command, command::What};

use crate::caller::Caller;
use crate::formats::command::internal;
use crate::input::{Answer, Effect, Request, RequestId};
use crate::proposals::Waiter;
use crate::refusal::{Refusal, RefusalKind};
use crate::state::State;
use crate::state::cluster::audit::on_sandbox;
use budget::Budgets;
use describe::{Described, Recorded};

const DAY_S: u64 = 24 * 3600;
const DEFAULT_SETTINGS: AuditSettings =
    AuditSettings { retention_s: 90 * DAY_S, entries_max: 100_000 };
/// The range of the settings. The lower bounds keep an operator from emptying the log at once.
const RETENTION_DAYS: std::ops::RangeInclusive<u64> = 1..=3650;
const ENTRIES: std::ops::RangeInclusive<u64> = 1000..=1_000_000;
/// Maximum bytes of an event's detail, and of each of its other fields.
const DETAIL_MAX: usize = 512;
const FIELD_MAX: usize = 128;
/// Ticks after which the description of a request that was never answered is dropped.
const OPEN_TIMEOUT_TICKS: u64 = 3000;
/// Maximum number of events that wait for the driver to send them to the leader.
const OUTBOX_MAX: usize = 1024;

/// One member's soft state of the audit log.
#[derive(Debug, Default)]
pub(crate) struct Auditor {
    audits_new_cluster: bool,
    /// The unanswered requests, with the tick of their arrival.
    open: BTreeMap<RequestId, (Described, u64)>,
    budgets: Budgets,
    outbox: Vec<AuditEvent>,
}

/// Returns an event that the control plane has caused itself.
pub(crate) fn system_event(action: &str, target: &str) -> AuditEvent {
    let action = action.to_owned();
    let target = target.to_owned();
    AuditEvent { role: describe::SYSTEM.to_owned(), action, target, ..AuditEvent::default() }
}

/// Records events. It borrows just the parts of a member that the audit log may use.
pub(crate) struct Recorder<'a> {
    pub(crate) auditor: &'a mut Auditor,
    pub(crate) state: &'a State,
    /// The commands that this step will propose.
    pub(crate) pending: &'a mut Vec<(Waiter, Command)>,
    pub(crate) ticks: u64,
    pub(crate) leads: bool,
    /// Whether this member has applied an entry of its own term as the leader.
    pub(crate) ready: bool,
}

impl Recorder<'_> {
    /// Queues the start of the log ahead of a new cluster's other commands.
    pub(crate) fn start_audit(&mut self) {
        if self.auditor.audits_new_cluster {
            let start = internal(What::ConfigureAudit(DEFAULT_SETTINGS));
            self.pending.insert(0, (Waiter::Internal, start));
        }
    }

    /// Records an event that no command carries. Does nothing unless the log is enabled.
    pub(crate) fn record(&mut self, event: AuditEvent) {
        if !self.auditor.is_enabled(self.state) {
            return;
        }

        let event = bounded(event);
        // A follower cannot propose, so its driver sends the event to the leader.
        if !self.leads {
            if self.auditor.outbox.len() < OUTBOX_MAX {
                self.auditor.outbox.push(event);
            }
        } else if event.refusal.is_empty() || self.auditor.budgets.spend(&event, self.ticks) {
            self.pending.push((Waiter::Internal, internal(What::Audit(event))));
        }
    }

    /// Records the findings that applying an entry has raised. Every member sees them, and only the
    /// leader records them. It skips those of a log that it replays after a restart.
    pub(crate) fn record_findings(&mut self, events: &[v1::ImageEvent]) {
        if self.ready {
            events.iter().for_each(|it| self.record(describe::supply_chain::of_findings(it)));
        }
    }

    /// Remembers the description of a request until it is answered.
    pub(crate) fn open_audit(&mut self, id: RequestId, caller: &Caller, request: &Request) {
        if !self.auditor.is_enabled(self.state) && !matches!(request, Request::ConfigureAudit(_)) {
            return;
        }
        if let Some(mut described) = describe::of_request(self.state, caller, request) {
            described.event = bounded(described.event);
            self.auditor.open.insert(id, (described, self.ticks));
        }
    }

    /// Returns the events to record for those commands of a batch that succeed.
    pub(crate) fn audit_notes(
        &mut self,
        waiters: &[Waiter],
        commands: &[Command],
    ) -> Vec<v1::AuditNote> {
        let audits = self.auditor.is_enabled(self.state);
        let mut notes = Vec::new();
        for ((waiter, command), position) in waiters.iter().zip(commands).zip(0..) {
            let event = match waiter {
                Waiter::Request(id) => self.auditor.attach(*id),
                Waiter::Create(creation) => self.auditor.attach(creation.request_id),
                _ if audits => describe::of_command(self.state, command).map(bounded),
                _ => None,
            };
            if event.is_some() {
                notes.push(v1::AuditNote { command: position, event });
            }
        }
        notes
    }

    /// Records the outcomes of the answers among `effects`, and withholds those that must wait for
    /// their record.
    pub(crate) fn audit_answers(&mut self, effects: &mut Vec<Effect>) {
        if self.auditor.open.is_empty() {
            return;
        }

        effects.retain(|effect| {
            let Effect::Answer(id, answer) = effect else { return true };
            let Some((described, _)) = self.auditor.open.remove(id) else { return true };

            match (answer, described.recorded) {
                (Ok(answer @ Answer::Ticket { sandbox: Some(sandbox), .. }), _) => {
                    let event = on_sandbox(described.event, sandbox);
                    // Access to another user's sandbox is granted only once its record is committed.
                    if !describe::is_by_owner(&event) {
                        let waiter = Waiter::Withheld(*id, Box::new(answer.clone()));
                        self.pending.push((waiter, internal(What::Audit(event))));
                        return false;
                    }
                    self.record(event);
                }
                (Ok(_), Recorded::Always) => self.record(described.event),
                (Ok(_), Recorded::IfRefused | Recorded::IfDenied) => {}
                (Err(refusal), recorded) if is_recorded(refusal, recorded) => {
                    self.record(describe::refused(described.event, refusal));
                }
                (Err(_), _) => {}
            }
            true
        });
    }

    /// Records the summaries of exhausted budgets, and forgets abandoned requests.
    pub(crate) fn audit_tick(&mut self) {
        let ticks = self.ticks;
        for summary in self.auditor.budgets.take_summaries(ticks) {
            // The leader bypasses `record`, which would charge the summary to a budget again.
            if self.leads {
                self.pending.push((Waiter::Internal, internal(What::Audit(summary))));
            } else {
                self.record(summary);
            }
        }

        if ticks.is_multiple_of(OPEN_TIMEOUT_TICKS) {
            self.auditor.open.retain(|_, (_, since)| ticks - *since < OPEN_TIMEOUT_TICKS);
        }
    }
}

/// Returns the settings that a request asks for. A limit of 0 keeps its current value.
pub(crate) fn checked_settings(
    state: &State,
    request: &v1::ConfigureAuditRequest,
) -> Result<AuditSettings, Refusal> {
    let current = state.audit.settings().unwrap_or(DEFAULT_SETTINGS);
    let wanted = request.settings.unwrap_or_default();
    let retention_s =
        if wanted.retention_s == 0 { current.retention_s } else { wanted.retention_s };
    let entries_max =
        if wanted.entries_max == 0 { current.entries_max } else { wanted.entries_max };

    if !RETENTION_DAYS.contains(&(retention_s / DAY_S)) || !ENTRIES.contains(&entries_max) {
        return Err(Refusal::invalid(format!(
            "the audit log retains {} to {} entries, for {} to {} days: choose such limits",
            ENTRIES.start(),
            ENTRIES.end(),
            RETENTION_DAYS.start(),
            RETENTION_DAYS.end()
        )));
    }
    Ok(AuditSettings { retention_s, entries_max })
}

impl Auditor {
    pub(crate) fn audit_new_cluster(&mut self) {
        self.audits_new_cluster = true;
    }

    pub(crate) fn take_unrecorded(&mut self) -> Vec<AuditEvent> {
        std::mem::take(&mut self.outbox)
    }

    pub(crate) fn is_enabled(&self, state: &State) -> bool {
        state.audit.settings().is_some() || (self.audits_new_cluster && state.cluster_id.is_empty())
    }

    /// Returns whether a command needs no check of the members' versions. Once the log is enabled,
    /// every member must support it, even one that is joining and has not reported its version.
    pub(crate) fn is_audit_record(&self, state: &State, command: &Command) -> bool {
        matches!(command.what, Some(What::Audit(_))) && self.is_enabled(state)
    }

    /// Returns the event of a request whose command is being proposed. From then on, only a refusal
    /// needs a record of its own.
    fn attach(&mut self, id: RequestId) -> Option<AuditEvent> {
        let (described, _) = self.open.get_mut(&id)?;
        if described.recorded == Recorded::IfDenied {
            return None;
        }
        described.recorded = Recorded::IfRefused;
        Some(described.event.clone())
    }
}

fn is_recorded(refusal: &Refusal, recorded: Recorded) -> bool {
    match refusal.kind {
        RefusalKind::Denied => true,
        RefusalKind::Invalid
        | RefusalKind::NotFound
        | RefusalKind::AlreadyExists
        | RefusalKind::Precondition
        | RefusalKind::Exhausted => recorded != Recorded::IfDenied,
        // The caller repeats the request.
        RefusalKind::NotLeader { .. }
        | RefusalKind::Unavailable
        | RefusalKind::Unknown
        | RefusalKind::Raced => false,
    }
}

/// Shortens the fields of an event to their limits.
fn bounded(mut event: AuditEvent) -> AuditEvent {
    let AuditEvent {
        actor,
        role,
        on_behalf_of,
        action,
        target,
        target_id,
        project,
        owner,
        detail,
        refusal,
        count: _,
    } = &mut event;

    let fields = [actor, role, on_behalf_of, action, target, target_id, project, owner, refusal];
    let limits = fields.into_iter().map(|text| (text, FIELD_MAX)).chain([(detail, DETAIL_MAX)]);
    for (text, max) in limits.filter(|(text, max)| text.len() > *max) {
        *text = format!("{}…", &text[..text.floor_char_boundary(max - '…'.len_utf8())]);
    }
    event
}
