//! Derives the cluster's problems from its members and nodes, without IO.
//!
//! The thresholds are those of `packaging/monitoring/alerts.yml`. Invariant: a user's result
//! depends on no health report, only on the lists of members and nodes that any user may read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use towline_control_core::Resources;
use towline_control_core::state::recovery::RecoveryProblem;
use towline_proto::limits::LEAF_LIFE;
use towline_proto::v1;

use super::alert::Alert;

/// Maximum number of problems of one kind, and of versions, in a result.
const LISTED_MAX: usize = 10;
/// The longest notice of a certificate's expiry.
const EXPIRY_NOTICE_MS: u64 = 30 * 24 * 3600 * 1000;
/// A backup is overdue after two intervals and this time.
const BACKUP_SLACK_MS: u64 = 10 * 60 * 1000;
/// The last second of the year 9999, after which RFC 3339 has no dates.
const TIME_MAX_S: u64 = 253_402_300_799;

/// The input of [`assess`], apart from the nodes.
#[derive(Debug, Clone, Default)]
pub(crate) struct Facts {
    pub(crate) now_ms: u64,
    /// The start of the answering member, from which the first backup is awaited.
    pub(crate) started_ms: u64,
    pub(crate) for_operator: bool,
    pub(crate) members: Vec<v1::MemberStatus>,
    pub(crate) member_versions: BTreeSet<String>,
    pub(crate) recovery: Vec<RecoveryProblem>,
    pub(crate) database_refresh: Option<v1::DatabaseRefresh>,
}

/// Returns the health of a cluster, given each node with its latest report.
pub(crate) fn assess<'a>(
    facts: Facts,
    nodes: impl IntoIterator<Item = (&'a v1::Node, Option<Arc<v1::NodeHealth>>)>,
) -> v1::ClusterHealth {
    let mut findings = Findings::default();
    let mut versions = BTreeMap::<&str, u32>::new();
    let mut offered = Resources::default();
    let mut reserved = Resources::default();
    findings.check_quorum(&facts.members);

    for (node, report) in nodes {
        findings.check_node(node);
        if facts.for_operator
            && let Some(report) = report
        {
            findings.check_node_report(&node.name, &report, facts.now_ms);
        }
        if node.state() == v1::NodeState::Ready {
            *versions.entry(&node.version).or_default() += 1;
        }
        offered = offered.plus(Resources::from(&node.capacity.unwrap_or_default()));
        reserved = reserved.plus(Resources::from(&node.reserved.unwrap_or_default()));
    }
    findings.check_capacity(offered, reserved);

    for problem in &facts.recovery {
        findings.add_recovery_problem(problem);
    }

    // Only operators are told about the members and their reports.
    if facts.for_operator {
        findings.check_member_reports(&facts);
        if let Some(refresh) = &facts.database_refresh {
            findings.check_database_refresh(refresh);
        }
        let of_members = facts.member_versions.iter().map(String::as_str);
        findings.check_versions(of_members.chain(versions.keys().copied()).collect());
        findings.health.members = facts.members;
    }

    v1::ClusterHealth {
        problems: findings.problems.into_values().flatten().collect(),
        node_versions: versions
            .into_iter()
            .take(LISTED_MAX)
            .map(|(version, count)| v1::VersionCount { version: version.into(), count })
            .collect(),
        ..findings.health
    }
}

