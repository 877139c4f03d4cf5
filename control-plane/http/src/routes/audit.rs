//! The audit log.

use axum::Json;
use axum::extract::Query;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use towline_proto::v1;
use towline_sdk::views::AuditEntryView;
use utoipa::IntoParams;
use utoipa_axum::routes;

use super::Routes;
use crate::auth::User;
use crate::error::Reply;
use crate::{openapi as doc, page};

pub(super) fn router() -> Routes {
    Routes::new().routes(routes!(list_audit))
}

/// A part of the audit log, newest first.
#[derive(Serialize, JsonSchema)]
pub(crate) struct AuditPage {
    items: Vec<AuditEntryView>,
    /// The value of `after` for the next page; null on the last one.
    next: Option<String>,
    /// Whether the cluster records new entries.
    enabled: bool,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct AuditQuery {
    /// The user who acted, or for whom a token or a node acted.
    actor: Option<String>,
    /// An action, or its first part, such as `sandbox`.
    action: Option<String>,
    /// The name or id of the target.
    target: Option<String>,
    /// Only entries from this Unix time on.
    since_ms: Option<u64>,
    /// Only refused requests.
    refused: Option<bool>,
    /// The size of the page: 50 by default, at most 500.
    limit: Option<usize>,
    /// The `next` of the previous page.
    after: Option<String>,
}

/// Lists the caller's actions and those on the caller's sandboxes, or all for an operator.
#[utoipa::path(get, path = "/audit", tag = "Audit", params(AuditQuery),
    responses((status = 200, description = "The matching entries.", body = doc::Audit)))]
async fn list_audit(user: User, Query(query): Query<AuditQuery>) -> Reply<AuditPage> {
    let limit = page::limit(query.limit)?;
    let mut request = v1::ListAuditRequest {
        before_sequence: page::cursor(query.after.as_deref())?.unwrap_or_default(),
        newest_first: true,
        actor: query.actor.unwrap_or_default(),
        action: query.action.unwrap_or_default(),
        target: query.target.unwrap_or_default(),
        since_ms: query.since_ms.unwrap_or_default(),
        refused_only: query.refused.unwrap_or_default(),
        ..Default::default()
    };

    let mut items = Vec::new();
    // The control plane searches a bounded part of the log for each call.
    loop {
        request.limit = u32::try_from(limit - items.len()).unwrap_or(u32::MAX);
        let response = user.client.admin().list_audit(request.clone()).await?;
        items.extend(response.entries.iter().map(AuditEntryView::from));
        request.before_sequence = response.next_sequence;
        if items.len() >= limit || response.next_sequence == 0 {
            let next = match response.next_sequence {
                0 => None,
                sequence => Some(sequence.to_string()),
            };
            let enabled = response.status.is_some_and(|status| status.enabled);
            return Ok(Json(AuditPage { items, next, enabled }));
        }
    }
}
