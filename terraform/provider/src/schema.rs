//! Schemas. One declaration of a block's attributes drives its validation, its plans, the schema that
//! Terraform receives and its reference page.

mod plan;
#[cfg(test)]
mod tests;
mod types;
mod wire;

use std::time::Duration;

use crate::diagnostic::Diagnostic;
use crate::value::Value;

pub(crate) use types::{Format, Type};

/// The version of all state formats. Adding or removing an attribute does not change it.
pub(crate) const STATE_VERSION: i64 = 0;
/// The default of `timeouts.create`, `timeouts.update` and `timeouts.delete`.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(600);
/// The default of `timeouts.read`. A plan should not hang on a cluster that is down.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// The schema of the provider, a resource, a data source or an ephemeral resource.
pub(crate) struct Schema {
    pub(crate) name: &'static str,
    /// Markdown.
    pub(crate) description: &'static str,
    pub(crate) attributes: Vec<Attribute>,
    /// Checks that involve several attributes. Any of them may be unknown.
    pub(crate) rules: fn(&Value) -> Option<Diagnostic>,
}

/// The origin of an attribute's value.
#[derive(PartialEq)]
pub(crate) enum Origin {
    Required,
    Optional,
    /// The configuration, else this value.
    Default(Value),
    /// The configuration, else the cluster.
    OptionalComputed,
    Computed,
}

/// The effect of changing an attribute.
#[derive(Clone, Copy)]
pub(crate) enum Change {
    Update,
    /// Only the state changes, because the cluster does not know the attribute.
    Local,
    Replace,
    /// A replacement if the function accepts the prior value, and otherwise an update.
    ReplaceIf(fn(&Value) -> bool),
    /// An update if the function accepts the prior and the planned resource, and otherwise a
    /// replacement.
    UpdateIf(fn(&Value, &Value) -> bool),
}

pub(crate) struct Attribute {
    pub(crate) name: &'static str,
    pub(crate) kind: Type,
    pub(crate) description: &'static str,
    pub(crate) origin: Origin,
    pub(crate) change: Change,
    /// Whether any update may change the computed value.
    pub(crate) is_volatile: bool,
    pub(crate) is_sensitive: bool,
    /// Whether the value is absent from plans and states.
    pub(crate) is_write_only: bool,
}

impl Attribute {
    pub(crate) fn optional(name: &'static str, kind: Type, description: &'static str) -> Self {
        Self {
            name,
            kind,
            description,
            origin: Origin::Optional,
            change: Change::Update,
            is_volatile: false,
            is_sensitive: false,
            is_write_only: false,
        }
    }

    pub(crate) fn required(name: &'static str, kind: Type, description: &'static str) -> Self {
        Self { origin: Origin::Required, ..Self::optional(name, kind, description) }
    }

    pub(crate) fn computed(name: &'static str, kind: Type, description: &'static str) -> Self {
        Self { origin: Origin::Computed, ..Self::optional(name, kind, description) }
    }

    /// Returns a computed attribute that any update may change.
    pub(crate) fn status(name: &'static str, kind: Type, description: &'static str) -> Self {
        Self::computed(name, kind, description).volatile()
    }

    pub(crate) fn or(self, default: impl Into<Value>) -> Self {
        Self { origin: Origin::Default(default.into()), ..self }
    }

    pub(crate) fn or_computed(self) -> Self {
        Self { origin: Origin::OptionalComputed, ..self }
    }

    pub(crate) fn replaces(self) -> Self {
        Self { change: Change::Replace, ..self }
    }

    pub(crate) fn replaces_if(self, accepts_prior: fn(&Value) -> bool) -> Self {
        Self { change: Change::ReplaceIf(accepts_prior), ..self }
    }

    pub(crate) fn updates_if(self, accepts: fn(&Value, &Value) -> bool) -> Self {
        Self { change: Change::UpdateIf(accepts), ..self }
    }

    pub(crate) fn local(self) -> Self {
        Self { change: Change::Local, ..self }
    }

    pub(crate) fn volatile(self) -> Self {
        Self { is_volatile: true, ..self }
    }

    pub(crate) fn sensitive(self) -> Self {
        Self { is_sensitive: true, ..self }
    }

    pub(crate) fn write_only(self) -> Self {
        Self { is_write_only: true, ..self.sensitive() }
    }

    /// Returns the `timeouts` block of a resource.
    pub(crate) fn timeouts() -> Self {
        let attributes = vec![
            Self::optional(
                "create",
                Type::TIMEOUT,
                "Time limit for creating it. The default is `10m`.",
            ),
            Self::optional(
                "read",
                Type::TIMEOUT,
                "Time limit for refreshing it. The default is `30s`.",
            ),
            Self::optional(
                "update",
                Type::TIMEOUT,
                "Time limit for changing it. The default is `10m`.",
            ),
            Self::optional(
                "delete",
                Type::TIMEOUT,
                "Time limit for destroying it. The default is `10m`.",
            ),
        ];
        Self::optional("timeouts", Type::Block(attributes), "Time limits of operations.").local()
    }
}

impl Schema {
    pub(crate) fn new(
        name: &'static str,
        description: &'static str,
        attributes: impl IntoIterator<Item = Attribute>,
    ) -> Self {
        Self { name, description, attributes: attributes.into_iter().collect(), rules: |_| None }
    }

    pub(crate) fn with_rules(self, rules: fn(&Value) -> Option<Diagnostic>) -> Self {
        Self { rules, ..self }
    }

    /// Returns the mistakes in a configuration. Unknown values pass, because Terraform validates
    /// again when they are known.
    pub(crate) fn validate(&self, config: &Value) -> Vec<Diagnostic> {
        let mut mistakes = types::check_all(&self.attributes, config);
        if mistakes.is_empty() {
            mistakes.extend((self.rules)(config));
        }
        mistakes
    }

    /// Returns a mistake in the value of one attribute.
    pub(crate) fn check_attribute(&self, name: &str, value: &Value) -> Option<Diagnostic> {
        types::check(self.attributes.iter().find(|attribute| attribute.name == name)?, value).pop()
    }
}

/// Returns the time limit that a resource sets for `action`, or the default.
pub(crate) fn timeout(resource: &Value, action: &str) -> Duration {
    let default = if action == "read" { READ_TIMEOUT } else { CHANGE_TIMEOUT };
    resource.get("timeouts").get(action).as_duration().unwrap_or(default)
}
