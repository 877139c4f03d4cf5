//! What the Raft log carries: batches of commands with a version. A member that meets a version it
//! does not know halts; skipping would make its state differ from the others'.

use bytes::Bytes;
use prost::Message;
use towline_proto::v1::{
    Command, CommandBatch, Observed, OnNodeLoss, Phase, SandboxSpec, command::What,
};

use crate::versions::{self, Feature};

/// The newest version of batches that this build writes and applies. A batch is written with the
/// oldest version that holds all of its commands, so a new feature halts older members only once it
/// is used. `versions.rs` has the table.
pub const VERSION: u32 = Feature::LATEST.versions().command;
/// Command version assumed for members that advertise none.
pub(crate) const DEFAULT_PEER_VERSION: u32 = Feature::LostNodes.versions().command;
/// The first version with drains.
pub(crate) const DRAINS: u32 = Feature::Drains.versions().command;
/// The first version with unresponsive guests.
pub(crate) const UNANSWERED: u32 = Feature::Drains.versions().command;
/// The first version with GPUs, priorities and quotas.
pub(crate) const SHARES: u32 = Feature::Scheduling.versions().command;
/// The first version with node labels.
pub(crate) const LABELS: u32 = Feature::NodeLabels.versions().command;

/// Most commands in one log entry.
pub const BATCH_COMMANDS_MAX: usize = 1000;
/// Most bytes of commands in one log entry (a single larger command gets an entry of its own).
pub const BATCH_BYTES_MAX: usize = 512 << 10;
/// Most bytes of one command: members must be able to send an entry to each other.
pub const COMMAND_BYTES_MAX: usize = 8 << 20;

/// Why a member must stop applying its log.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Halt {
    /// Written by a newer build.
    #[error(
        "log entry {index} has command version {version}, and this build knows up to {VERSION}: \
         upgrade this member"
    )]
    Version {
        /// The entry.
        index: u64,
        /// Its version.
        version: u32,
    },
    /// A command of a kind that this build does not know.
    #[error("log entry {index} holds a command that this build does not know: upgrade this member")]
    Command {
        /// The entry.
        index: u64,
    },
    /// Not a batch at all.
    #[error("log entry {index} cannot be decoded: {reason}")]
    Decode {
        /// The entry.
        index: u64,
        /// What prost said.
        reason: String,
    },
    /// A snapshot of a newer layout, or a damaged one.
    #[error("the snapshot at {index} cannot be used: {reason}")]
    Snapshot {
        /// Its index.
        index: u64,
        /// Why.
        reason: String,
    },
}

/// Encodes commands as the data of one log entry.
pub fn encode(now_ms: u64, commands: Vec<Command>) -> Bytes {
    let version = commands.iter().map(version_of).max().unwrap_or(1);
    CommandBatch { version, now_ms, commands }.encode_to_vec().into()
}

/// The oldest version that has all of a command.
pub(crate) fn version_of(command: &Command) -> u32 {
    versions::of_command(command).versions().command
}

/// Whether a node says that the guest does not answer.
pub(crate) fn is_unanswered(observed: &Observed) -> bool {
    observed.phase() == Phase::Unknown
}

/// Whether the sandbox is started anew elsewhere when its node is lost.
pub(crate) fn is_replaced(spec: &SandboxSpec) -> bool {
    spec.on_node_loss() == OnNodeLoss::Replace
}

/// Decodes and checks the data of one log entry.
pub fn decode(index: u64, data: &[u8]) -> Result<CommandBatch, Halt> {
    let mut batch = CommandBatch::decode(data)
        .map_err(|error| Halt::Decode { index, reason: error.to_string() })?;
    if batch.version == 0 || batch.version > VERSION {
        return Err(Halt::Version { index, version: batch.version });
    }
    if batch.commands.iter().any(|command| command.what.is_none()) {
        return Err(Halt::Command { index });
    }
    if batch.version < UNANSWERED {
        // Written by a leader that does not know what a newer node says there. Members of its build ignore
        // it, and all must come to the same state.
        for command in &mut batch.commands {
            if let Some(What::ReportObserved(report)) = &mut command.what {
                report.observed.retain(|observed| !is_unanswered(observed));
            }
        }
    }
    Ok(batch)
}

/// A command that no client asked for.
pub(crate) fn internal(what: What) -> Command {
    Command { idempotency: None, what: Some(what) }
}

#[cfg(test)]
mod tests {
    use towline_proto::v1::{Desired, TokenRole};

    use super::*;

