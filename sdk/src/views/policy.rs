//! Views of policies, ceilings, secrets and allowances.

use schemars::JsonSchema;
use serde::Serialize;
use towline_proto::v1;

use super::{non_empty, non_zero};
use crate::admin::{CLUSTER_CEILING, CeilingSpec, Object};

/// A named policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct PolicyView {
    /// Always `towline.policy/1`.
    pub schema: &'static str,
    /// The name.
    pub name: String,
    /// The project in which the name applies.
    pub project: String,
    /// Whether the policy is part of Towline.
    pub built_in: bool,
    /// The TOML document.
    pub document: String,
    /// Number of sandboxes that use the policy.
    pub sandboxes: u32,
    /// Unix time of the last change; null for a built-in policy.
    pub updated_ms: Option<u64>,
}

impl From<&Object<v1::PolicySpec>> for PolicyView {
    fn from(policy: &Object<v1::PolicySpec>) -> Self {
        Self {
            schema: "towline.policy/1",
            name: policy.name.clone(),
            project: policy.project.clone(),
            built_in: policy.status.updated_ms == 0,
            document: policy.spec.document.clone(),
            sandboxes: policy.status.sandboxes,
            updated_ms: non_zero(policy.status.updated_ms),
        }
    }
}

/// An operator's bound on policies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct CeilingView {
    /// Always `towline.ceiling/1`.
    pub schema: &'static str,
    /// The project; null for the cluster's ceiling.
    pub project: Option<String>,
    /// The TOML document.
    pub document: String,
    /// Number of sandboxes that the ceiling applies to.
    pub sandboxes: u32,
    /// Unix time of the last change.
    pub updated_ms: u64,
}

impl From<&Object<CeilingSpec>> for CeilingView {
    fn from(ceiling: &Object<CeilingSpec>) -> Self {
        Self {
            schema: "towline.ceiling/1",
            project: (ceiling.name != CLUSTER_CEILING).then(|| ceiling.name.clone()),
            document: ceiling.spec.document.clone(),
            sandboxes: ceiling.status.sandboxes,
            updated_ms: ceiling.status.updated_ms,
        }
    }
}

/// A secret, without its value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct SecretView {
    /// Always `towline.secret/1`.
    pub schema: &'static str,
    /// The name.
    pub name: String,
    /// The owning project.
    pub project: String,
    /// The hosts that may receive the value.
    pub hosts: Vec<String>,
    /// The template of a header that is set on requests to those hosts.
    pub header: Option<String>,
    /// Number of sandboxes that use the secret.
    pub sandboxes: u32,
    /// Unix time of the last change.
    pub updated_ms: u64,
}

impl From<&Object<v1::SecretSpec>> for SecretView {
    fn from(secret: &Object<v1::SecretSpec>) -> Self {
        Self {
            schema: "towline.secret/1",
            name: secret.name.clone(),
            project: secret.project.clone(),
            hosts: secret.spec.hosts.clone(),
            header: non_empty(&secret.spec.header),
            sandboxes: secret.status.sandboxes,
            updated_ms: secret.status.updated_ms,
        }
    }
}

/// A destination that is allowed for one sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct AllowanceView {
    /// A pattern, as in a policy's `allow`.
    pub pattern: String,
    /// Unix time of the end, which may have passed; null for never.
    pub expires_ms: Option<u64>,
}

impl From<&v1::Allowance> for AllowanceView {
    fn from(allowance: &v1::Allowance) -> Self {
        Self { pattern: allowance.pattern.clone(), expires_ms: non_zero(allowance.expires_ms) }
    }
}
