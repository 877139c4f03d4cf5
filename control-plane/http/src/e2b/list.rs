//! Lists of sandboxes, with filters and pages.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::Json;
use axum::response::{AppendHeaders, IntoResponse, Response};
use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};
use towline_proto::{shares, v1};
use towline_sdk::{e2b, human};

use super::error::{Error, Result};
use super::request::{Caller, Query};
use super::view::{self, Detail, State};

/// The default and the largest size of a page.
const PAGE_MAX: usize = 100;

/// Returns the size of a page.
pub(super) fn page_size(limit: Option<usize>) -> Result<usize> {
    match limit.unwrap_or(PAGE_MAX) {
        size @ 1..=PAGE_MAX => Ok(size),
        _ => Err(Error::invalid(format!("`limit` is 1 to {PAGE_MAX}"))),
    }
}

/// Responds with the first `size` items, each of which comes with the token for those after it.
pub(super) fn respond<T: Serialize>(
    mut items: impl Iterator<Item = (String, T)>,
    size: usize,
) -> Response {
    let (mut tokens, page): (Vec<_>, Vec<_>) = items.by_ref().take(size).unzip();
    let has_more = items.next().is_some();
    let next = if has_more { tokens.pop().map(|token| ("x-next-token", token)) } else { None };
    (AppendHeaders(next), Json(page)).into_response()
}

/// Returns the error for a token that no page has had.
pub(super) fn invalid_token() -> Error {
    Error::invalid("`nextToken` is not that of a previous page")
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct ListQuery {
    /// A query string of percent-encoded keys and values.
    metadata: Option<String>,
    /// States, separated by commas.
    state: Option<String>,
    template: Option<String>,
    started_after: Option<String>,
    order: Option<Order>,
    limit: Option<usize>,
    next_token: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Order {
    Asc,
    Desc,
}

struct Filter {
    metadata: Vec<(String, String)>,
    states: Vec<State>,
    template: Option<String>,
    started_after: SystemTime,
}

impl Filter {
    fn new(query: &ListQuery) -> Result<Self> {
        let pairs = url::form_urlencoded::parse(query.metadata.as_deref().unwrap_or("").as_bytes());
        let states = query.state.as_deref().unwrap_or("running,paused").split(',');
        let states = states.map(|state| match state {
            "running" => Ok(State::Running),
            "paused" => Ok(State::Paused),
            _ => Err(Error::invalid("a `state` is `running` or `paused`")),
        });

        let started_after = match &query.started_after {
            Some(text) => parse_time(text).ok_or_else(|| {
                Error::invalid(format!("`{}` is not a time of RFC 3339", human::excerpt(text)))
            })?,
            None => UNIX_EPOCH,
        };
        Ok(Self {
            metadata: pairs.map(|(key, value)| (decode(&key), decode(&value))).collect(),
            states: states.collect::<Result<_>>()?,
            template: query.template.clone(),
            started_after,
        })
    }

    fn matches(&self, sandbox: &v1::Sandbox) -> bool {
        let metadata = sandbox.spec.as_ref().map(|spec| &spec.metadata);
        let template = e2b::without_default_tag(view::template(sandbox));
        view::state(sandbox).is_some_and(|state| self.states.contains(&state))
            && self
                .metadata
                .iter()
                .all(|(key, value)| metadata.and_then(|all| all.get(key)) == Some(value))
            && self.template.as_deref().is_none_or(|own| e2b::without_default_tag(own) == template)
            && UNIX_EPOCH + Duration::from_millis(sandbox.created_ms) >= self.started_after
    }
}

fn decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// Parses a time of RFC 3339 with any offset. humantime reads only UTC.
fn parse_time(text: &str) -> Option<SystemTime> {
    if text.ends_with('Z') {
        return humantime::parse_rfc3339(text).ok();
    }
    let (local, offset) = text.split_at(text.rfind(['+', '-'])?);
    let local = humantime::parse_rfc3339(&format!("{local}Z")).ok()?;
    let (hours, minutes) = offset[1..].split_once(':')?;
    let hours = hours.parse::<u8>().ok()?;
    let minutes = minutes.parse::<u8>().ok()?;
    let shift = Duration::from_secs(u64::from(hours) * 3600 + u64::from(minutes) * 60);
    if offset.starts_with('+') { local.checked_sub(shift) } else { local.checked_add(shift) }
}

/// Lists a page of the token's sandboxes, by default the newest first.
pub(super) async fn page(caller: Caller, Query(query): Query<ListQuery>) -> Result<Response> {
    let size = page_size(query.limit)?;
    list(caller, &query, size).await
}

/// Lists all running sandboxes of the token, as the route without `/v2` does.
pub(super) async fn running(
    caller: Caller,
    Query(mut query): Query<ListQuery>,
) -> Result<Response> {
    query.state.get_or_insert_with(|| "running".to_owned());
    list(caller, &query, query.limit.unwrap_or(usize::MAX)).await
}

async fn list(caller: Caller, query: &ListQuery, size: usize) -> Result<Response> {
    let filter = Filter::new(query)?;
    let last_id = query.next_token.as_deref().map(shares::parse_short_id);
    let last_id =
        last_id.map(|id| id.map(|id| id.to_vec()).ok_or_else(invalid_token)).transpose()?;
    let is_ascending = query.order == Some(Order::Asc);
    let address = caller.ingress.address.clone();

    let response = caller.user.scan(move |inventory| {
        let mut records: Vec<_> = inventory.sandboxes().collect();
        if !is_ascending {
            records.reverse();
        }

        // The token is the last id of the previous page, so this page starts behind that id.
        let items = records
            .into_iter()
            .filter(|(_, sandbox)| match &last_id {
                None => true,
                Some(last_id) if is_ascending => sandbox.id > *last_id,
                Some(last_id) => sandbox.id < *last_id,
            })
            .map(|(record, _)| inventory.view(record))
            .filter(|sandbox| filter.matches(sandbox))
            .map(|sandbox| (view::id(&sandbox), Detail::new(&sandbox, &address)));
        respond(items, size)
    });
    Ok(response.await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_has_any_offset() {
        let noon = Some(UNIX_EPOCH + Duration::from_millis(12 * 3_600_000 + 250));
        for time in
            ["12:00:00.25Z", "12:00:00.250000+00:00", "17:30:00.25+05:30", "04:00:00.25-08:00"]
        {
            assert_eq!(parse_time(&format!("1970-01-01T{time}")), noon, "{time}");
        }
        for text in ["", "-", "1970-01-01", "1970-01-01T12:00:00", "1970-01-01T12:00:00+é"] {
            assert_eq!(parse_time(text), None, "{text}");
        }
    }
}
