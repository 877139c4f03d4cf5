//! Join tokens, and the access of enrolled users and nodes.

use towline_proto::ids::TokenId;
use towline_proto::v1::{self, TokenRole};

use crate::rpc::call;
use crate::session::new_key;
use crate::{Admin, Result};

/// The properties of a new join token.
#[derive(Debug, Clone)]
pub struct TokenOptions {
    /// The role that the token grants.
    pub role: TokenRole,
    /// The only name that can enroll with the token; empty for any.
    pub name: String,
    /// The project of enrolled users; empty for the named user's current one, else the default.
    pub project: String,
    /// Lifetime in seconds.
    pub ttl_s: u64,
    /// Maximum number of uses.
    pub uses: u32,
}

impl Admin {
    /// Creates a join token. Its secret appears only in this response.
    pub async fn create_token(&self, options: &TokenOptions) -> Result<v1::CreateTokenResponse> {
        let request = v1::CreateTokenRequest {
            idempotency_key: new_key(),
            role: options.role.into(),
            project: options.project.clone(),
            ttl_s: options.ttl_s,
            uses_max: options.uses,
            name: options.name.clone(),
        };
        call!(self.control_plane(), create_token, request).await
    }

    /// Lists the join tokens that are still valid.
    pub async fn list_tokens(&self) -> Result<Vec<v1::Token>> {
        let response = call!(self.control_plane(), list_tokens, v1::ListTokensRequest {}).await?;
        Ok(self.selection.filter(response.tokens, |token| &token.project))
    }

    /// Revokes a join token. Users and nodes that enrolled with it keep their access.
    pub async fn revoke_token(&self, id: TokenId) -> Result<()> {
        let request = v1::RevokeTokenRequest { idempotency_key: new_key(), token_id: id.to_vec() };
        call!(self.control_plane(), revoke_token, request).await.map(drop)
    }

    /// Lists enrolled and revoked users and nodes.
    pub async fn list_access(&self) -> Result<Vec<v1::Access>> {
        let response = call!(self.control_plane(), list_access, v1::ListAccessRequest {}).await?;
        Ok(self.selection.filter(response.access, |access| &access.project))
    }

    /// Returns whether a user is revoked, and has been neither removed nor added again since.
    pub async fn is_revoked(&self, user: &str) -> Result<bool> {
        // An older control plane still lists a removed user, but without a project.
        let is_listed = self.list_access().await?.iter().any(|access| {
            let is_user = access.role() == TokenRole::User && access.name == user;
            is_user && access.revoked_ms != 0 && !access.project.is_empty()
        });
        Ok(is_listed && self.get::<v1::UserSpec>(user).await?.is_none())
    }

    /// Revokes a user or node on all machines. `force` allows an unknown name or the caller's own.
    pub async fn revoke_access(&self, role: TokenRole, name: &str, force: bool) -> Result<()> {
        let request = v1::RevokeAccessRequest {
            idempotency_key: new_key(),
            role: role.into(),
            name: name.into(),
            force,
        };
        call!(self.control_plane(), revoke_access, request).await.map(drop)
    }
}
