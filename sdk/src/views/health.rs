//! Views of the cluster's health, and of disk space.

use schemars::JsonSchema;
use serde::Serialize;
use towline_proto::v1;

use super::{enum_name, non_empty, non_zero};

/// The health of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct ClusterHealthView {
    /// Always `towline.cluster_health/1`.
    pub schema: &'static str,
    /// The problems, the most severe first.
    pub problems: Vec<ProblemView>,
    /// The number of problems that were left out because their kind has too many.
    pub omitted_problems: u32,
    /// The members. Empty unless the caller is an operator and there is a leader.
    pub members: Vec<MemberStatusView>,
    /// The number of voting members.
    pub voters: u32,
    /// The number of voting members that respond.
    pub reachable_voters: u32,
    /// The versions of the nodes that respond.
    pub node_versions: Vec<VersionCountView>,
    /// The size of the nodes' file systems. It is 0 unless the caller is an operator.
    pub disk_total_bytes: u64,
    /// The free part of that size.
    pub disk_available_bytes: u64,
}

impl From<&v1::ClusterHealth> for ClusterHealthView {
    fn from(health: &v1::ClusterHealth) -> Self {
        Self {
            schema: "towline.cluster_health/1",
            problems: health.problems.iter().map(Into::into).collect(),
            omitted_problems: health.omitted_problems,
            members: health.members.iter().map(Into::into).collect(),
            voters: health.voters,
            reachable_voters: health.reachable_voters,
            node_versions: health.node_versions.iter().map(Into::into).collect(),
            disk_total_bytes: health.disk_total_bytes,
            disk_available_bytes: health.disk_available_bytes,
        }
    }
}

/// A condition that needs an operator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct ProblemView {
    /// The name of the Prometheus alert and of the runbook, such as `TowlineMemberDown`.
    pub alert: String,
    /// `critical` or `warning`.
    pub severity: &'static str,
    /// The member concerned.
    pub member: Option<String>,
    /// The node concerned.
    pub node: Option<String>,
    /// One sentence that describes the problem.
    pub summary: String,
    /// One sentence with the first thing to do.
    pub next_step: String,
}

impl From<&v1::Problem> for ProblemView {
    fn from(problem: &v1::Problem) -> Self {
        Self {
            alert: problem.alert.clone(),
            severity: if problem.critical { "critical" } else { "warning" },
            member: non_empty(&problem.member),
            node: non_empty(&problem.node),
            summary: problem.summary.clone(),
            next_step: problem.next_step.clone(),
        }
    }
}

/// A member with its own report, which an unreachable or older member lacks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct MemberStatusView {
    /// The name.
    pub name: String,
    /// The `host:port` of its API.
    pub address: String,
    /// Whether the member votes.
    pub voter: bool,
    /// Whether the member is the leader.
    pub leader: bool,
    /// Whether the leader can reach the member.
    pub reachable: bool,
    /// Replication lag in log entries.
    pub behind: u64,
    /// The member's version.
    pub version: Option<String>,
    /// The certificates that the member depends on.
    pub certificates: Vec<CertificateView>,
    /// The file system of its data directory.
    pub file_system: Option<FileSystemView>,
    /// Its scheduled backups.
    pub backup: Option<BackupView>,
}

impl From<&v1::MemberStatus> for MemberStatusView {
    fn from(member: &v1::MemberStatus) -> Self {
        let report = member.health.clone().unwrap_or_default();
        Self {
            name: member.name.clone(),
            address: member.address.clone(),
            voter: member.voter,
            leader: member.leader,
            reachable: member.reachable,
            behind: member.behind,
            version: non_empty(&report.version),
            certificates: report.certificates.iter().map(Into::into).collect(),
            file_system: report.file_system.as_ref().map(Into::into),
            backup: report.backup.as_ref().map(Into::into),
        }
    }
}

/// The expiry of a certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct CertificateView {
    /// `ca`, `member`, `http` or `ingress`.
    pub name: String,
    /// Unix time of the expiry.
    pub expires_ms: u64,
}

