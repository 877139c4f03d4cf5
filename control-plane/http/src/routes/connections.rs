//! Connections that were blocked or wait for approval, and the allowances that let them through.

use std::collections::HashMap;
use std::time::Duration;

use axum::Json;
use axum::extract::Query;
use futures_util::StreamExt as _;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use towline_control_core::Inventory;
use towline_policy::{Document, Host, Pattern, Request, Rules, Verdict};
use towline_proto::ids::SandboxId;
use towline_proto::lifecycle::Lifecycle;
use towline_proto::v1::{self, EgressDecision, EgressProtocol, FeedEntry};
use towline_sdk::ids::id_text;
use towline_sdk::views::EgressView;
use towline_sdk::{Client, connections, feed};
use utoipa::IntoParams;
use utoipa_axum::routes;

use super::Routes;
use super::sandboxes::{NamedSandbox, SandboxItem, SandboxPath};
use crate::auth::User;
use crate::error::{ApiError, Reply};
use crate::openapi as doc;

/// Maximum number of blocked connections in a response.
const BLOCKED_MAX: usize = 200;
/// Maximum number of sandboxes whose feeds are read for approvals, and of concurrent reads.
const ASKING_MAX: usize = 128;
const READS_MAX: usize = 32;
/// Timeout for reading the connections of one sandbox that wait for approval.
const READ_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) fn router() -> Routes {
    Routes::new()
        .routes(routes!(list_connections))
        .routes(routes!(add_allowance, remove_allowance))
        .routes(routes!(list_approvals))
}

/// A connection that was blocked or is held.
#[derive(Serialize, JsonSchema)]
struct Connection {
    #[serde(flatten)]
    decision: EgressView,
    /// Unix time of the latest attempt.
    unix_ms: u64,
    /// The allowance that lets it through. Null if none would, as under a `deny` rule.
    pattern: Option<String>,
}

impl Connection {
    fn new((unix_ms, decision): &(u64, EgressDecision)) -> Self {
        Self { decision: decision.into(), unix_ms: *unix_ms, pattern: pattern(decision) }
    }
}

/// Returns the pattern for exactly this destination. The sandbox chose its name, so it never
/// becomes a wildcard.
fn pattern(decision: &EgressDecision) -> Option<String> {
    let port = Some(u16::try_from(decision.port).ok()?).filter(|port| *port != 0);
    let text = Pattern::of(&Host::parse(&decision.target).ok()?, port).to_string();
    if decision.secret.is_empty() && Pattern::parse(&text).is_ok() { Some(text) } else { None }
}

/// Returns whether the rules permit the traffic of an earlier decision.
fn permits(rules: &Rules, decision: &EgressDecision) -> bool {
    let (Ok(host), Ok(port)) = (Host::parse(&decision.target), u16::try_from(decision.port)) else {
        return false;
    };
    let host = &host;
    let method = decision.method.as_str();
    let path = decision.path.as_str();
    let request = match decision.protocol() {
        EgressProtocol::Unspecified => Request::Lookup { host },
        _ if !method.is_empty() => Request::Http { host, port, method, path },
        protocol => Request::Connect { host, port, udp: protocol == EgressProtocol::Udp },
    };
    rules.decide(request, 0).verdict == Verdict::Allow
}

/// Lists blocked connections, with a pattern where an allowance changes the policy's verdict.
fn explain(mut access: v1::SandboxAccess, blocked: &[(u64, EgressDecision)]) -> Vec<Connection> {
    let without = Rules::new(&access).unwrap_or_else(|_| Rules::closed());
    let patterns = blocked.iter().filter_map(|(_, decision)| pattern(decision));
    access.allowances = patterns.map(|pattern| v1::Allowance { pattern, expires_ms: 0 }).collect();
    let with = Rules::new(&access).unwrap_or_else(|_| Rules::closed());

    let explained = blocked.iter().map(|entry| {
        let (_, decision) = entry;
        let would_help = !permits(&without, decision) && permits(&with, decision);
        if would_help {
            Connection::new(entry)
        } else {
            Connection { pattern: None, ..Connection::new(entry) }
        }
    });
    explained.collect()
}

