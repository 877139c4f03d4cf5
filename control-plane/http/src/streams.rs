//! Server-sent events, and the limit on requests that stay open.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse as _, Response};
use http::StatusCode;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::mpsc;
use towline_sdk::Reason;

use crate::auth::User;
use crate::error::ApiError;

/// Maximum number of streams and commands on a member, which leaves connections for other requests.
const SLOTS_MAX: usize = 384;
/// Maximum number of streams and commands of one user.
const USER_SLOTS_MAX: usize = 32;
/// Number of events that may wait for a client.
pub(crate) const QUEUE_MAX: usize = 256;
/// Interval at which a stream checks that its session is still valid.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The number of open streams and commands of each user.
#[derive(Debug, Default)]
pub(crate) struct Slots(Arc<Mutex<HashMap<String, usize>>>);

/// One open stream or command.
#[derive(Debug)]
pub(crate) struct Slot {
    slots: Slots,
    user: String,
}

impl Slots {
    pub(crate) fn take(&self, user: &str) -> Result<Slot, ApiError> {
        let mut open = self.0.lock();
        if open.get(user) >= Some(&USER_SLOTS_MAX) || open.values().sum::<usize>() >= SLOTS_MAX {
            let message = format!(
                "too many open streams and commands ({USER_SLOTS_MAX} for a user, {SLOTS_MAX} for a \
                 member): close some and try again"
            );
            let error = ApiError::new(Reason::Unavailable, message);
            return Err(error.with_status(StatusCode::TOO_MANY_REQUESTS));
        }
        *open.entry(user.to_owned()).or_default() += 1;
        Ok(Slot { slots: Self(Arc::clone(&self.0)), user: user.to_owned() })
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut open = self.slots.0.lock();
        if let Some(count) = open.remove(&self.user).filter(|count| *count > 1) {
            open.insert(std::mem::take(&mut self.user), count - 1);
        }
    }
}

/// Sets an event's data. JSON has no line breaks, so no text in it can start another event.
pub(crate) fn with_json(event: Event, data: &impl Serialize) -> Event {
    event.data(serde_json::to_string(data).unwrap_or_default())
}

/// Streams the events that `produce` sends, until it ends, the client leaves or the session ends.
/// The last event of a failed stream is `error`.
pub(crate) async fn serve<F>(
    user: User,
    produce: impl FnOnce(mpsc::Sender<Event>) -> F,
) -> Result<Response, ApiError>
where
    F: Future<Output = Result<(), ApiError>> + Send + 'static,
{
    let slot = user.take_slot().await?;
    let (sender, mut events) = mpsc::channel(QUEUE_MAX);
    let producing = Box::pin(produce(sender.clone()));

    tokio::spawn(async move {
        let _slot = slot;
        let ended = tokio::select! {
            ended = producing => ended,
            error = until_refused(|| user.check_session()) => Err(error),
            () = sender.closed() => Ok(()),
        };
        if let Err(error) = ended {
            let last = with_json(Event::default().event("error"), &error.body());
            let _ = sender.send(last).await;
        }
    });

    let events = futures_util::stream::poll_fn(move |context| {
        events.poll_recv(context).map(|event| event.map(Ok::<_, !>))
    });
    // The header keeps nginx from buffering the stream.
    let sse = Sse::new(events).keep_alive(KeepAlive::default());
    Ok(([("x-accel-buffering", "no")], sse).into_response())
}

/// Repeats a check until it is refused. An outage of the control plane is not a refusal.
pub(crate) async fn until_refused<T, F>(check: impl Fn() -> F) -> ApiError
where
    F: Future<Output = Result<T, ApiError>>,
{
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if let Err(error) = check().await
            && !error.is_temporary()
        {
            return error;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_user_cannot_take_all_slots() {
        let slots = Slots::default();
        let mut taken: Vec<Slot> = (0..USER_SLOTS_MAX).map(|_| slots.take("a").unwrap()).collect();
        assert!(slots.take("a").is_err() && slots.take("b").is_ok());
        taken.pop();
        assert!(slots.take("a").is_ok());
        drop(taken);
        assert!(slots.0.lock().is_empty());
    }
}
