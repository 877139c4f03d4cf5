//! `towline_token`, and the parts that it shares with the ephemeral `towline_join_token`.

use std::time::{Duration, UNIX_EPOCH};

use tonic::async_trait;
use towline_proto::ids::{ClusterId, TokenId};
use towline_sdk::admin::TokenOptions;
use towline_sdk::session::{RpcClient, new_key};
use towline_sdk::v1::{self, TokenRole};
use towline_sdk::views::token_role;
use towline_sdk::{Admin, Client, ids};

use super::{Resource, delete, get, invalid_import, user};
use crate::connection::Cluster;
use crate::diagnostic::Result;
use crate::operation::Operation;
use crate::schema::{Attribute, Schema, Type};
use crate::value::{Value, object};

const DESCRIPTION: &str = r#"A join token. Once it is used up, expired or revoked, it stays in the state with `uses_left = 0`, and plans show no change. For a new one, apply with `-replace=towline_token.ada`, or set `keep_valid`. A new cluster gets new tokens.

Destroying it does not affect those who have joined with it. To end a person's access with `destroy`, declare a `towline_user` for them.

**The state and saved plans contain the secret**, in `token`. To keep it out of them, use the ephemeral `towline_join_token`.

```hcl
resource "towline_token" "ada" {
  role = "user"
  name = towline_user.ada.name
  ttl  = "72h"
}
```

Import it by the id in `tow token ls`: `tofu import towline_token.ada token_…`. The cluster does not keep the secret, so `token` is then null, and `uses` is the number of uses left."#;

pub(super) struct Token;

/// Returns the attributes of both kinds of token.
pub(crate) fn attributes() -> Vec<Attribute> {
    let roles = Type::Choice(&["node", "user", "operator", "member"]);
    let settings = [
        Attribute::optional("role", roles, "The role that it grants.").or("node"),
        Attribute::optional("name", Type::IDENTITY, "The only name that can join with it."),
        Attribute::optional(
            "project",
            Type::NAME,
            "The project of the users who join. The default is the named user's, else `default`.",
        )
        .or_computed(),
        Attribute::optional("ttl", Type::TIMEOUT, "Its lifetime.").or("1h"),
        Attribute::optional("uses", Type::Integer(1, 10_000), "How often it can be used.").or(1u32),
    ];
    let results = [
        Attribute::computed("id", Type::STRING, "The token's id, which is not secret."),
        Attribute::computed("token", Type::STRING, "The secret.").sensitive(),
        Attribute::computed("expires_at", Type::STRING, "The end of its lifetime, in RFC 3339."),
    ];
    settings.into_iter().map(Attribute::replaces).chain(results).collect()
}

/// Returns the role that the attribute `role` names.
pub(super) fn role(planned: &Value) -> TokenRole {
    let roles = [TokenRole::Node, TokenRole::User, TokenRole::Operator, TokenRole::Member];
    roles.into_iter().find(|role| token_role(*role) == planned.text("role")).unwrap_or_default()
}

/// Returns the only user who can join with a token, if it names one.
fn named_user(token: &Value) -> Option<&str> {
    let is_for_user = matches!(role(token), TokenRole::User | TokenRole::Operator);
    Some(token.text("name")).filter(|name| is_for_user && !name.is_empty())
}

#[async_trait(?Send)]
impl Resource for Token {
    fn schema(&self) -> Schema {
        let own = [
            Attribute::optional(
                "keep_valid",
                Type::Bool,
                "Whether the next apply creates another token once this one is used up, expired or \
                 revoked, as for machines that join later. A revoked user gets none.",
            )
            .updates_if(|prior, planned| {
                !planned.flag("keep_valid") || prior.number("uses_left") != Some(0u32)
            }),
            Attribute::computed("uses_left", Type::COUNT, "The uses that remain."),
            Attribute::timeouts(),
        ];
        let attributes = attributes().into_iter().chain(own);
        Schema::new("towline_token", DESCRIPTION, attributes)
    }

    fn claims_name(&self) -> bool {
        false
    }

    fn import(&self, id: &str) -> Result<Value> {
        match id.parse::<TokenId>() {
            Ok(_) => Ok(object! { id: id, ttl: Value::Null, uses: Value::Null }),
            // The text is not quoted, because it may be the secret.
            Err(_) => Err(invalid_import("…", "an id from `tow token ls`, such as `token_…`")),
        }
    }

