//! A sandbox as E2B's SDKs see it.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use serde::Serialize;
use towline_proto::ids::SandboxId;
use towline_proto::lifecycle::{Lifecycle, Target};
use towline_proto::shares;
use towline_proto::start_command::TEMPLATE_KEY;
use towline_proto::v1::{self, image_ref::Source};

/// The version of E2B's guest server whose features the guest agent has. The SDKs check it.
pub(super) const ENVD_VERSION: &str = "0.6.4";
/// The start of the metadata's keys that belong to Towline, and that responses omit.
pub(super) const RESERVED_PREFIX: &str = "towline.";
/// The policy without a network.
pub(super) const NO_NETWORK: &str = "none";
/// The end of a sandbox without a timeout: the start of the year 3000.
const NEVER_MS: u64 = 32_503_680_000_000;

/// The state of a sandbox that exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum State {
    /// It runs or starts.
    Running,
    /// It is asleep, paused or stopped, or has failed. Connecting starts it.
    Paused,
}

/// Returns a sandbox's state, or `None` if it is lost or being removed.
pub(super) fn state(sandbox: &v1::Sandbox) -> Option<State> {
    let runs = match sandbox.lifecycle() {
        Lifecycle::Lost | Lifecycle::Deleting => return None,
        Lifecycle::Running | Lifecycle::Resuming => true,
        Lifecycle::Starting | Lifecycle::Stopping => sandbox.desired() == v1::Desired::Running,
        // A move is none of the caller's doing, and a connection waits for its end.
        Lifecycle::Moving(target, _)
        | Lifecycle::Restoring(target)
        | Lifecycle::Unreachable(target) => target == Target::Running,
        Lifecycle::Pausing
        | Lifecycle::Paused(_)
        | Lifecycle::FallingAsleep(_)
        | Lifecycle::Asleep(..)
        | Lifecycle::Stopped
        | Lifecycle::Failed
        | Lifecycle::Leaving
        | Lifecycle::Arriving => false,
    };
    Some(if runs { State::Running } else { State::Paused })
}

/// Returns the id that is also part of the sandbox's host names.
pub(super) fn id(sandbox: &v1::Sandbox) -> String {
    SandboxId::try_from(sandbox.id.as_slice()).map(shares::short_id).unwrap_or_default()
}

/// Returns the sandbox's template, which is its image if `tow` has created it.
pub(super) fn template(sandbox: &v1::Sandbox) -> &str {
    let Some(spec) = &sandbox.spec else { return "" };
    let image = spec.image.as_ref().and_then(|image| image.source.as_ref());
    match (spec.metadata.get(TEMPLATE_KEY), image) {
        (Some(name), _) | (None, Some(Source::Oci(name))) => name,
        _ => "local",
    }
}

/// Returns whether the sandbox's ports need no token.
pub(super) fn is_public(sandbox: &v1::Sandbox, address: &v1::Ingress) -> bool {
    address.allows_public && sandbox.shares.iter().any(|share| share.port == 0 && share.public)
}

/// Returns the way in which the sandbox pauses at its timeout, if it does.
pub(super) fn auto_pause(sandbox: &v1::Sandbox) -> Option<v1::SleepOptions> {
    sandbox.spec.as_ref()?.sleep.as_ref()?.at_timeout
}

/// Formats a time as in RFC 3339.
pub(super) fn time(unix_ms: u64) -> String {
    let since_epoch = Duration::from_millis(unix_ms.min(NEVER_MS));
    humantime::format_rfc3339_millis(UNIX_EPOCH + since_epoch).to_string()
}

/// The fields of every response with a sandbox.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Summary {
    #[serde(rename = "sandboxID")]
    sandbox_id: String,
    #[serde(rename = "templateID")]
    template_id: String,
    #[serde(rename = "clientID")]
    client_id: &'static str,
    alias: String,
    envd_version: &'static str,
    domain: String,
    cpu_count: u32,
    #[serde(rename = "memoryMB")]
    memory_mb: u64,
}

impl Summary {
    fn new(sandbox: &v1::Sandbox, address: &v1::Ingress) -> Self {
        let shape = sandbox.spec.as_ref().and_then(|spec| spec.shape).unwrap_or_default();
        Self {
            sandbox_id: id(sandbox),
            template_id: template(sandbox).to_owned(),
            client_id: "towline",
            alias: template(sandbox).to_owned(),
            envd_version: ENVD_VERSION,
            domain: address.domain.clone(),
            cpu_count: shape.cpus,
            memory_mb: shape.memory_mib,
        }
    }
}

/// A running sandbox with the tokens for its commands, files and ports.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Connection {
    #[serde(flatten)]
    summary: Summary,
    envd_access_token: String,
    traffic_access_token: String,
}

impl Connection {
    pub(super) fn new(
        sandbox: &v1::Sandbox,
        address: &v1::Ingress,
        share: v1::CreateShareResponse,
    ) -> Self {
        Self {
            summary: Summary::new(sandbox, address),
            envd_access_token: share.access_token,
            traffic_access_token: share.token,
        }
    }
}

/// The description of a sandbox.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Detail {
    #[serde(flatten)]
    summary: Summary,
    state: State,
    started_at: String,
    end_at: String,
    #[serde(rename = "diskSizeMB")]
    disk_size_mb: u64,
    metadata: BTreeMap<String, String>,
    allow_internet_access: bool,
    network: Network,
    lifecycle: TimeoutTerms,
    /// These two are always null, but the SDK requires them.
    paused_retention_seconds: (),
    expires_at: (),
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Network {
    allow_out: Vec<String>,
    allow_public_traffic: bool,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct TimeoutTerms {
    on_timeout: &'static str,
    auto_resume: bool,
}

impl Detail {
    pub(super) fn new(sandbox: &v1::Sandbox, address: &v1::Ingress) -> Self {
        let mut spec = sandbox.spec.clone().unwrap_or_default();
        spec.metadata.retain(|key, _| !key.starts_with(RESERVED_PREFIX));
        let state = state(sandbox).unwrap_or(State::Paused);
        let end_ms = match (sandbox.expires_ms, state) {
            (0, State::Running) => NEVER_MS,
            (0, State::Paused) => sandbox.since_ms,
            (expires_ms, _) => expires_ms,
        };
        let auto_pause = auto_pause(sandbox);
        let is_killed = spec.remove_on_timeout && auto_pause.is_none();

        Self {
            summary: Summary::new(sandbox, address),
            state,
            started_at: time(sandbox.created_ms),
            end_at: time(end_ms),
            disk_size_mb: spec.shape.unwrap_or_default().disk_mib,
            metadata: spec.metadata,
            allow_internet_access: spec.policy != NO_NETWORK
                && spec.restriction.as_ref().is_none_or(|only| !only.allow.is_empty()),
            network: Network {
                allow_out: spec.restriction.map_or(spec.allow, |only| only.allow),
                allow_public_traffic: is_public(sandbox, address),
            },
            lifecycle: TimeoutTerms {
                on_timeout: if is_killed { "kill" } else { "pause" },
                auto_resume: auto_pause.is_some_and(|options| !options.until_started),
            },
            paused_retention_seconds: (),
            expires_at: (),
        }
    }
}
