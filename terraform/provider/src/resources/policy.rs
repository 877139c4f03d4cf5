//! `towline_policy` and `towline_ceiling`.

use tonic::async_trait;
use towline_policy::{Document, built_in, check_policy_name};
use towline_sdk::admin::{CLUSTER_CEILING, CeilingSpec, Expect, Object, ResourceName};
use towline_sdk::v1::{PolicySpec, PolicyStatus};

use super::{
    Resource, delete, expectation, get, identified, import_by, import_in_project, in_project,
    project_attribute, put, with_common_attributes,
};
use crate::diagnostic::{Diagnostic, Result};
use crate::operation::Operation;
use crate::schema::{Attribute, Format, Schema, Type};
use crate::value::{Value, object};

const POLICY: &str = r#"A policy of a project: what its sandboxes may reach, read and spend. A change applies to running sandboxes. Destroying it fails while a sandbox uses it.

```hcl
resource "towline_policy" "corp" {
  name     = "corp"
  document = <<-TOML
    [egress]
    include = ["git", "python"]
    allow   = ["*.corp.example"]
    deny    = ["hr.corp.example"]
  TOML
}
```

Import it as `NAME` or `PROJECT/NAME`: `tofu import towline_policy.corp corp`."#;

const CEILING: &str = r#"An operator's bound on all policies of the cluster or of one project. Users can only narrow it. A change applies to running sandboxes.

```hcl
resource "towline_ceiling" "ml" {
  project  = towline_project.ml.name
  document = <<-TOML
    [limits]
    memory = "64GiB"
  TOML
}
```

Import it by the project's name, or the cluster's as `*`: `tofu import towline_ceiling.ml ml`."#;

/// The name of a policy, which may be built in.
pub(super) const NAME: Type = Type::Text(Format {
    accepts: |text| check_policy_name(text).is_ok(),
    expected: "1 to 63 lower-case letters, digits, `-` or `_`, starting with a letter or digit",
});

pub(super) struct Policy;

#[async_trait(?Send)]
impl Resource for Policy {
    fn schema(&self) -> Schema {
        let name = Attribute::required("name", NAME, "The name, which is not a built-in one.");
        let attributes = [name.replaces(), project_attribute()].into_iter().chain(attributes());
        let schema = Schema::new("towline_policy", POLICY, attributes);
        with_common_attributes(
            schema.with_rules(|config| check_name(config).or_else(|| check_document(config))),
        )
    }

    fn import(&self, id: &str) -> Result<Value> {
        let state = import_in_project(&self.schema(), id)?;
        check_name(&state).map_or(Ok(state), Err)
    }

    async fn read(&self, op: &Operation<'_>, state: &Value) -> Result<Option<Value>> {
        Ok(get(op, &in_project(state)).await?.as_ref().map(observe_policy))
    }

    async fn create(&self, op: &Operation<'_>, planned: &Value, _: &Value) -> Result<Value> {
        let spec = PolicySpec { document: planned.text("document").into() };
        Ok(observe_policy(&put(op, &in_project(planned), spec, Expect::Absent).await?))
    }

    async fn update(
        &self,
        op: &Operation<'_>,
        prior: &Value,
        planned: &Value,
        _: &Value,
    ) -> Result<Value> {
        let spec = PolicySpec { document: planned.text("document").into() };
        Ok(observe_policy(&put(op, &in_project(prior), spec, expectation(prior)).await?))
    }

    async fn delete(&self, op: &Operation<'_>, prior: &Value) -> Result<()> {
        delete::<PolicySpec>(op, &in_project(prior)).await
    }
}

pub(super) struct Ceiling;

#[async_trait(?Send)]
impl Resource for Ceiling {
    fn schema(&self) -> Schema {
        let text = "The project that it bounds. Without it, it bounds the whole cluster.";
        let project = Attribute::optional("project", Type::NAME, text).replaces();
        let schema =
            Schema::new("towline_ceiling", CEILING, [project].into_iter().chain(attributes()));
        with_common_attributes(schema.with_rules(check_document))
    }

    fn import(&self, id: &str) -> Result<Value> {
        match id {
            CLUSTER_CEILING => Ok(Value::empty_map()),
            project => import_by(&self.schema(), "project", project),
        }
    }

    async fn read(&self, op: &Operation<'_>, state: &Value) -> Result<Option<Value>> {
        Ok(get(op, &scope(state)).await?.as_ref().map(observe_ceiling))
    }

    async fn create(&self, op: &Operation<'_>, planned: &Value, _: &Value) -> Result<Value> {
        let spec = CeilingSpec { document: planned.text("document").into() };
        Ok(observe_ceiling(&put(op, &scope(planned), spec, Expect::Absent).await?))
    }

    async fn update(
        &self,
        op: &Operation<'_>,
        prior: &Value,
        planned: &Value,
        _: &Value,
    ) -> Result<Value> {
        let spec = CeilingSpec { document: planned.text("document").into() };
        Ok(observe_ceiling(&put(op, &scope(prior), spec, expectation(prior)).await?))
    }

    async fn delete(&self, op: &Operation<'_>, prior: &Value) -> Result<()> {
        delete::<CeilingSpec>(op, &scope(prior)).await
    }
}

fn attributes() -> [Attribute; 2] {
    [
        Attribute::required("document", Type::Policy, "The TOML document. The plan validates it."),
        Attribute::computed("sandboxes", Type::COUNT, "The number of sandboxes under it.")
            .volatile(),
    ]
}

fn check_name(config: &Value) -> Option<Diagnostic> {
    let name = config.text("name");
    let detail = format!("The policy `{name}` is built in, and cannot change. Use another name.");
    built_in(name).map(|_| Diagnostic::invalid("name", detail))
}

fn check_document(config: &Value) -> Option<Diagnostic> {
    if !config.has("document") {
        return None;
    }
    let error = Document::admit(config.text("document")).err()?;
    Some(Diagnostic::invalid("document", format!("The document is not valid: {error}")))
}

fn scope(ceiling: &Value) -> ResourceName {
    if ceiling.has("project") { ceiling.text("project") } else { CLUSTER_CEILING }.into()
}

fn observe(document: &str, status: &PolicyStatus) -> Value {
    object! { document: document, sandboxes: status.sandboxes }
}

fn observe_policy(Object { name, project, version, spec, status }: &Object<PolicySpec>) -> Value {
    let mut observed = observe(&spec.document, status);
    observed.set("project", project.as_str());
    identified(observed, &format!("{project}/{name}"), *version)
}

fn observe_ceiling(Object { name, version, spec, status, .. }: &Object<CeilingSpec>) -> Value {
    identified(observe(&spec.document, status), name, *version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documents_and_names_are_validated_before_the_apply() {
        let mistakes = |name: &str, document: Value| {
            Policy.schema().validate(&object! { name: name, document: document })
        };
        let typo = mistakes("corp", "[egress]\nalow = []\n".into());
        assert!(
            typo[0].detail.contains("line 2") && typo[0].detail.contains("`allow`"),
            "{typo:?}"
        );
        assert!(mistakes("dev", "".into())[0].detail.contains("built in"));
        assert_eq!(mistakes("corp", Value::Unknown), []);
        assert_eq!(mistakes("corp", "[egress]\nallow = [\"a.example\"]".into()), []);
        assert_eq!(mistakes("corp", "egress.include = ['go']".into()), []);
        assert!(mistakes("corp", "egress.include = ['og']".into())[0].detail.contains("host list"));
        assert_eq!(Ceiling.schema().validate(&object! { document: "[" }).len(), 1);
        assert!(Policy.import("ml/public").is_err());
    }
}
