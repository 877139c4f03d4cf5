//! Turns the core's watches into gRPC streams.

use std::collections::VecDeque;
use std::time::Duration;

use futures_util::Stream;
use tokio::sync::{mpsc, watch};
use tonic::Status;
use towline_control_core::Caller;
use towline_proto::v1;

use super::status::{permission_denied, refused, unavailable};
use crate::driver::WatchState;

/// Interval at which an idle watch repeats its bookmark.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(5);

pub(super) fn authorize_watch(caller: &Caller) -> Result<(), Status> {
    use towline_control_core::Role;
    match caller.role {
        Role::User | Role::Operator => Ok(()),
        Role::Node | Role::Member | Role::Stranger => {
            let is_authenticated = caller.role != Role::Stranger;
            Err(permission_denied(is_authenticated, "only users and operators may watch sandboxes"))
        }
    }
}

pub(super) fn watch_ended() -> Status {
    unavailable("the watch ended: watch again from the last bookmark")
}

/// Flattens batches into a stream of events. While idle, it repeats the last bookmark as a
/// keepalive.
pub(super) fn with_bookmarks(
    first: Vec<v1::WatchEvent>,
    batches: mpsc::Receiver<Result<Vec<v1::WatchEvent>, Status>>,
) -> impl Stream<Item = Result<v1::WatchEvent, Status>> + Send {
    let start = (VecDeque::from(first), batches, None);
    futures_util::stream::unfold(start, |(mut queue, mut batches, mut bookmark)| async move {
        while queue.is_empty() {
            match tokio::time::timeout(BOOKMARK_INTERVAL, batches.recv()).await {
                Ok(Some(Ok(events))) => queue.extend(events),
                Ok(Some(Err(status))) => return Some((Err(status), (queue, closed(), None))),
                Ok(None) if bookmark.is_none() => return None,
                Ok(None) => return Some((Err(watch_ended()), (queue, batches, None))),
                Err(_) => queue.extend(bookmark.clone()),
            }
        }

        let event = queue.pop_front()?;
        if matches!(event.event, Some(v1::watch_event::Event::Bookmark(_))) {
            bookmark = Some(event.clone());
        }
        Some((Ok(event), (queue, batches, bookmark)))
    })
}

/// Returns a closed channel.
fn closed<T>() -> mpsc::Receiver<T> {
    mpsc::channel(1).1
}

/// Waits for the next view of the sandbox. Returns `None` at the end of the watch.
pub(super) async fn next_view(
    watched: &mut watch::Receiver<WatchState>,
) -> Option<Result<v1::Sandbox, Status>> {
    let changed = watched.changed().await;
    let now = watched.borrow_and_update();
    match (&now.end, &now.sandbox) {
        (Some(Err(refusal)), _) => Some(Err(refused(refusal))),
        (None, _) if changed.is_err() => {
            Some(Err(unavailable("the control plane is stopping: watch again")))
        }
        (_, sandbox) => sandbox.clone().map(Ok),
    }
}

pub(super) fn views(
    first: Option<Result<v1::Sandbox, Status>>,
    watched: watch::Receiver<WatchState>,
) -> impl Stream<Item = Result<v1::Sandbox, Status>> + Send {
    futures_util::stream::unfold((first, watched), |(first, mut watched)| async move {
        if let Some(first) = first {
            return Some((first, (None, watched)));
        }
        let ended = watched.borrow().end.is_some();
        if ended && !watched.has_changed().unwrap_or(false) {
            return None;
        }
        let view = next_view(&mut watched).await?;
        Some((view, (None, watched)))
    })
}
