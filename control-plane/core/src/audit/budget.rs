//! Limits the entries that a caller's refusals take, so that they cannot push others out of the log.
//! Refusals beyond a budget are counted, and one entry has their number.

use std::collections::BTreeMap;

use towline_proto::v1::AuditEvent;

use super::describe::ANONYMOUS;

/// The length of a period: ten minutes.
const PERIOD_TICKS: u64 = 6000;
/// The entries per period of one user, and of all callers without a valid certificate together.
const USER_ENTRIES_MAX: u32 = 30;
const ANONYMOUS_ENTRIES_MAX: u32 = 10;

/// The refusals of the current period, by user and role.
#[derive(Debug, Default)]
pub(super) struct Budgets {
    ends_at: u64,
    spent: BTreeMap<(String, String), Spent>,
}

#[derive(Debug, Default)]
struct Spent {
    entries: u32,
    omitted: u32,
}

impl Budgets {
    /// Counts a refusal, and returns whether it gets an entry.
    pub(super) fn spend(&mut self, event: &AuditEvent, ticks: u64) -> bool {
        if self.spent.is_empty() {
            self.ends_at = ticks + PERIOD_TICKS;
        }

        // All tokens of a user share a budget, because the user can create more.
        let (name, max) = match (event.role.as_str(), event.on_behalf_of.as_str()) {
            (ANONYMOUS, _) => ("", ANONYMOUS_ENTRIES_MAX),
            (_, "") => (event.actor.as_str(), USER_ENTRIES_MAX),
            (_, user) => (user, USER_ENTRIES_MAX),
        };

        let spent = self.spent.entry((name.to_owned(), event.role.clone())).or_default();
        if spent.entries < max {
            spent.entries += 1;
            return true;
        }
        spent.omitted = spent.omitted.saturating_add(event.count.max(1));
        false
    }

    /// Ends the period if it is over, and returns an event for each budget that was exceeded.
    pub(super) fn take_summaries(&mut self, ticks: u64) -> Vec<AuditEvent> {
        if ticks < self.ends_at {
            return Vec::new();
        }

        let all = std::mem::take(&mut self.spent).into_iter();
        all.filter(|(_, spent)| spent.omitted > 0)
            .map(|((actor, role), spent)| AuditEvent {
                actor,
                role,
                action: "audit.summary".to_owned(),
                detail: "further refusals within ten minutes".to_owned(),
                refusal: "VARIOUS".to_owned(),
                count: spent.omitted,
                ..AuditEvent::default()
            })
            .collect()
    }
}