impl From<&v1::CertificateExpiry> for CertificateView {
    fn from(certificate: &v1::CertificateExpiry) -> Self {
        Self { name: certificate.name.clone(), expires_ms: certificate.expires_ms }
    }
}

/// The results of a member's scheduled backups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct BackupView {
    /// The directory or the bucket's URL.
    pub destination: String,
    /// The time between backups.
    pub interval_ms: u64,
    /// Unix time of the last backup.
    pub last_success_ms: Option<u64>,
    /// Unix time of the last attempt.
    pub last_attempt_ms: Option<u64>,
    /// The cause of the last attempt's failure.
    pub error: Option<String>,
}

impl From<&v1::BackupStatus> for BackupView {
    fn from(backup: &v1::BackupStatus) -> Self {
        Self {
            destination: backup.destination.clone(),
            interval_ms: backup.interval_ms,
            last_success_ms: non_zero(backup.last_success_ms),
            last_attempt_ms: non_zero(backup.last_attempt_ms),
            error: non_empty(&backup.error),
        }
    }
}

/// The number of nodes that run one version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct VersionCountView {
    /// The version.
    pub version: String,
    /// The number of nodes.
    pub count: u32,
}

impl From<&v1::VersionCount> for VersionCountView {
    fn from(counted: &v1::VersionCount) -> Self {
        Self { version: counted.version.clone(), count: counted.count }
    }
}

/// A node's disk space, and the expiry of its certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct NodeHealthView {
    /// Always `towline.node_health/1`.
    pub schema: &'static str,
    /// The node's name.
    pub node: String,
    /// Whether there is a report. An unreachable or older node has none.
    pub reported: bool,
    /// The file systems of its data and its cache.
    pub file_systems: Vec<FileSystemView>,
    /// The space that each kind of data takes.
    pub uses: Vec<SpaceUseView>,
    /// Unix time at which its certificate expires.
    pub certificate_expires_ms: Option<u64>,
}

impl From<&v1::NodeHealthRow> for NodeHealthView {
    fn from(row: &v1::NodeHealthRow) -> Self {
        let report = row.health.clone().unwrap_or_default();
        Self {
            schema: "towline.node_health/1",
            node: row.node.clone(),
            reported: row.health.is_some(),
            file_systems: report.file_systems.iter().map(Into::into).collect(),
            uses: report.uses.iter().map(Into::into).collect(),
            certificate_expires_ms: non_zero(report.certificate_expires_ms),
        }
    }
}

/// The real size and free space of a file system.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct FileSystemView {
    /// A directory on the file system.
    pub path: String,
    /// The size.
    pub total_bytes: u64,
    /// The free space.
    pub available_bytes: u64,
    /// Whether the file system is short of space or of inodes.
    pub pressure: bool,
}

impl From<&v1::FileSystemSpace> for FileSystemView {
    fn from(space: &v1::FileSystemSpace) -> Self {
        Self {
            path: space.path.clone(),
            total_bytes: space.total_bytes,
            available_bytes: space.available_bytes,
            pressure: space.pressure,
        }
    }
}

/// The space that one kind of data takes on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct SpaceUseView {
    /// The kind, such as `sandboxes` or `images`.
    pub kind: String,
    /// The space in use.
    pub bytes: u64,
    /// The part that garbage collection may delete.
    pub reclaimable_bytes: u64,
}

impl From<&v1::SpaceUse> for SpaceUseView {
    fn from(used: &v1::SpaceUse) -> Self {
        Self {
            kind: enum_name(used.kind().as_str_name(), "SPACE_KIND_"),
            bytes: used.bytes,
            reclaimable_bytes: used.reclaimable_bytes,
        }
    }
}

/// An object that takes space on nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct DiskConsumerView {
    /// Always `towline.disk_consumer/1`.
    pub schema: &'static str,
    /// `sandbox`, `image` or `checkpoint`.
    pub kind: &'static str,
    /// The project; empty for a shared image.
    pub project: String,
    /// The name.
    pub name: String,
    /// The size of one copy. Images can share layers, and forks can share blocks.
    pub bytes: u64,
    /// The nodes that must keep it.
    pub nodes: Vec<String>,
}
