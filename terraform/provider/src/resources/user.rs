//! `towline_user`.

use towline_sdk::admin::Object;
use towline_sdk::v1::{self, TokenRole};
use towline_sdk::views::token_role;

use super::{Declarative, token};
use crate::schema::{Attribute, Schema, Type};
use crate::value::{Value, object};

const DESCRIPTION: &str = r#"A user, who logs in with a join token that has the same `name`. Destroying a user revokes their certificates and tokens, and fails while they own sandboxes.

```hcl
resource "towline_user" "ada" {
  name    = "ada"
  project = towline_project.ml.name
}
```

Import it by name: `tofu import towline_user.ada ada`."#;

pub(super) struct User;

impl Declarative for User {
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
        ];
        Schema::new("towline_user", DESCRIPTION, attributes)
    }

    fn spec(planned: &Value) -> v1::UserSpec {
        v1::UserSpec { project: planned.text("project").into(), role: token::role(planned).into() }
    }

    fn observe(user: &Object<v1::UserSpec>) -> Value {
        // The cluster may not know the role of a user who has only enrolled.
        let role = Some(user.status.role()).filter(|role| *role != TokenRole::Unspecified);
        object! { project: user.spec.project.as_str(), role: role.map(token_role) }
    }
}
