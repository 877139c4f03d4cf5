//! What other members say: raft's messages, snapshots, and that they want to belong to the group.

use std::time::{Duration, Instant};

use tonic::{Request, Response, Status, Streaming};
use towline_control_core::{Answer, Caller, Input, Request as Ask, Role};
use towline_link::identity::Role as LinkRole;
use towline_link::rpc::Replication;
use towline_proto::v1::{self, carry_request::Cargo, snapshot_piece::Piece};
use tracing::{info, warn};

use super::{Service, peer};
use crate::snapshot_receiver::{NotTaken, Source};

/// A member that is refused waits so long for the answer: it comes again at once, and each time is logged.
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
        let ask = Ask::AddMember { name: name.clone(), request: join.clone() };
        let answer = self.core.request(caller, ask).await?;
        let Answer::Member(record) = answer else {
            return Err(Status::internal("the core did not answer with a member"));
        };
        // Where it is reached is no news that needs the keys again.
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
                    self.check_speaker(&name, hello.member).await?;
                    self.core.heard_member(hello).await?;
                }
                Some(Cargo::Message(message)) if message.to == own => {
                    self.check_speaker(&name, message.from).await?;
                    self.core.report(Input::Received(message)).await?;
                }
                // Members that changed places are looked for where they were.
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
        Ok(Response::new(v1::SnapshotArrived { bytes: self.arriving.arrived(&source) }))
    }
}

impl Service {
    /// Refuses a member that speaks as another one, or as one that was removed.
    async fn check_speaker(&self, name: &str, id: u64) -> Result<(), Status> {
        if self.core.may_speak_as(name, id) {
            return Ok(());
        }
        warn!(member = name, id, "refused a member that was removed, or has another's name");
        tokio::time::sleep(REFUSAL_DELAY).await;
        let text = format!("`{name}` is not member {id}, or not any more: see `tow member ls`");
        Err(Status::permission_denied(text))
    }

    /// A snapshot's pieces as the one message that they are, if they are whole.
    async fn assemble(
        &self,
        member: String,
        mut pieces: Streaming<v1::SnapshotPiece>,
    ) -> Result<v1::RaftMessage, Status> {
        let damaged = || Status::data_loss("the snapshot's pieces do not make a whole");
        let first = pieces.message().await?.ok_or_else(damaged)?;
        let Some(Piece::Message(mut message)) = first.piece else { return Err(damaged()) };
        self.check_speaker(&member, message.from).await?;
        let source = Source { member, label: first.label.unwrap_or_default() };
        let stream = self.arriving.begin(source, message.term, first.from, Instant::now())?;
        while let Some(piece) = pieces.message().await? {
            match piece.piece {
                Some(Piece::State(part)) => {
                    self.arriving.add(stream, &part, piece.part_crc32c, Instant::now())?;
                }
                Some(Piece::Crc32c(crc)) => {
                    let state = self.arriving.finish(stream, crc)?;
                    message.snapshot.as_mut().ok_or_else(damaged)?.state = state;
                    return Ok(message);
                }
                _ => return Err(damaged()),
            }
        }
        Err(damaged())
    }
}

/// The name of the member that calls; nobody else may.
fn member_name<T>(request: &Request<T>) -> Result<String, Status> {
    match peer(request)?.identity {
        Some(identity) if identity.role() == LinkRole::Member => Ok(identity.name().to_owned()),
        _ => Err(Status::permission_denied("only a member of the control plane may do this")),
    }
}

impl From<NotTaken> for Status {
    fn from(why: NotTaken) -> Self {
        let text = why.to_string();
        match why {
            // The sender need not try again.
            NotTaken::Outdated | NotTaken::TooLarge(_) => Status::failed_precondition(text),
            NotTaken::Elsewhere => Status::aborted(text),
            NotTaken::Damaged => Status::data_loss(text),
        }
    }
}
