//! Answers with a running sandbox's list of commands.
//!
//! The list outlasts a handover, so it must not show the next owner a password that the events redact.
//! The node does that, because an old guest agent would not.

use towline_link::stream::LinkStream;
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::ids::SandboxId;
use towline_proto::v1::stream_open::Kind;
use towline_proto::v1::{CommandsOpen, ExecList, StreamErrorCode};
use towline_rpc::ticket::CheckedTicket;

use super::answers::answer_from_disk;
use super::{Tunnel, vm_ended};
use crate::gates::Refused;
use crate::guest::log::without_secrets;

impl Tunnel {
    pub(super) async fn list_commands(
        &self,
        sandbox: SandboxId,
        ticket: &CheckedTicket,
        open: CommandsOpen,
        stream: LinkStream,
    ) {
        let answer = self.ask_for_commands(sandbox, ticket, open).await;
        answer_from_disk(stream, move || answer.and_then(redact)).await;
    }

    async fn ask_for_commands(
        &self,
        sandbox: SandboxId,
        ticket: &CheckedTicket,
        open: CommandsOpen,
    ) -> Result<Frame, Refused> {
        let pass = self.gates.enter(sandbox, ticket.epoch)?;
        let guest = self.guests.get(sandbox).ok_or_else(vm_ended)?;

        tokio::select! {
            answer = guest.request(Kind::Commands(open)) => answer.ok_or_else(vm_ended),
            () = pass.revoked() => Err(vm_ended()),
        }
    }
}

/// Redacts a list of commands. The guest's error stays as it is.
fn redact(answer: Frame) -> Result<Frame, Refused> {
    if !answer.is(FrameKind::ExecList) {
        return Ok(answer);
    }

    let list: ExecList = answer
        .decode()
        .map_err(|_| Refused::new(StreamErrorCode::Invalid, "the guest sent an invalid list"))?;
    let execs = list.execs.into_iter().map(without_secrets).collect();
    Ok(Frame::message(FrameKind::ExecList, &ExecList { execs }))
}
