//! `towline_user`.

use tonic::async_trait;
use towline_sdk::admin::Object;
use towline_sdk::v1::{self, TokenRole};
use towline_sdk::views::token_role;

use super::{Declarative, Resource, token};
use crate::diagnostic::{Diagnostic, Result};
use crate::operation::Operation;
use crate::schema::{Attribute, Schema, Type};
use crate::value::{Value, object};

const DESCRIPTION: &str = r#"A user, who logs in with a join token that has the same `name`. Destroying a user revokes their certificates and tokens, and fails while they own sandboxes.

A user whom `tow access revoke` has revoked stays in the state, and stays revoked: no apply creates them again, changes them or gives them a token.

```hcl
resource "towline_user" "ada" {
  name    = "ada"
  project = towline_project.ml.name
}
```

Import it by name: `tofu import towline_user.ada ada`."#;

/// A user, who may be revoked. The declarative API reports a revoked user as missing, and a write
/// would let them back in.
pub(super) struct User;

#[async_trait(?Send)]
impl Resource for User {
    fn schema(&self) -> Schema {
        ActiveUser.schema()
    }

    fn import(&self, id: &str) -> Result<Value> {
        ActiveUser.import(id)
    }

    async fn read(&self, op: &Operation<'_>, state: &Value) -> Result<Option<Value>> {
        let name = state.text("name");
        match ActiveUser.read(op, state).await? {
            None if is_revoked(op, name).await? => Ok(Some(object! { id: name, revoked: true })),
            observed => Ok(observed),
        }
    }

    async fn create(&self, op: &Operation<'_>, planned: &Value, config: &Value) -> Result<Value> {
        ActiveUser.create(op, planned, config).await
    }

    async fn update(
        &self,
        op: &Operation<'_>,
        prior: &Value,
        planned: &Value,
        config: &Value,
    ) -> Result<Value> {
        let name = prior.text("name");
        let project = planned.text("project");
        check_not_revoked(op, name).await?;
        let observed = ActiveUser.update(op, prior, planned, config).await?;
        if project != prior.text("project") {
            op.progress.replace(Some(observed.clone()));
            warn_of_left_behind(op, name, project).await?;
        }
        Ok(observed)
    }

    async fn delete(&self, op: &Operation<'_>, prior: &Value) -> Result<()> {
        ActiveUser.delete(op, prior).await
    }
}

pub(super) async fn is_revoked(op: &Operation<'_>, name: &str) -> Result<bool> {
    op.call(async |cluster| cluster.admin.is_revoked(name).await).await
}

/// Refuses a write that would let a revoked user back in.
pub(super) async fn check_not_revoked(op: &Operation<'_>, name: &str) -> Result<()> {
    if !is_revoked(op, name).await? {
        return Ok(());
    }
    Err(Diagnostic::error("User is revoked", format!("An operator has revoked `{name}`.")).hint(
        "Remove the user and their tokens from the configuration, or let them back in with `tow \
         project add-user`.",
    ))
}

async fn warn_of_left_behind(op: &Operation<'_>, name: &str, project: &str) -> Result<()> {
    let holdings = op.call(async |cluster| cluster.admin.left_behind(name, project).await).await?;
    if !holdings.is_empty() {
        let list = holdings.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        let detail = format!("These have no network or secrets since `{name}` has moved: {list}.");
        let hint = format!("`tow access transfer {name} USER` hands them to another member.");
        op.warnings.borrow_mut().push(Diagnostic::warning("Left behind", detail).hint(&hint));
    }
    Ok(())
}

/// A user who is not revoked.
struct ActiveUser;

impl Declarative for ActiveUser {
    type Spec = v1::UserSpec;
    const KEY: &'static str = "name";

    fn describe() -> Schema {
        let roles = Type::Choice(&["user", "operator"]);
        let attributes = [
            Attribute::required("name", Type::IDENTITY, "The name.").replaces(),
            Attribute::optional("project", Type::NAME, "The project of their new sandboxes.")
                .or("default"),
            Attribute::optional("role", roles, "The role. A change takes effect at once.")
                .or("user"),
            Attribute::computed("revoked", Type::Bool, "Whether an operator has revoked them."),
        ];
        Schema::new("towline_user", DESCRIPTION, attributes)
    }

    fn spec(planned: &Value) -> v1::UserSpec {
        v1::UserSpec { project: planned.text("project").into(), role: token::role(planned).into() }
    }

    fn observe(user: &Object<v1::UserSpec>) -> Value {
        // The cluster may not know the role of a user who has only enrolled.
        let role = Some(user.status.role()).filter(|role| *role != TokenRole::Unspecified);
        object! { project: user.spec.project.as_str(), role: role.map(token_role), revoked: false }
    }
}