fn awaiting_approval(entries: &[FeedEntry]) -> Vec<Connection> {
    let now_ms = towline_sdk::human::now_ms();
    connections::held(entries, now_ms).iter().rev().map(Connection::new).collect()
}

async fn decisions(client: &Client, sandbox: &v1::Sandbox) -> towline_sdk::Result<Vec<FeedEntry>> {
    feed::read(&client.connect(sandbox).await?, 0).await
}

fn policy(sandbox: &v1::Sandbox) -> &str {
    sandbox.spec.as_ref().map_or("", |spec| spec.policy.as_str())
}

/// The connections of a sandbox that did not get through, newest first.
#[derive(Serialize, JsonSchema)]
pub(crate) struct Connections {
    /// The latest 200 that were blocked.
    blocked: Vec<Connection>,
    /// Those that wait for approval.
    held: Vec<Connection>,
}

/// Lists a sandbox's blocked and held connections.
#[utoipa::path(get, path = "/sandboxes/{sandbox}/connections", tag = "Policies", params(SandboxPath),
    responses((status = 200, description = "The connections.", body = doc::Connections)))]
async fn list_connections(NamedSandbox(user, sandbox): NamedSandbox) -> Reply<Connections> {
    let entries = decisions(&user.client, &sandbox).await?;
    let listed = user.scan(move |inventory| {
        let [cluster_ceiling, project_ceiling, document] =
            inventory.documents(&sandbox.project, policy(&sandbox)).map(str::to_owned);
        let access = v1::SandboxAccess {
            policy: policy(&sandbox).to_owned(),
            project: sandbox.project.clone(),
            cluster_ceiling,
            project_ceiling,
            document,
            ..Default::default()
        };
        let newest = connections::blocked(&entries).into_iter().rev().take(BLOCKED_MAX);
        Connections {
            blocked: explain(access, &newest.collect::<Vec<_>>()),
            held: awaiting_approval(&entries),
        }
    });
    listed.await.map(Json)
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct AllowRequest {
    /// A host, `*.domain`, address or range, with an optional port.
    pattern: String,
    /// Seconds after which the allowance ends; never if absent or 0.
    ttl_s: Option<u64>,
}

fn parse_pattern(text: &str) -> Result<String, ApiError> {
    let pattern = Pattern::parse(text).map_err(|error| ApiError::invalid(error.to_string()))?;
    Ok(pattern.to_string())
}

/// Allows a destination for a sandbox, which also approves its held connections.
#[utoipa::path(post, path = "/sandboxes/{sandbox}/allowances", tag = "Policies", params(SandboxPath),
    request_body = doc::AllowRequest,
    responses((status = 200, description = "The sandbox.", body = doc::Sandbox)))]
async fn add_allowance(
    NamedSandbox(user, sandbox): NamedSandbox,
    Json(request): Json<AllowRequest>,
) -> Reply<SandboxItem> {
    let pattern = parse_pattern(&request.pattern)?;
    let ttl = request.ttl_s.filter(|seconds| *seconds != 0).map(Duration::from_secs);
    let changed = user.client.set_allowance(&sandbox, &pattern, ttl).await?;
    SandboxItem::reply(&user, &changed).await
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct AllowanceQuery {
    /// The pattern of the allowance.
    pattern: String,
}

/// Removes an allowance.
#[utoipa::path(delete, path = "/sandboxes/{sandbox}/allowances", tag = "Policies",
    params(SandboxPath, AllowanceQuery),
    responses((status = 200, description = "The sandbox.", body = doc::Sandbox)))]
async fn remove_allowance(
    NamedSandbox(user, sandbox): NamedSandbox,
    Query(query): Query<AllowanceQuery>,
) -> Reply<SandboxItem> {
    let changed = user.client.remove_allowance(&sandbox, &parse_pattern(&query.pattern)?).await?;
    SandboxItem::reply(&user, &changed).await
}

/// A held connection and its sandbox.
#[derive(Serialize, JsonSchema)]
struct Approval {
    #[serde(flatten)]
    connection: Connection,
    sandbox_id: String,
    /// The sandbox's name.
    sandbox: String,
    project: String,
    owner: String,
}

