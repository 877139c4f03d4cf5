//! Checks requests and open exchanges against the shares in this member's replica, and provides
//! clients with the rights of a share's creator.

use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use towline_control_core::{Answer, Caller, Request, Role};
use towline_proto::ids::SandboxId;
use towline_proto::v1;
use towline_sdk::shares::time_left;
use towline_sdk::{Client, Reason};

use super::Ingress;
use super::limits::{CHECK_INTERVAL, CONFIRMATIONS_MAX};
use super::proofs::{Grant, Proofs};
use super::refusal::Refusal;
use super::target::IngressTarget;
use crate::auth;
use crate::error::ApiError;

impl Ingress {
    /// Returns the target's sandbox and the share that opens the target.
    pub(super) async fn authorise(
        &self,
        target: &IngressTarget,
        proofs: &Proofs,
    ) -> Result<(v1::Sandbox, Grant), Refusal> {
        if let Ok(sandbox) = self.read(target.sandbox, false).await
            && let Ok(grant) =
                proofs.check(&self.key, &sandbox, target, self.config.public_previews)
        {
            return Ok((sandbox, grant));
        }

        // This member may not have the newest share yet, so confirm a refusal with the leader.
        let _permit = self.confirmations.acquire().await;
        let sandbox = self.read(target.sandbox, true).await?;
        let grant = proofs.check(&self.key, &sandbox, target, self.config.public_previews)?;
        Ok((sandbox, grant))
    }

    /// Returns a sandbox's record with its valid shares. A `confirmed` read is linearizable.
    pub(super) async fn read(
        &self,
        sandbox: SandboxId,
        confirmed: bool,
    ) -> Result<v1::Sandbox, Refusal> {
        let member = Caller { role: Role::Member, name: String::new() };
        let request = Request::GetShared { sandbox, confirmed };
        let answer = if confirmed {
            self.gateway.read(member, request).await
        } else {
            self.gateway.backend.read(member, request).await.map_err(ApiError::from)
        };
        match answer {
            Ok(Answer::Sandbox(sandbox)) => Ok(*sandbox),
            Err(error) if error.reason == Reason::NotFound => Err(Refusal::Missing),
            _ => Err(Refusal::unavailable()),
        }
    }

    /// Returns a client with the rights of a share's creator.
    pub(super) fn client(&self, share: &v1::Share) -> Result<Client, ApiError> {
        let v1::Share { operator, creator, issued_ms, .. } = share;
        let key = format!("share {operator} {issued_ms} {creator}").into_bytes();
        if let Some((client, _)) = self.gateway.cached(&key) {
            return Ok(client);
        }
        let (client, credential) = auth::act_for(&self.gateway, creator, *operator, *issued_ms)?;
        self.gateway.cache(key, client.clone(), credential);
        Ok(client)
    }

    /// Ends exchanges that are silent or whose share has ended, and closes idle connections to
    /// sandboxes. It has no timer while there are neither.
    pub(super) async fn supervise(&self) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            self.exchanges.close_stalled(Instant::now());
            let sandboxes = self.exchanges.sandboxes();
            if !self.pool.expire() && sandboxes.is_empty() {
                self.exchange_began.notified().await;
            }
            let checks = futures_util::stream::iter(sandboxes);
            checks.for_each_concurrent(CONFIRMATIONS_MAX, |sandbox| self.recheck(sandbox)).await;
        }
    }

    async fn recheck(&self, sandbox: SandboxId) {
        // Start with all shares in use, and strike out those that are still valid: first by this
        // member's replica, and then, if any remain, by a confirmed read.
        let mut ended = self.exchanges.shares(sandbox);
        for confirmed in [false, true] {
            match self.read(sandbox, confirmed).await {
                Ok(record) => {
                    ended.retain(|share| record.shares.iter().all(|valid| valid.id != share.id));
                }
                Err(Refusal::Missing) => {}
                // During an outage of the control plane, only expiry is known.
                Err(_) => ended.retain(|share| time_left(share) == Some(Duration::ZERO)),
            }
            if ended.is_empty() {
                break;
            }
        }

        self.exchanges.close(sandbox, &ended, Instant::now());
    }
}
