//! Reports the connections that the egress policy blocked while a command ran.

use std::time::Duration;

use tokio::time::timeout;
use towline_sdk::feed;

use super::guest::Guest;
use crate::output::{Printer, events};

/// Timeout for each read of the feed. The report is only a hint, so it must not delay the exit.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs `command`, and returns one line for each distinct connection that was blocked meanwhile.
/// Reads nothing if hints are not shown.
pub(crate) async fn during<T>(
    guest: &Guest<'_>,
    printer: &Printer,
    command: impl Future<Output = T>,
) -> (T, Vec<String>) {
    if !printer.hints() {
        return (command.await, Vec::new());
    }
    let read = async |after| timeout(READ_TIMEOUT, feed::read(guest, after)).await.ok()?.ok();
    let (result, before) = tokio::join!(command, read(0));
    let Some(before) = before else { return (result, Vec::new()) };
    let entries = read(before.last().map_or(0, |entry| entry.sequence)).await;
    (result, entries.map(|entries| events::blocked_lines(&entries)).unwrap_or_default())
}
