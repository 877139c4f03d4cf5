//! Drains that the node starts itself, before its machine shuts down or is reclaimed.
//!
//! The control plane ends such a drain when the node registers after a reboot. Stopping or
//! restarting the node agent never starts one.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use towline_proto::v1::{DrainAction, DrainSelfRequest, Node};
use towline_rpc::grpc;
use towline_rpc::identity::Role;
use towline_rpc::leader::call_leader;
use towline_rpc::members::Members;
use towline_rpc::retry::RetryPolicy;
use towline_rpc::tls::{self, ALPN_H2, Trust};
use towline_system::random;

use super::membership::Membership;
use crate::config::Config;

/// Interval for checking whether the node is empty.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Drains this node, and waits until no sandbox runs on it and no disk is still to leave it.
/// Sandboxes that cannot move are stopped after `stop_after`. The node agent must be running.
pub async fn drain(config: &Config, stop_after: Duration, timeout: Duration) -> Result<()> {
    let mut client = DrainClient::load(config)?;
    let mut in_use = None;
    let work = async {
        let mut node = client.start(stop_after).await?;
        loop {
            // Every sandbox that still runs has memory reserved.
            let memory_mib = node.reserved.unwrap_or_default().memory_mib;
            let unfinished = node.drain.unwrap_or_default().unfinished;
            if memory_mib == 0 && unfinished == 0 {
                tracing::info!("the node is drained");
                return Ok(());
            }
            if in_use.replace((memory_mib, unfinished)) != Some((memory_mib, unfinished)) {
                tracing::info!(memory_mib, unfinished, "waiting for sandboxes to move or stop");
            }

            tokio::time::sleep(POLL_INTERVAL).await;
            match client.call(DrainAction::Unspecified, Duration::ZERO).await {
                Ok(latest) => node = latest,
                Err(error) => tracing::warn!(reason = format!("{error:#}"), "no progress report"),
            }
        }
    };
    if let Ok(result) = tokio::time::timeout(timeout, work).await {
        return result;
    }

    // The last progress report tells what the drain is still waiting for.
    let seconds = timeout.as_secs();
    match in_use {
        None => bail!("the control plane did not confirm the drain within {seconds} s"),
        Some((0, unfinished)) => bail!(
            "the disks of {unfinished} stopped sandboxes have not left this node after {seconds} s, \
             and the drain continues: allow more time with `--timeout`"
        ),
        Some(_) => bail!(
            "sandboxes still run after {seconds} s, and the drain continues: check that the node \
             agent is running, and that other nodes have room for sandboxes that move"
        ),
    }
}

/// Ends a drain that this node started. An operator's drain or cordon stays.
pub async fn resume(config: &Config) -> Result<()> {
    if DrainClient::load(config)?.cancel().await?.cordoned {
        bail!("an operator has cordoned this node: `tow node uncordon` ends that");
    }
    Ok(())
}

/// The client for this node's own drain.
#[derive(Debug)]
pub(crate) struct DrainClient {
    pub(crate) membership: Membership,
    pub(crate) members: Members,
}

impl DrainClient {
    pub(crate) fn load(config: &Config) -> Result<Self> {
        let membership = Membership::stored(config).with_context(|| {
            format!(
                "`{}` has no valid certificate for this node: run this as the node agent's user, \
                 after the node has joined",
                config.data_dir.display()
            )
        })?;
        let (first, others) = config.control_plane.split_first().context("no control_plane")?;
        Ok(Self { membership, members: Members::new(first, others.iter().cloned()) })
    }

    pub(crate) async fn start(&mut self, stop_after: Duration) -> Result<Node> {
        // For the control plane, 0 means never.
        let stop_after = stop_after.max(Duration::from_secs(1));
        self.call(DrainAction::Start, stop_after).await.context("starting the drain")
    }

    pub(crate) async fn cancel(&mut self) -> Result<Node> {
        self.call(DrainAction::Cancel, Duration::ZERO).await.context("ending the drain")
    }

    async fn call(&mut self, action: DrainAction, stop_after: Duration) -> Result<Node> {
        let idempotency_key = random::<16>().context("generating a random key")?.to_vec();
        let action = action.into();
        let stop_after_s = stop_after.as_secs();
        let request = DrainSelfRequest { idempotency_key, action, stop_after_s };

        let store = &self.membership.store;
        let trust = Trust::Ca(self.membership.ca.clone());
        let tls = tls::client_config(Some(store), trust, Role::Member, &[ALPN_H2])?;
        let node = call_leader(&mut self.members, &tls, RetryPolicy::default(), |channel| {
            let request = request.clone();
            async move { grpc::control_plane(channel).drain_self(request).await }
        });
        Ok(node.await?)
    }
}
