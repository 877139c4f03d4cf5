//! Membership of the control plane's Raft group.

use std::time::Duration;

use towline_proto::v1::{self, MemberChange, MemberRole};

use crate::rpc::call;
use crate::session::new_key;
use crate::{Admin, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

impl Admin {
    /// Lists the members with their roles and replication lag.
    pub async fn list_members(&self) -> Result<Vec<v1::Member>> {
        Ok(call!(self.control_plane(), list_members, v1::ListMembersRequest {}).await?.members)
    }

    /// Requests a promotion, removal or leadership transfer, which completes in the background.
    pub async fn change_member(
        &self,
        name: &str,
        change: MemberChange,
    ) -> Result<v1::MemberRecord> {
        let request = v1::ChangeMemberRequest {
            idempotency_key: new_key(),
            name: name.into(),
            change: change.into(),
        };
        call!(self.control_plane(), change_member, request).await
    }

    /// Waits until a change from [`Self::change_member`] has taken effect. Has no timeout.
    pub async fn wait_member_changed(&self, name: &str, change: MemberChange) -> Result<()> {
        loop {
            let members = self.list_members().await?;
            let member = members
                .iter()
                .find(|member| member.record.as_ref().is_some_and(|record| record.name == name));
            let done = match change {
                MemberChange::Lead => member.is_some_and(|member| member.leads),
                MemberChange::Remove => member.is_none(),
                _ => member.is_some_and(|member| member.role() == MemberRole::Voter),
            };
            if done {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
