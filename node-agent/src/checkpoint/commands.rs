//! Lets a sandbox's commands follow it to another node: their logs, their exit statuses, and the
//! list of those that restart.

use std::collections::BTreeMap;

use prost::Message;
use tokio::time::sleep;
use towline_checkpoints::ATTACHMENTS_BYTES_MAX;
use towline_proto::ids::SandboxId;
use towline_proto::limits::CHECKPOINT_INTERVAL_MIN;
use towline_proto::v1::report_checkpoint_request::Outcome;
use towline_proto::v1::{
    CommandUpdate, DiskAttachment, ReportCheckpointRequest, RestartingCommands,
};

use super::Checkpoints;
use crate::guest::{log, restarting};
use crate::store::SandboxDir;
use crate::vm::launch::blocking;

/// The name of the attachment, which is an encoded [`Commands`].
const ATTACHMENT: &str = "commands.v1";
/// Maximum requests for one early checkpoint. The leader refuses while another one is pending.
const REQUESTS_MAX: u32 = 30;

#[derive(Message)]
struct Commands {
    #[prost(bytes = "vec", tag = "1")]
    sandbox_id: Vec<u8>,
    #[prost(message, repeated, tag = "2")]
    logs: Vec<CommandUpdate>,
    #[prost(message, optional, tag = "3")]
    restarting: Option<RestartingCommands>,
}

/// Adds a sandbox's commands to the attachments of its checkpoint, if there is room. Blocks.
pub(super) fn attach(dir: &SandboxDir, sandbox: SandboxId, attachments: &mut Vec<DiskAttachment>) {
    let commands = Commands {
        sandbox_id: sandbox.to_vec(),
        logs: log::export(&dir.log()),
        restarting: restarting::read(&dir.log()),
    };
    attachments
        .push(DiskAttachment { name: ATTACHMENT.to_owned(), content: commands.encode_to_vec() });
    let sizes = attachments.iter().map(|file| file.name.len() + file.content.len());
    if sizes.sum::<usize>() > ATTACHMENTS_BYTES_MAX {
        attachments.pop();
    }
}

/// Stores the commands among a checkpoint's attachments, if they are this sandbox's own. Commands
/// that this node already has are newer than the checkpoint's, and are not replaced. Blocks.
pub(super) fn adopt(dir: &SandboxDir, sandbox: SandboxId, attachments: &[DiskAttachment]) {
    let attachment = attachments.iter().find(|file| file.name == ATTACHMENT);
    let commands = attachment.and_then(|file| Commands::decode(&file.content[..]).ok());
    let Some(commands) = commands.filter(|commands| commands.sandbox_id == sandbox.as_bytes())
    else {
        return;
    };

    log::import(&dir.log(), commands.logs);
    if let Some(listed) = commands.restarting
        && restarting::read(&dir.log()).is_none()
    {
        restarting::store(&dir.log(), &listed);
    }
}

impl Checkpoints {
    /// Asks for a checkpoint of each protected sandbox whose restarting commands have changed, so
    /// that a recovery knows of the change.
    pub(super) async fn protect_commands(&self) -> ! {
        let mut requests_left: BTreeMap<SandboxId, u32> = BTreeMap::new();
        loop {
            sleep(CHECKPOINT_INTERVAL_MIN).await;
            for sandbox in self.node.guests.take_with_new_commands() {
                let record = blocking(|| self.node.sandboxes.sandbox(sandbox).record());
                if record.is_some_and(|record| record.assignment.spec.checkpoint_every_s() != 0) {
                    requests_left.insert(sandbox, REQUESTS_MAX);
                }
            }

            // A refused request is repeated in the next rounds, up to the limit.
            for (sandbox, count) in &mut requests_left {
                let outcome = Some(Outcome::OutdatedSandbox(sandbox.to_vec()));
                let request =
                    ReportCheckpointRequest { checkpoint_id: Vec::new(), outcome, fetch_id: 0 };
                *count = if self.report(request).await.is_ok() { 0 } else { *count - 1 };
            }
            requests_left.retain(|_, count| *count > 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use towline_proto::v1::{ExecInfo, ExecStart, LogPart};

    use super::*;
    use crate::store::Store;

    #[test]
    fn the_attachment_matches_its_golden_bytes_and_serves_only_its_own_sandbox() {
        let root = tempfile::tempdir().unwrap();
        let store = Store::open(root.path()).unwrap();
        let [own, other] = [1, 2].map(|byte| SandboxId::try_from(&[byte; 16][..]).unwrap());
        let exec_id = vec![3; 16];
        let info = ExecInfo { exec_id: exec_id.clone(), logged: true, ..ExecInfo::default() };
        let part = LogPart { exec_id, ..LogPart::default() };
        let start = ExecStart { argv: vec![b"train".to_vec()], ..ExecStart::default() };
        let listed = RestartingCommands { commands: vec![start], unknown: false };
        let commands = Commands {
            sandbox_id: own.to_vec(),
            logs: vec![CommandUpdate { info: Some(info), part: Some(part), newest: true }],
            restarting: Some(listed.clone()),
        };
        let content = commands.encode_to_vec();
        assert_eq!(hex::encode(&content), include_str!("commands-v1.golden").trim_end());
        let attachments = [DiskAttachment { name: ATTACHMENT.to_owned(), content }];
        for sandbox in [own, other] {
            let dir = store.sandbox(sandbox);
            dir.create().unwrap();
            adopt(&dir, sandbox, &attachments);
            assert_eq!(log::commands(&dir.log()).execs.len(), usize::from(sandbox == own));
            assert_eq!(restarting::read(&dir.log()), (sandbox == own).then(|| listed.clone()));
        }
    }
}
