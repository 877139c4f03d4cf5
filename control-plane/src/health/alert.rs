//! The kinds of problems. Each has a rule of the same name in `packaging/monitoring/alerts.yml`.

/// A kind of problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Alert {
    // The order is that of a report: the most severe first.
    NoLeader,
    QuorumAtRisk,
    MemberDiskLow,
    MemberDown,
    NodesUnreachable,
    NodesLost,
    RecoveryIncomplete,
    NodeDiskPressure,
    CertificateExpiring,
    NodeCertificateExpiring,
    BackupFailed,
    BackupOverdue,
    DatabaseRefreshFailed,
    GpuUnhealthy,
    CapacityLow,
    MixedVersions,
}

impl Alert {
    pub(super) fn name(self) -> String {
        format!("Towline{self:?}")
    }

    pub(super) fn is_critical(self) -> bool {
        matches!(self, Self::NoLeader | Self::QuorumAtRisk | Self::MemberDiskLow)
    }

    /// Returns the first step of the alert's runbook.
    pub(super) fn next_step(self) -> &'static str {
        match self {
            Self::NoLeader => {
                "Start the members that are down, and check the network between them."
            }
            Self::QuorumAtRisk => "Bring back the missing members before you restart any other.",
            Self::MemberDiskLow => "Free some space, because a member exits when its disk is full.",
            Self::MemberDown => "Start the member, or replace it if its disk is gone.",
            Self::NodesUnreachable => {
                "Start its node agent, or run `tow node lost` if it is gone for good."
            }
            Self::NodesLost => "Restore or remove its sandboxes, and then run `tow node rm`.",
            Self::RecoveryIncomplete => "Follow the runbook for what a recovery has left.",
            Self::NodeDiskPressure => "Run `tow df --largest` to see what uses the space.",
            Self::CertificateExpiring => "Renew or replace the certificate.",
            Self::NodeCertificateExpiring => "Look for the failed renewal in the node agent's log.",
            Self::BackupFailed => "Check that the destination is writable and has space.",
            Self::BackupOverdue => "Look for a failed or hanging backup in the member's log.",
            Self::DatabaseRefreshFailed => {
                "Remove the cause, and run `tow image db refresh` to try again."
            }
            Self::GpuUnhealthy => "Run `tow node inspect` to see the cause.",
            Self::CapacityLow => "Add nodes, or remove sandboxes that are not needed.",
            Self::MixedVersions => "Finish the upgrade.",
        }
    }
}
