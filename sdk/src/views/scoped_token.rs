//! The view of a scoped token.

use schemars::JsonSchema;
use serde::Serialize;
use towline_proto::ids::{SandboxId, TokenId};
use towline_proto::v1;

use super::{enum_name, non_empty};
use crate::ids::id_text;

/// A scoped token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct ScopedTokenView {
    /// Always `towline.scoped_token/1`.
    pub schema: &'static str,
    /// The id.
    pub id: String,
    /// The id of the token that this one derives from.
    pub parent: Option<String>,
    /// The user for whom the holder acts.
    pub user: String,
    /// The project.
    pub project: String,
    /// The creator's note.
    pub description: String,
    /// The permitted verbs: `create`, `exec`, `stop`, `remove` and `images`.
    pub verbs: Vec<String>,
    /// Maximum number of existing sandboxes that were created with the token or derived ones.
    pub sandboxes_max: u32,
    /// The ids of those sandboxes.
    pub created: Vec<String>,
    /// The ids of the sandboxes that the token was given.
    pub given: Vec<String>,
    /// The policy of new sandboxes.
    pub policy: String,
    /// The destinations that a new sandbox may have in addition to its policy.
    pub allow: Vec<String>,
    /// The secrets that a new sandbox may use.
    pub secrets: Vec<String>,
    /// Unix time of expiry.
    pub expires_ms: u64,
}

impl From<&v1::ScopedToken> for ScopedTokenView {
    fn from(token: &v1::ScopedToken) -> Self {
        let scope = token.scope.clone().unwrap_or_default();
        Self {
            schema: "towline.scoped_token/1",
            id: id_text::<TokenId>(&token.id),
            parent: non_empty(&id_text::<TokenId>(&token.parent_id)),
            user: token.user.clone(),
            project: token.project.clone(),
            description: token.description.clone(),
            verbs: scope.verbs().map(|verb| enum_name(verb.as_str_name(), "VERB_")).collect(),
            sandboxes_max: scope.sandboxes_max,
            created: token.created_ids.iter().map(|id| id_text::<SandboxId>(id)).collect(),
            given: scope.sandbox_ids.iter().map(|id| id_text::<SandboxId>(id)).collect(),
            policy: scope.policy,
            allow: scope.allow,
            secrets: scope.secrets,
            expires_ms: token.expires_ms,
        }
    }
}
