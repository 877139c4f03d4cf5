//! Records the output of the newest main command, and serves it to clients and to the node. Until
//! there is a main command, all commands of the E2B API share the log.
//!
//! Each request gets one frame. The node asks again once it has stored an answer, so its next
//! request acknowledges that answer.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::io::AsyncRead;
use tokio::sync::watch;
use tokio::time::timeout;
use towline_proto::command_log::CommandLog;
use towline_proto::limits::LOG_WAIT_TIMEOUT;
use towline_proto::v1::{LogOpen, LogPart};
use towline_streams::FrameReader;

use crate::exec::{ExecKey, ExecTable};

/// Time that a shutdown waits for the node to store the last output.
const STORE_TIMEOUT: Duration = Duration::from_secs(3);

/// The id under which the commands of the E2B API are recorded. No exec has it.
pub(crate) const SHARED_KEY: ExecKey = *b"towline envd log";

/// A handle to the guest's log.
#[derive(Debug, Clone, Default)]
pub(crate) struct MainLog(watch::Sender<State>);

#[derive(Debug, Default)]
struct State {
    log: CommandLog,
    /// The node's latest request. An older node makes none.
    stored: Option<LogOpen>,
}

impl State {
    /// Returns whether the log has anything that the sender of `open` lacks.
    fn is_ahead_of(&self, open: &LogOpen) -> bool {
        let log = &self.log;
        let seen = (&open.exec_id[..], open.offset, open.ended);
        !log.exec_id().is_empty() && (log.exec_id(), log.end(), log.has_ended()) != seen
    }

    /// Returns whether the node has all that it will get.
    fn is_stored(&self) -> bool {
        let is_complete = |open| self.log.has_ended() && !self.is_ahead_of(open);
        self.log.exec_id().is_empty() || self.stored.as_ref().is_none_or(is_complete)
    }
}

impl MainLog {
    /// Replaces the log with that of a new main command.
    pub(crate) fn begin(&self, key: &ExecKey) {
        self.0.send_modify(|state| state.log = CommandLog::new(key));
    }

    /// Begins the log under [`SHARED_KEY`], unless there is a log already.
    pub(crate) fn begin_shared(&self) {
        if self.0.borrow().log.exec_id().is_empty() {
            self.begin(&SHARED_KEY);
        }
    }

    /// Records output, if it is from the newest main command.
    pub(crate) fn record(&self, key: &ExecKey, stderr: bool, bytes: &[u8]) {
        self.change(key, |log| log.push(unix_ms(), stderr, bytes));
    }

    /// Records the end of a command's output.
    pub(crate) fn finish(&self, key: &ExecKey) {
        self.change(key, CommandLog::finish);
    }

    fn change(&self, key: &ExecKey, change: impl FnOnce(&mut CommandLog)) {
        self.0.send_if_modified(|state| {
            let is_newest = state.log.exec_id() == key;
            if is_newest {
                change(&mut state.log);
            }
            is_newest
        });
    }

    /// Waits for a limited time until the node has stored the output of a command that is ending.
    pub(crate) async fn flush(&self) {
        self.finish(&SHARED_KEY);
        let mut changes = self.0.subscribe();
        let _ = timeout(STORE_TIMEOUT, changes.wait_for(State::is_stored)).await;
    }

    async fn read(&self, open: &LogOpen) -> LogPart {
        if open.from_node {
            self.0.send_modify(|state| state.stored = Some(open.clone()));
        }
        if open.wait {
            // The node needs no keepalive, and an idle guest should stay idle.
            let limit = if open.from_node { Duration::MAX } else { LOG_WAIT_TIMEOUT };
            let mut changes = self.0.subscribe();
            let _ = timeout(limit, changes.wait_for(|state| state.is_ahead_of(open))).await;
        }
        self.0.borrow().log.after(&open.exec_id, open.offset)
    }
}

/// Returns the answer to a request, or `None` if its sender has left.
pub(crate) async fn answer<R: AsyncRead + Unpin>(
    execs: &ExecTable,
    open: &LogOpen,
    reader: &mut FrameReader<R>,
) -> Option<LogPart> {
    let mut part = tokio::select! {
        biased;
        part = execs.workload().log().read(open) => part,
        _ = reader.next() => return None,
    };
    if !open.wait {
        let info = execs.list().execs.into_iter().find(|info| info.exec_id == part.exec_id);
        part.attachable = info.is_some_and(|info| info.detached || info.unheard == Some(true));
    }
    Some(part)
}

pub(crate) fn unix_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_newest_main_command_is_logged_and_the_node_acknowledges_it() {
        let log = MainLog::default();
        log.begin(&[1; 16]);
        log.begin(&[2; 16]);
        log.record(&[1; 16], false, b"old");
        log.record(&[2; 16], true, b"new");
        assert!(log.0.borrow().is_stored(), "an older node stores nothing");

        let mut open = LogOpen { from_node: true, wait: true, ..LogOpen::default() };
        let part = log.read(&open).await;
        assert_eq!((part.records.len(), &part.records[0].data[..]), (1, &b"new"[..]));
        (open.offset, open.exec_id) = (part.end(), part.exec_id);
        let (part, ()) = tokio::join!(log.read(&open), async { log.finish(&[2; 16]) });
        assert!(part.ended && !log.0.borrow().is_stored());
        log.read(&LogOpen { ended: true, wait: false, ..open }).await;
        assert!(log.0.borrow().is_stored());
    }
}
