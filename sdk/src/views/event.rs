//! Views of sandbox events.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::Serialize;
use towline_proto::events::{self, Value};
use towline_proto::v1::{self, EgressProtocol, feed_entry::What};

/// An entry of a node's event feed, or a phase change that the control plane committed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct EventView {
    /// Always `towline.event/1`.
    pub schema: &'static str,
    /// The position in the feed. Absent for phase changes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sequence: Option<u64>,
    /// Unix time of the event.
    pub unix_ms: u64,
    /// The kind of event and its fields.
    #[serde(flatten)]
    pub kind: EventKind,
    /// The event's name, such as `process.start` or `file.write`.
    pub name: &'static str,
    /// The party that reported it: `node`, `guest`, `agent`, `client` or `control-plane`.
    pub source: &'static str,
    /// A description in one line, without control characters.
    pub summary: String,
    /// The details, under OpenTelemetry's attribute names where it has them.
    pub attributes: BTreeMap<String, AttributeView>,
}

/// The value of an attribute.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum AttributeView {
    /// A text.
    Text(String),
    /// A whole number.
    Integer(i64),
    /// A flag.
    Flag(bool),
    /// A list of texts.
    List(Vec<String>),
}

impl From<Value> for AttributeView {
    fn from(value: Value) -> Self {
        match value {
            Value::Text(text) => Self::Text(text),
            Value::Integer(number) => Self::Integer(number),
            Value::Flag(flag) => Self::Flag(flag),
            Value::List(list) => Self::List(list),
        }
    }
}

/// The payload of an event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "snake_case")]
#[non_exhaustive]
pub enum EventKind {
    /// A decision of the network policy.
    Egress(EgressView),
    /// A message from the node.
    Note {
        /// The message.
        text: String,
    },
    /// A change of the sandbox's state.
    Phase {
        /// The observed phase.
        phase: String,
        /// The desired state.
        desired: String,
        /// The node's explanation of the phase; may be empty.
        reason: String,
    },
    /// An event that a newer node added.
    Unknown,
    /// A call through the MCP gateway.
    Mcp(McpCallView),
    /// The start or exit of a command.
    Exec,
    /// The start or exit of a process.
    Process,
    /// A change of a file.
    File,
    /// A connection that a process began.
    Connect,
    /// A listener, or a client's use of a port.
    Port,
    /// Files that sync or a copy moved.
    Sync,
    /// Telemetry of a program in the sandbox.
    Agent,
    /// A match of a policy's rule on events.
    Alert,
    /// A count of events that are missing.
    Dropped,
}

impl EventView {
    const SCHEMA: &str = "towline.event/1";

    /// Returns the sandbox's latest phase change as an event.
    pub fn phase_change(sandbox: &v1::Sandbox) -> Self {
        let reason = sandbox.observed.as_ref().map(|observed| observed.reason.clone());
        let kind = EventKind::Phase {
            phase: super::phase(sandbox),
            desired: super::desired(sandbox),
            reason: reason.unwrap_or_default(),
        };
        Self {
            schema: Self::SCHEMA,
            sequence: None,
            unix_ms: sandbox.since_ms,
            kind,
            name: "sandbox.phase",
            source: "control-plane",
            summary: format!("phase {}", super::phase(sandbox)),
            attributes: BTreeMap::new(),
        }
    }
}

impl From<&v1::FeedEntry> for EventView {
    fn from(entry: &v1::FeedEntry) -> Self {
        let kind = match &entry.what {
            Some(What::Egress(decision)) => EventKind::Egress(decision.into()),
            Some(What::Note(text)) => EventKind::Note { text: text.clone() },
            Some(What::Mcp(call)) => EventKind::Mcp(call.into()),
            Some(What::Command(_)) => EventKind::Exec,
            Some(What::Process(_)) => EventKind::Process,
            Some(What::File(_)) => EventKind::File,
            Some(What::Connect(_)) => EventKind::Connect,
            Some(What::Port(_)) => EventKind::Port,
            Some(What::Sync(_)) => EventKind::Sync,
            Some(What::Agent(_)) => EventKind::Agent,
            Some(What::Alert(_)) => EventKind::Alert,
            Some(What::Dropped(_)) => EventKind::Dropped,
            None => EventKind::Unknown,
        };

        let attributes = events::attributes(entry).into_iter();
        Self {
            schema: Self::SCHEMA,
            sequence: Some(entry.sequence),
            unix_ms: entry.unix_ms,
            kind,
            name: events::name(entry),
            source: events::source_name(entry),
            summary: crate::human::printable(&events::summary(entry)),
            attributes: attributes.map(|(name, value)| (name.into_owned(), value.into())).collect(),
        }
    }
}

/// A call through the MCP gateway, as the gateway reported it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct McpCallView {
    /// The server's name in the catalog, or `gateway` for the gateway's own tools.
    pub server: String,
    /// The tool's name.
    pub tool: String,
    /// Whether the policy allowed the call.
    pub allowed: bool,
    /// The rule that decided.
    pub rule: String,
    /// The reason why an allowed call failed; may be empty.
    pub error: String,
    /// The time that the call took, including a start of the server.
    pub duration_ms: u64,
}

impl From<&v1::McpCall> for McpCallView {
    fn from(call: &v1::McpCall) -> Self {
        let v1::McpCall { server, tool, allowed, rule, error, duration_ms } = call.clone();
        Self { server, tool, allowed, rule, error, duration_ms }
    }
}

/// A decision of the network policy about outbound traffic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct EgressView {
    /// `tcp`, `udp`, or `lookup` for a DNS query.
    pub protocol: &'static str,
    /// The destination's host name or address.
    pub target: String,
    /// The destination port.
    pub port: u32,
    /// The address that the host name resolved to; may be empty.
    pub address: String,
    /// Whether the traffic was allowed.
    pub allowed: bool,
    /// The rule that matched.
    pub rule: String,
    /// A change that would allow the traffic.
    pub hint: String,
    /// Number of identical decisions that this one represents.
    pub count: u32,
    /// Whether the connection waits for approval. A later event has the outcome.
    pub held: bool,
    /// The method of an HTTP request; may be empty.
    pub method: String,
    /// The path of an HTTP request, without its query; may be empty.
    pub path: String,
    /// A secret that was substituted or, unless `allowed`, whose placeholder was sent to a host that
    /// may not receive it; may be empty.
    pub secret: String,
}

impl From<&v1::EgressDecision> for EgressView {
    fn from(decision: &v1::EgressDecision) -> Self {
        Self {
            protocol: match decision.protocol() {
                EgressProtocol::Tcp => "tcp",
                EgressProtocol::Udp => "udp",
                EgressProtocol::Unspecified => "lookup",
            },
            target: decision.target.clone(),
            port: decision.port,
            address: decision.address.clone(),
            allowed: decision.allowed,
            rule: decision.rule.clone(),
            hint: decision.hint.clone(),
            count: decision.count,
            held: decision.held,
            method: decision.method.clone(),
            path: decision.path.clone(),
            secret: decision.secret.clone(),
        }
    }
}
