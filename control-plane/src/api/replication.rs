//! The member API: Raft messages, snapshot transfers and join requests.

use std::time::{Duration, Instant};

use tonic::{Request, Response, Status, Streaming};
use towline_control_core::{Answer, Caller, Input, Request as CoreRequest, Role};
use towline_proto::reason::Reason;
use towline_proto::remedy::Remedy;
use towline_proto::v1::{self, carry_request::Cargo, snapshot_piece::Piece};
use towline_rpc::grpc::Replication;
use towline_rpc::identity::Role as LinkRole;
use tracing::{info, warn};

use super::status::{StatusExt as _, permission_denied};
use super::{Service, peer};
use crate::snapshot_receiver::{ReceiveError, Source};

/// Delay before refusing a member. It reconnects immediately, and each refusal is logged.
const REFUSAL_DELAY: Duration = Duration::from_secs(5);

#[tonic::async_trait]
impl Replication for Service {
    async fn join(
        &self,
        request: Request<v1::JoinRequest>,
    ) -> Result<Response<v1::JoinResponse>, Status> {
        let name = member_name(&request)?;
        let join = request.into_inner();
        let caller = Caller { role: Role::Member, name: name.clone() };
        let add = CoreRequest::AddMember { name: name.clone(), request: join.clone() };
        let answer = self.core.request(caller, add).await?;
        let Answer::Member(record) = answer else {
            return Err(Status::internal("the core did not return a member"));
        };

        // An address update does not need the keys.
        let keys = match join.member {
            0 => Some(
                self.keys.for_member().map_err(|error| Status::internal(format!("{error:#}")))?,
            ),
            _ => None,
        };

        info!(member = name, id = record.id, address = record.address, "member joins");
        Ok(Response::new(v1::JoinResponse {
            member: record.id,
            birth_voters: self.keys.member.voters.clone(),
            members: self.core.members(),
            keys,
        }))
    }

    async fn carry(
        &self,
        request: Request<Streaming<v1::CarryRequest>>,
    ) -> Result<Response<v1::Carried>, Status> {
        let name = member_name(&request)?;
        let own = self.keys.member.member;
        let mut requests = request.into_inner();
        while let Some(request) = requests.message().await? {
            match request.cargo {
                Some(Cargo::Hello(hello)) => {
                    self.check_sender(&name, hello.member).await?;
                    self.core.member_announced(hello).await?;
                }
                Some(Cargo::Message(message)) if message.to == own => {
                    self.check_sender(&name, message.from).await?;
                    self.core.report(Input::Received(message)).await?;
                }
                // The sender has a stale address that now belongs to this member.
                _ => return Err(Status::failed_precondition(format!("this is member {own}"))),
            }
        }
        Ok(Response::new(v1::Carried {}))
    }

    async fn carry_snapshot(
        &self,
        request: Request<Streaming<v1::SnapshotPiece>>,
    ) -> Result<Response<v1::Carried>, Status> {
        let member = member_name(&request)?;
        let message = self.assemble(member, request.into_inner()).await?;
        self.core.report(Input::Received(message)).await?;
        Ok(Response::new(v1::Carried {}))
    }

    async fn ask_snapshot(
        &self,
        request: Request<v1::SnapshotLabel>,
    ) -> Result<Response<v1::SnapshotArrived>, Status> {
        let source = Source { member: member_name(&request)?, label: request.into_inner() };
        Ok(Response::new(v1::SnapshotArrived { bytes: self.receiver.arrived(&source) }))
    }
}

impl Service {
    /// Refuses a member that uses another member's id, or the id of a removed one.
    async fn check_sender(&self, name: &str, id: u64) -> Result<(), Status> {
        if self.core.is_valid_sender(name, id) {
            return Ok(());
        }
        warn!(member = name, id, "refused a member that was removed, or uses another's id");
        tokio::time::sleep(REFUSAL_DELAY).await;
        let text = format!("`{name}` is not member {id}, or was removed");
        Err(Status::permission_denied(text).with_remedy(Reason::Forbidden, &Remedy::ListMembers))
    }

    /// Reassembles a snapshot message from its chunks and verifies it.
    async fn assemble(
        &self,
        member: String,
        mut pieces: Streaming<v1::SnapshotPiece>,
    ) -> Result<v1::RaftMessage, Status> {
        let first = pieces.message().await?.ok_or_else(damaged_snapshot)?;
        let Some(Piece::Message(mut message)) = first.piece else { return Err(damaged_snapshot()) };
        self.check_sender(&member, message.from).await?;
        let source = Source { member, label: first.label.unwrap_or_default() };
        let stream = self.receiver.begin(source, message.term, first.from, Instant::now())?;

        // The parts of the state follow, and the checksum of the whole state ends the transfer.
        while let Some(piece) = pieces.message().await? {
            match piece.piece {
                Some(Piece::State(part)) => {
                    self.receiver.add(stream, &part, piece.part_crc32c, Instant::now())?;
                }
                Some(Piece::Crc32c(crc)) => {
                    let state = self.receiver.finish(stream, crc)?;
                    message.snapshot.as_mut().ok_or_else(damaged_snapshot)?.state = state;
                    return Ok(message);
                }
                _ => return Err(damaged_snapshot()),
            }
        }
        Err(damaged_snapshot())
    }
}

fn damaged_snapshot() -> Status {
    Status::data_loss("the snapshot stream is incomplete or malformed")
}

/// Returns the calling member's name, and refuses all other callers.
fn member_name<T>(request: &Request<T>) -> Result<String, Status> {
    match peer(request)?.identity {
        Some(identity) if identity.role() == LinkRole::Member => Ok(identity.name().to_owned()),
        other => Err(permission_denied(
            other.is_some(),
            "only a member of the control plane may do this",
        )),
    }
}

impl From<ReceiveError> for Status {
    fn from(why: ReceiveError) -> Self {
        let text = why.to_string();
        match why {
            // These codes make the sender stop retrying.
            ReceiveError::Outdated | ReceiveError::TooLarge(_) => Status::failed_precondition(text),
            ReceiveError::StaleStream => Status::aborted(text),
            ReceiveError::Damaged => Status::data_loss(text),
        }
    }
}