/// The connections that wait for approval.
#[derive(Serialize, JsonSchema)]
pub(crate) struct Approvals {
    /// Newest first.
    items: Vec<Approval>,
    /// The number of sandboxes that may hold more: their node did not respond, or they are not
    /// among the newest 128 with an `ask` rule.
    unread: usize,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct ApprovalQuery {
    /// Operators only: include other users' sandboxes. The audit log records access to them.
    all: Option<bool>,
}

/// Returns the newest running sandboxes that an `ask` rule applies to, and the number of all.
fn asking(inventory: &Inventory, all: bool) -> (Vec<v1::Sandbox>, usize) {
    let mut asks_by_policy = HashMap::new();
    let mut sandboxes = Vec::new();
    for (record, sandbox) in inventory.sandboxes() {
        let project = sandbox.project.as_str();
        let name = policy(sandbox);
        if (all || sandbox.owner == inventory.user.name)
            && *asks_by_policy
                .entry((project, name))
                .or_insert_with(|| has_ask_rule(inventory, project, name))
            && Lifecycle::with_phase(sandbox, inventory.phase(record)).is_running()
        {
            sandboxes.push(sandbox);
        }
    }
    (sandboxes.iter().rev().take(ASKING_MAX).copied().cloned().collect(), sandboxes.len())
}

/// Returns whether a policy or one of its ceilings has an `ask` rule.
fn has_ask_rule(inventory: &Inventory, project: &str, policy: &str) -> bool {
    let documents = inventory.documents(project, policy);
    documents.iter().any(|text| Document::parse(text).is_ok_and(|document| document.asks()))
}

async fn approvals_of(client: Client, sandbox: v1::Sandbox) -> Option<Vec<Approval>> {
    let entries =
        tokio::time::timeout(READ_TIMEOUT, decisions(&client, &sandbox)).await.ok()?.ok()?;
    let approvals = awaiting_approval(&entries).into_iter().map(|connection| Approval {
        connection,
        sandbox_id: id_text::<SandboxId>(&sandbox.id),
        sandbox: towline_sdk::sandboxes::name(&sandbox),
        project: sandbox.project.clone(),
        owner: sandbox.owner.clone(),
    });
    Some(approvals.collect())
}

/// Lists the held connections of the caller's sandboxes.
#[utoipa::path(get, path = "/approvals", tag = "Policies", params(ApprovalQuery),
    responses((status = 200, description = "The connections.", body = doc::Approvals)))]
async fn list_approvals(user: User, Query(query): Query<ApprovalQuery>) -> Reply<Approvals> {
    let all = query.all.unwrap_or_default();
    let (sandboxes, total) = user.scan(move |inventory| asking(inventory, all)).await?;

    let reads: Vec<_> =
        sandboxes.into_iter().map(|sandbox| approvals_of(user.client.clone(), sandbox)).collect();
    let read: Vec<_> =
        futures_util::stream::iter(reads).buffer_unordered(READS_MAX).collect().await;

    let unread = total - read.iter().flatten().count();
    let mut items: Vec<Approval> = read.into_iter().flatten().flatten().collect();
    items.sort_by_key(|approval| std::cmp::Reverse(approval.connection.unix_ms));
    Ok(Json(Approvals { items, unread }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_allowance_that_would_help_is_offered() {
        let access = v1::SandboxAccess {
            policy: "own".into(),
            document: "[egress]\nallow = ['open.example']\ndeny = ['denied.example']".into(),
            ..Default::default()
        };
        let targets = ["new.example", "denied.example", "open.example", "*.example", "*", "<b>"];
        let blocked = targets.map(|target| {
            let protocol = EgressProtocol::Tcp.into();
            let target = target.into();
            (0, EgressDecision { protocol, target, port: 443, ..Default::default() })
        });
        let offered = explain(access, &blocked).into_iter().filter_map(|it| it.pattern);
        assert_eq!(offered.collect::<Vec<_>>(), ["new.example:443"]);
    }
}