/// The part of the cluster that has a problem.
#[derive(Clone, Copy)]
enum Subject<'a> {
    Cluster,
    Member(&'a str),
    Node(&'a str),
}

/// A result under construction.
#[derive(Default)]
struct Findings {
    problems: BTreeMap<Alert, Vec<v1::Problem>>,
    health: v1::ClusterHealth,
}

impl Findings {
    /// Adds a problem, whose summary is the subject followed by `predicate`.
    fn add(&mut self, alert: Alert, subject: Subject<'_>, predicate: &str) {
        let listed = self.problems.entry(alert).or_default();
        if listed.len() == LISTED_MAX {
            self.health.omitted_problems += 1;
            return;
        }

        let mut problem = v1::Problem {
            alert: alert.name(),
            critical: alert.is_critical(),
            next_step: alert.next_step().to_owned(),
            ..Default::default()
        };
        problem.summary = match subject {
            Subject::Cluster => format!("The cluster {predicate}."),
            Subject::Member(name) => {
                problem.member = name.to_owned();
                format!("Member {name} {predicate}.")
            }
            Subject::Node(name) => {
                problem.node = name.to_owned();
                format!("Node {name} {predicate}.")
            }
        };
        listed.push(problem);
    }

    fn add_recovery_problem(&mut self, problem: &RecoveryProblem) {
        let (text, next_step) = super::recovery::describe(problem);
        let alert = Alert::RecoveryIncomplete;
        let omitted = self.health.omitted_problems;
        self.add(alert, Subject::Cluster, &text);

        // Replace the alert's general advice with the specific one, unless the list was already full.
        let was_listed = self.health.omitted_problems == omitted;
        if was_listed
            && let Some(added) = self.problems.get_mut(&alert).and_then(|listed| listed.last_mut())
        {
            added.next_step = next_step;
        }
    }

    fn check_quorum(&mut self, members: &[v1::MemberStatus]) {
        for member in members {
            self.health.voters += u32::from(member.voter);
            self.health.reachable_voters += u32::from(member.voter && member.reachable);
            if !member.reachable {
                self.add(Alert::MemberDown, Subject::Member(&member.name), "does not respond");
            }
        }

        let v1::ClusterHealth { voters, reachable_voters, .. } = self.health;
        if !members.iter().any(|member| member.leader) {
            let text = "has no leader, so no sandbox can be created or started";
            self.add(Alert::NoLeader, Subject::Cluster, text);
        } else if reachable_voters < voters && reachable_voters <= voters / 2 + 1 {
            let text = format!(
                "has {reachable_voters} of {voters} voters, so one more failure stops all writes"
            );
            self.add(Alert::QuorumAtRisk, Subject::Cluster, &text);
        }
    }

    fn check_node(&mut self, node: &v1::Node) {
        let subject = Subject::Node(&node.name);
        if node.declared_lost {
            return self.add(Alert::NodesLost, subject, "was declared lost");
        }
        if node.state() == v1::NodeState::Suspect {
            return self.add(Alert::NodesUnreachable, subject, "is unreachable");
        }
        if node.disk_pressure {
            let text = "is short of disk space, and takes no new sandboxes";
            self.add(Alert::NodeDiskPressure, subject, text);
        }
        if node.gpus.iter().any(|gpu| !gpu.gone && !gpu.problem.is_empty()) {
            self.add(Alert::GpuUnhealthy, subject, "has an unhealthy GPU");
        }
    }

    fn check_node_report(&mut self, name: &str, report: &v1::NodeHealth, now_ms: u64) {
        let v1::ClusterHealth { disk_total_bytes, disk_available_bytes, .. } = &mut self.health;
        for space in &report.file_systems {
            *disk_total_bytes = disk_total_bytes.saturating_add(space.total_bytes);
            *disk_available_bytes = disk_available_bytes.saturating_add(space.available_bytes);
        }
        let lifetime_ms = LEAF_LIFE.as_secs() * 1000;
        if let Some(expiry) = near_expiry(report.certificate_expires_ms, lifetime_ms, now_ms) {
            let text = format!("has not renewed its certificate, which {expiry}");
            self.add(Alert::NodeCertificateExpiring, Subject::Node(name), &text);
        }
    }

    fn check_capacity(&mut self, offered: Resources, reserved: Resources) {
        for (resource, offered, reserved) in [
            ("CPUs", offered.cpus, reserved.cpus),
            ("memory", offered.memory_mib, reserved.memory_mib),
            ("disk space", offered.disk_mib, reserved.disk_mib),
        ] {
            if u128::from(reserved) * 10 > u128::from(offered) * 9 {
                let text = format!("has more than 90% of its {resource} reserved");
                self.add(Alert::CapacityLow, Subject::Cluster, &text);
            }
        }
    }

    fn check_member_reports(&mut self, facts: &Facts) {
        for member in &facts.members {
            let Some(report) = &member.health else { continue };
            let subject = Subject::Member(&member.name);
            if let Some(space) = report.file_system.as_ref().filter(|space| space.pressure) {
                let text = format!("is short of disk space in `{}`", space.path);
                self.add(Alert::MemberDiskLow, subject, &text);
            }
            if let Some(backup) = &report.backup {
                self.check_backup(subject, backup, facts);
            }
            for v1::CertificateExpiry { name, expires_ms, lifetime_ms } in &report.certificates {
                if let Some(expiry) = near_expiry(*expires_ms, *lifetime_ms, facts.now_ms) {
                    let text = format!("needs a new `{name}` certificate: it {expiry}");
                    self.add(Alert::CertificateExpiring, subject, &text);
                }
            }
        }
    }

    fn check_backup(&mut self, subject: Subject<'_>, backup: &v1::BackupStatus, facts: &Facts) {
        if !backup.error.is_empty() {
            let text = format!("failed to take a backup: {}", backup.error);
            self.add(Alert::BackupFailed, subject, &text);
        }
        let since_ms = match backup.last_success_ms {
            0 => facts.started_ms,
            success_ms => success_ms,
        };
        let allowed_ms = backup.interval_ms.saturating_mul(2).saturating_add(BACKUP_SLACK_MS);
        if facts.now_ms.saturating_sub(since_ms) > allowed_ms {
            let text = format!("knows of no backup since {}", timestamp(since_ms));
            self.add(Alert::BackupOverdue, subject, &text);
        }
    }

    fn check_database_refresh(&mut self, refresh: &v1::DatabaseRefresh) {
        if !refresh.error.is_empty() {
            let text = format!("failed to refresh its vulnerability database: {}", refresh.error);
            self.add(Alert::DatabaseRefreshFailed, Subject::Cluster, &text);
        }
    }

    fn check_versions(&mut self, versions: BTreeSet<&str>) {
        if versions.len() > 1 {
            let listed: Vec<&str> = versions.into_iter().take(LISTED_MAX).collect();
            let text = format!("runs several versions: {}", listed.join(", "));
            self.add(Alert::MixedVersions, Subject::Cluster, &text);
        }
    }
}

/// Describes the expiry of a certificate in the last quarter of its life. Towline renews at half of
/// it, and ACME clients at two thirds, so a working renewal never gets there.
fn near_expiry(expires_ms: u64, lifetime_ms: u64, now_ms: u64) -> Option<String> {
    let notice_ms = EXPIRY_NOTICE_MS.min(lifetime_ms / 4);
    let is_near = expires_ms != 0 && expires_ms < now_ms.saturating_add(notice_ms);
    if !is_near {
        return None;
    }

    let verb = if expires_ms <= now_ms { "expired" } else { "expires" };
    Some(format!("{verb} at {}", timestamp(expires_ms)))
}

fn timestamp(unix_ms: u64) -> humantime::Rfc3339Timestamp {
    humantime::format_rfc3339_seconds(
        UNIX_EPOCH + Duration::from_secs(TIME_MAX_S.min(unix_ms / 1000)),
    )
}

#[cfg(test)]
mod tests;
