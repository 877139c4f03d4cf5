//! The ephemeral resource `towline_join_token`.

use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::connection::Connection;
use crate::diagnostic::Result;
use crate::operation::Operation;
use crate::resources::token;
use crate::schema::{Attribute, Change, Schema, Type};
use crate::value::{Value, object};

const DESCRIPTION: &str = r#"A join token that is stored in neither the state nor the plan. Pass it to a write-only argument, such as that of a cloud's secret store.

Every plan and every apply creates a token. `revoke_on_close = !terraform.applying` revokes those of plans, which nobody can use. While the provider block is not known yet, a plan gets a placeholder.

```hcl
ephemeral "towline_join_token" "nodes" {
  ttl             = "30m"
  uses            = 10
  revoke_on_close = !terraform.applying
}
```"#;

/// The token of a plan that cannot reach the cluster. OpenTofu rejects an unknown value here.
const PLACEHOLDER: &str = "(known after apply)";
const REVOKE_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn schema() -> Schema {
    let revoke = Attribute::optional(
        "revoke_on_close",
        Type::Bool,
        "Whether to revoke it when the plan or apply no longer needs it.",
    );
    let attributes = token::attributes().into_iter().chain([revoke.or(false)]);
    // An ephemeral resource is never replaced.
    let attributes = attributes.map(|it| Attribute { change: Change::Update, ..it });
    Schema::new("towline_join_token", DESCRIPTION, attributes)
}

/// Creates the token. Returns its attributes, and the private data for [`close`].
pub(crate) async fn open(
    connection: &Connection,
    stop: &CancellationToken,
    config: &Value,
) -> Result<(Value, Vec<u8>)> {
    let schema = schema();
    let planned = schema.plan(&Value::Null, config);
    if !connection.is_known() {
        let pending = object! { id: PLACEHOLDER, token: PLACEHOLDER };
        return Ok((schema.resolve(&planned, &pending), Vec::new()));
    }

    let op = Operation::new(connection, stop, "create", connection.connect_timeout());
    let created = token::create(&op, &planned).await?;
    let to_revoke = if planned.flag("revoke_on_close") { created.text("id") } else { "" };
    Ok((schema.resolve(&planned, &created), to_revoke.into()))
}

/// Revokes the token if [`open`] asked for that. It does so after an interruption too.
pub(crate) async fn close(connection: &Connection, private: &[u8]) -> Result<()> {
    if private.is_empty() {
        return Ok(());
    }
    let never = CancellationToken::new();
    let op = Operation::new(connection, &never, "delete", REVOKE_TIMEOUT);
    token::revoke(&op, &String::from_utf8_lossy(private)).await
}
