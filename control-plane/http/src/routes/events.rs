//! The feed of a sandbox, and the stream of the cluster's changes.

use std::time::Duration;

use axum::Json;
use axum::extract::Query;
use axum::response::Response;
use axum::response::sse::Event;
use http::HeaderMap;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc::Sender;
use towline_proto::events::KINDS;
use towline_proto::ids::SandboxId;
use towline_proto::v1::{FeedEntry, FeedKind};
use towline_sdk::feed::{self, Filter};
use towline_sdk::ids::id_text;
use towline_sdk::transport::DirectTransport;
use towline_sdk::views::EventView;
use utoipa::IntoParams;
use utoipa_axum::routes;

use super::Routes;
use super::sandboxes::{NamedSandbox, SandboxPath, find};
use crate::auth::User;
use crate::error::{ApiError, Reply};
use crate::openapi as doc;
use crate::page::List;
use crate::streams::{self, QUEUE_MAX, until_refused, with_json};

/// Interval at which a watch looks for changes.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);
const LAST_DEFAULT: u32 = 1000;
const LAST_MAX: u32 = 10_000;

pub(super) fn router() -> Routes {
    Routes::new()
        .routes(routes!(watch_changes))
        .routes(routes!(list_events))
        .routes(routes!(follow_events))
}

/// The data of a `changed` event.
#[derive(Serialize, JsonSchema)]
pub(crate) struct Change {
    /// The revision of the state.
    revision: u64,
}

/// Streams a `changed` event at once, and at most twice a second while the cluster changes.
#[utoipa::path(get, path = "/watch", tag = "Cluster",
    responses((status = 200, description = "Server-sent events.", content_type = "text/event-stream", body = doc::Change)))]
async fn watch_changes(user: User) -> Result<Response, ApiError> {
    let first = user.inventory().await?.revision;
    streams::serve(user.clone(), |events| send_changes(user, first, events)).await
}

async fn send_changes(user: User, first: u64, events: Sender<Event>) -> Result<(), ApiError> {
    let mut revision = first;
    let mut sent = None;
    loop {
        if sent.replace(revision) != Some(revision) {
            let event = with_json(Event::default().event("changed"), &Change { revision });
            let _ = events.send(event).await;
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
        revision = user.inventory().await?.revision;
    }
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct EventQuery {
    /// Only events whose `sequence` is above this one.
    after: Option<u64>,
    /// Only these kinds, separated by commas, such as `exec,process,file,net,mcp`.
    kind: Option<String>,
    /// Only events from this Unix time on.
    since_ms: Option<u64>,
    /// Of the stored events, only this many of the newest: 1,000 by default, at most 10,000.
    limit: Option<u32>,
}

impl EventQuery {
    fn filter(&self) -> Result<Filter, ApiError> {
        let last = self.limit.unwrap_or(LAST_DEFAULT);
        if !(1..=LAST_MAX).contains(&last) {
            return Err(ApiError::invalid(format!("`limit` must be from 1 to {LAST_MAX}")));
        }
        let names = self.kind.as_deref().unwrap_or_default().split_terminator(',');
        Ok(Filter {
            after: self.after.unwrap_or_default(),
            kinds: names.map(parse_kind).collect::<Result<_, _>>()?,
            since_unix_ms: self.since_ms.unwrap_or_default(),
            last,
        })
    }
}

fn parse_kind(text: &str) -> Result<FeedKind, ApiError> {
    if let Some((kind, _)) = KINDS.iter().find(|(_, name)| *name == text) {
        return Ok(*kind);
    }
    let names = KINDS.map(|(_, name)| name).join(", ");
    Err(ApiError::invalid(format!("each `kind` must be one of {names}")))
}

/// Lists a sandbox's newest events, oldest first.
#[utoipa::path(get, path = "/sandboxes/{sandbox}/events", tag = "Events",
    params(SandboxPath, EventQuery),
    responses((status = 200, description = "The events.", body = doc::Events)))]
async fn list_events(
    NamedSandbox(user, sandbox): NamedSandbox,
    Query(query): Query<EventQuery>,
) -> Reply<List<EventView>> {
    let filter = query.filter()?;
    let transport = user.client.connect(&sandbox).await?;
    let entries = feed::read_filtered(&transport, &filter).await?;
    Ok(Json(entries.iter().map(EventView::from).collect()))
}

/// Streams a sandbox's stored events, and then new ones.
///
/// The `id` of each event is its `sequence`. The header `Last-Event-ID` overrides `after`. A stream
/// that resumes skips no stored event unless `limit` is given.
#[utoipa::path(get, path = "/sandboxes/{sandbox}/events/stream", tag = "Events",
    params(SandboxPath, EventQuery),
    responses((status = 200, description = "Server-sent events.", content_type = "text/event-stream", body = doc::Event)))]
async fn follow_events(
    NamedSandbox(user, sandbox): NamedSandbox,
    Query(query): Query<EventQuery>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let mut filter = query.filter()?;
    let resumed = headers.get("last-event-id").and_then(|id| id.to_str().ok()?.parse().ok());
    filter.after = resumed.unwrap_or(filter.after);
    if filter.after != 0 && query.limit.is_none() {
        filter.last = 0;
    }

    let transport = user.client.connect(&sandbox).await?;
    // Following retries after every failure, so read once first, in order to report a refusal.
    let probe = Filter { after: u64::MAX, last: 1, ..Filter::default() };
    feed::read_filtered(&transport, &probe).await?;

    let id = id_text::<SandboxId>(&sandbox.id);
    streams::serve(user.clone(), |events| async move {
        tokio::select! {
            ended = send_entries(&transport, filter, &events) => ended,
            error = until_refused(|| find(&user, &id)) => Err(error),
        }
    })
    .await
}

/// Sends entries at the client's pace. When its queue is full, the feed is opened again later, so
/// the node's feed is the only buffer.
async fn send_entries(
    transport: &DirectTransport,
    mut filter: Filter,
    events: &Sender<Event>,
) -> Result<(), ApiError> {
    loop {
        let mut after = filter.after;
        // The error `None` stands for a full queue.
        let followed = feed::follow_filtered(
            transport,
            &filter,
            |entry: &FeedEntry| -> Result<(), Option<towline_sdk::Error>> {
                let event = Event::default().id(entry.sequence.to_string());
                if events.try_send(with_json(event, &EventView::from(entry))).is_err() {
                    return Err(None);
                }
                after = entry.sequence;
                Ok(())
            },
        );
        if let Err(Some(error)) = followed.await {
            return Err(error.into());
        }

        filter.after = after;
        filter.last = 0;
        if events.reserve_many(QUEUE_MAX).await.is_err() {
            return Ok(());
        }
    }
}