    #[test]
    fn an_unknown_version_halts() {
        let newer = CommandBatch { version: VERSION + 1, now_ms: 1, commands: vec![] };
        assert_eq!(
            decode(7, &newer.encode_to_vec()),
            Err(Halt::Version { index: 7, version: VERSION + 1 })
        );
        assert!(decode(7, b"\xff\xff").is_err());
    }

    #[test]
    fn what_is_new_and_nothing_else_asks_for_a_new_version() {
        let version = |what| {
            let data = encode(5, vec![internal(What::AdvanceTime(true)), internal(what)]);
            decode(1, &data).map(|batch| batch.version)
        };
        let create = |timeout_s| {
            let spec = towline_proto::v1::SandboxSpec { timeout_s, ..Default::default() };
            What::CreateSandbox(towline_proto::v1::CreateSandboxCommand {
                spec: Some(spec),
                ..Default::default()
            })
        };
        assert_eq!(version(create(0)), Ok(1));
        assert_eq!(version(create(60)), Ok(2));
        assert_eq!(version(What::SetExpiry(Default::default())), Ok(2));
        assert_eq!(version(What::ForkSandbox(Default::default())), Ok(3));
        assert_eq!(version(What::ResizeSandbox(Default::default())), Ok(4));
        assert_eq!(version(What::AddMember(Default::default())), Ok(5));
        assert_eq!(version(What::ReplaceSandbox(Default::default())), Ok(6));
        assert_eq!(version(What::LeaveNode(Default::default())), Ok(7));
        assert_eq!(version(What::AdoptSandbox(Default::default())), Ok(8));
        assert_eq!(version(What::RevokeIdentity(Default::default())), Ok(11));
        assert_eq!(version(What::LabelNode(Default::default())), Ok(12));
        let report = |phase: Phase| {
            let observed = vec![Observed { phase: phase.into(), ..Default::default() }];
            let report =
                towline_proto::v1::ReportObservedCommand { observed, ..Default::default() };
            What::ReportObserved(report)
        };
        assert_eq!(version(report(Phase::Running)), Ok(1));
        assert_eq!(version(report(Phase::Unknown)), Ok(7));
        let on_node_loss = OnNodeLoss::Replace.into();
        let spec = Some(SandboxSpec { on_node_loss, ..Default::default() });
        let create = towline_proto::v1::CreateSandboxCommand { spec, ..Default::default() };
        assert_eq!(version(What::CreateSandbox(create)), Ok(6));
        let spec = Some(SandboxSpec { node_labels: vec!["a=b".into()], ..Default::default() });
        let create = towline_proto::v1::CreateSandboxCommand { spec, ..Default::default() };
        assert_eq!(version(What::CreateSandbox(create)), Ok(10));
        let token = |role: TokenRole| {
            What::CreateToken(towline_proto::v1::TokenRecord {
                role: role.into(),
                ..Default::default()
            })
        };
        assert_eq!(version(token(TokenRole::Operator)), Ok(1));
        assert_eq!(version(token(TokenRole::Member)), Ok(5));
        let set = |desired: Desired| {
            let desired = desired.into();
            What::SetDesired(towline_proto::v1::SetDesiredCommand { desired, ..Default::default() })
        };
        assert_eq!(version(set(Desired::Stopped)), Ok(1));
        assert_eq!(version(set(Desired::Paused)), Ok(3));
    }

    #[test]
    fn what_an_older_leader_did_not_know_is_ignored_as_it_is_by_its_build() {
        let observed = [Phase::Running, Phase::Unknown]
            .map(|phase| Observed { phase: phase.into(), ..Default::default() });
        let report = towline_proto::v1::ReportObservedCommand {
            observed: observed.to_vec(),
            ..Default::default()
        };
        let seen = |version| {
            let commands = vec![internal(What::ReportObserved(report.clone()))];
            let batch = CommandBatch { version, now_ms: 1, commands };
            match decode(1, &batch.encode_to_vec()).unwrap().commands.remove(0).what {
                Some(What::ReportObserved(report)) => report.observed.len(),
                other => panic!("{other:?}"),
            }
        };
        assert_eq!((seen(1), seen(UNANSWERED)), (1, 2));
    }

    #[test]
    fn a_command_of_an_unknown_kind_halts() {
        let batch = CommandBatch {
            version: VERSION,
            now_ms: 1,
            commands: vec![Command { idempotency: None, what: None }],
        };
        assert_eq!(decode(3, &batch.encode_to_vec()), Err(Halt::Command { index: 3 }));
    }
}
