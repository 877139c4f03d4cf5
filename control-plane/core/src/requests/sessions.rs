//! Creating and ending the sessions of the HTTP API.

use towline_proto::limits::{LINK_LIFE, SESSION_LIFE};
use towline_proto::v1::{self, command::What};

use crate::caller::{Caller, idempotency_for};
use crate::control_plane::ControlPlane;
use crate::input::RequestId;
use crate::refusal::Refusal;

impl ControlPlane {
    /// Creates a session with the rights of the caller's certificate, given as whether it is an
    /// operator's and as its issue time.
    pub(super) fn create_session(
        &mut self,
        id: RequestId,
        caller: &Caller,
        request: v1::CreateSessionRequest,
        (operator, issued_ms): (bool, u64),
    ) -> Result<(), Refusal> {
        let key = idempotency_for(caller, &request.idempotency_key, &request)?;
        let v1::CreateSessionRequest { idempotency_key: _, secret_sha256, link, link_sha256 } =
            request;
        check_digest(&secret_sha256)?;
        if !link_sha256.is_empty() {
            check_digest(&link_sha256)?;
        }

        let life = if link { LINK_LIFE } else { SESSION_LIFE };
        let session = v1::SessionRecord {
            secret_sha256,
            user: caller.name.clone(),
            operator,
            issued_ms,
            expires_ms: self.time_ms().saturating_add(life.as_secs() * 1000),
            link,
        };
        let command = v1::ChangeSessionCommand {
            user: caller.name.clone(),
            ended_sha256: link_sha256,
            created: Some(session),
        };
        self.queue_proposal(id, Some(key), What::ChangeSession(command));
        Ok(())
    }

    pub(super) fn delete_session(
        &mut self,
        id: RequestId,
        caller: &Caller,
        request: v1::DeleteSessionRequest,
    ) -> Result<(), Refusal> {
        let key = idempotency_for(caller, &request.idempotency_key, &request)?;
        check_digest(&request.secret_sha256)?;
        let command = v1::ChangeSessionCommand {
            user: caller.name.clone(),
            ended_sha256: request.secret_sha256,
            created: None,
        };
        self.queue_proposal(id, Some(key), What::ChangeSession(command));
        Ok(())
    }
}

fn check_digest(digest: &[u8]) -> Result<(), Refusal> {
    match digest.len() {
        32 => Ok(()),
        length => Err(Refusal::invalid(format!("a SHA-256 digest has 32 bytes, not {length}"))),
    }
}