    async fn read(&self, op: &Operation<'_>, state: &Value) -> Result<Option<Value>> {
        let record = get::<v1::TokenSpec>(op, &state.text("id").into()).await?;
        if record.is_none() && stays_spent(op, state).await? {
            return Ok(Some(object! { uses_left: 0u32 }));
        }

        Ok(record.map(|record| {
            let token = record.status;
            let mut observed = observe(&token);
            if !state.has("ttl") {
                // An import has no `ttl` yet. It follows from the time of creation, which is in the id.
                let id = TokenId::try_from(token.id.as_slice());
                let life_ms = token.expires_ms.saturating_sub(id.map_or(0, |id| id.unix_ms()));
                observed.set("ttl", Duration::from_secs((life_ms + 500) / 1000));
                observed.set("uses", token.uses_left);
            }
            observed
        }))
    }

    async fn create(&self, op: &Operation<'_>, planned: &Value, _: &Value) -> Result<Value> {
        create(op, planned).await
    }

    async fn delete(&self, op: &Operation<'_>, prior: &Value) -> Result<()> {
        revoke(op, prior.text("id")).await
    }
}

/// Returns whether a token that the cluster does not have stays in the state. The cluster forgets
/// used, expired and revoked tokens alike, and none of these is a reason to grant access again.
async fn stays_spent(op: &Operation<'_>, state: &Value) -> Result<bool> {
    if !state.has("ttl") {
        // An import has found nothing.
        return Ok(false);
    }

    if !state.flag("keep_valid") && !predates_cluster(op, state).await? {
        return Ok(true);
    }
    // Revoking a user revokes their tokens, and a new one would let them back in.
    match named_user(state) {
        Some(name) => user::is_revoked(op, name).await,
        None => Ok(false),
    }
}

/// Returns whether an earlier cluster has issued a token. Both ids contain their time of creation.
async fn predates_cluster(op: &Operation<'_>, state: &Value) -> Result<bool> {
    let cluster_id =
        op.call(async |cluster| Ok(cluster.client.session().context().cluster_id.clone())).await?;
    match (cluster_id.parse::<ClusterId>(), state.text("id").parse::<TokenId>()) {
        (Ok(cluster), Ok(token)) => Ok(token.unix_ms() < cluster.unix_ms()),
        _ => Ok(false),
    }
}

/// Creates a token, and returns its attributes with the secret.
pub(crate) async fn create(op: &Operation<'_>, planned: &Value) -> Result<Value> {
    if let Some(name) = named_user(planned) {
        user::check_not_revoked(op, name).await?;
    }

    let options = TokenOptions {
        role: role(planned),
        name: planned.text("name").into(),
        project: planned.text("project").into(),
        ttl_s: planned.seconds("ttl"),
        uses: planned.number("uses").unwrap_or(1),
    };
    let key = new_key();
    let created = op
        .write(async |Cluster { client, admin, .. }: &Cluster| {
            issue(client, admin, &options, &key).await
        })
        .await?;
    let id = ids::id_text::<TokenId>(&created.token_id);
    op.progress.replace(Some(object! { id: id.as_str() }));

    let record = get::<v1::TokenSpec>(op, &id.as_str().into()).await?;
    // A very short-lived token may have expired already.
    let mut observed = record.map_or_else(Value::empty_map, |record| observe(&record.status));
    observed.set("id", id);
    observed.set("token", created.token);
    Ok(observed)
}

/// Creates a token. It has no name by which a repeated attempt could find the first one's, so all
/// attempts share one idempotency key.
async fn issue(
    client: &Client,
    admin: &Admin,
    options: &TokenOptions,
    key: &[u8],
) -> towline_sdk::Result<v1::CreateTokenResponse> {
    if admin.is_admin_socket() {
        return admin.create_token(options).await;
    }

    let request = v1::CreateTokenRequest {
        idempotency_key: key.to_vec(),
        role: options.role.into(),
        project: options.project.clone(),
        ttl_s: options.ttl_s,
        uses_max: options.uses,
        name: options.name.clone(),
    };
    client
        .call(|mut rpc: RpcClient| {
            let request = request.clone();
            async move { rpc.create_token(request).await }
        })
        .await
}

pub(crate) async fn revoke(op: &Operation<'_>, id: &str) -> Result<()> {
    delete::<v1::TokenSpec>(op, &id.into()).await
}

fn observe(token: &v1::Token) -> Value {
    let expires = UNIX_EPOCH + Duration::from_millis(token.expires_ms);
    object! {
        role: token_role(token.role()),
        name: Value::non_empty(&token.name),
        project: Value::non_empty(&token.project),
        uses_left: token.uses_left,
        expires_at: humantime::format_rfc3339_seconds(expires).to_string(),
    }
}
