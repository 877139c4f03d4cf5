//! Records the output and the exit statuses of commands, and serves them to clients and to the node.
//!
//! Each request gets one frame. The node asks again once it has stored an answer, so its next
//! request acknowledges that answer.
//!
//! A request that names no command reads the log of the newest main command. Until there is one, it
//! reads a log that all commands of the E2B API share.

mod table;

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;
use towline_proto::limits::LOG_WAIT_TIMEOUT;
use towline_proto::v1::{
    CommandLogOpen, CommandUpdates, CommandUpdatesOpen, ExecInfo, ExecList, ExitStatus, LogOpen,
    LogPart, StreamErrorCode,
};
use towline_system::time::unix_time;

use crate::exec::{ExecKey, ExecTable};
use crate::refusal::Refusal;
use table::Table;

/// Time that a shutdown waits for the node to store the last output.
const STORE_TIMEOUT: Duration = Duration::from_secs(3);

/// The id of the log that the commands of the E2B API share. No exec has it.
pub(crate) const SHARED_KEY: ExecKey = *b"towline envd log";

/// A handle to the guest's logs.
#[derive(Debug, Clone, Default)]
pub(crate) struct Logs(watch::Sender<Table>);

impl Logs {
    /// Begins the log of a command.
    pub(crate) fn begin(&self, info: ExecInfo) {
        self.0.send_modify(|table| table.begin(info));
    }

    /// Begins the log under [`SHARED_KEY`], unless it exists or a main command has run.
    pub(crate) fn begin_shared(&self) {
        self.0.send_modify(Table::begin_shared);
    }

    /// Records output, if the command has a log.
    pub(crate) fn record(&self, key: &ExecKey, stderr: bool, bytes: &[u8]) {
        self.0.send_if_modified(|table| table.record(key, unix_ms(), stderr, bytes));
    }

    /// Records a command's exit status.
    pub(crate) fn exited(&self, key: &ExecKey, status: &ExitStatus) {
        self.0.send_if_modified(|table| table.exited(key, unix_ms(), status));
    }

    /// Records the end of a command's output.
    pub(crate) fn finish(&self, key: &ExecKey) {
        self.0.send_if_modified(|table| table.finish(key));
    }

    /// Returns whether a command has a log.
    pub(crate) fn has(&self, key: &ExecKey) -> bool {
        self.0.borrow().log(key).is_some()
    }

    /// Waits for a limited time until the node has stored the output of the commands that are ending.
    pub(crate) async fn flush(&self) {
        self.finish(&SHARED_KEY);
        self.wait(STORE_TIMEOUT, Table::is_stored).await;
    }

    /// Returns the updates that the node lacks. The wait has no limit, because the node needs no
    /// keepalive, and an idle guest should stay idle.
    pub(crate) async fn updates(&self, open: &CommandUpdatesOpen) -> CommandUpdates {
        self.0.send_modify(|table| table.acknowledge(open));
        if open.continues {
            self.wait(Duration::MAX, Table::has_updates).await;
        }
        self.0.borrow().updates()
    }

    async fn read_newest(&self, open: &LogOpen) -> LogPart {
        if open.from_node {
            self.0.send_modify(|table| table.acknowledge_newest(open));
        }
        if open.wait {
            let limit = if open.from_node { Duration::MAX } else { LOG_WAIT_TIMEOUT };
            self.wait(limit, |table| table.newest_is_ahead_of(open)).await;
        }
        let table = self.0.borrow();
        table.newest().map(|log| log.after(&open.exec_id, open.offset)).unwrap_or_default()
    }

    async fn read(&self, open: &CommandLogOpen) -> Option<LogPart> {
        if open.wait {
            self.wait(LOG_WAIT_TIMEOUT, |table| {
                let log = table.log(&open.exec_id);
                log.is_none_or(|log| (log.end(), log.has_ended()) != (open.offset, open.ended))
            })
            .await;
        }
        Some(self.0.borrow().log(&open.exec_id)?.after(&open.exec_id, open.offset))
    }

    async fn wait(&self, limit: Duration, is_ready: impl FnMut(&Table) -> bool) {
        let mut changes = self.0.subscribe();
        let _ = timeout(limit, changes.wait_for(is_ready)).await;
    }
}

/// Answers a request for the log of the newest main command.
pub(crate) async fn read_newest(execs: &ExecTable, open: &LogOpen) -> LogPart {
    let part = execs.workload().logs().read_newest(open).await;
    LogPart { attachable: !open.wait && execs.is_attachable(&part.exec_id), ..part }
}

/// Answers a request for the log of one command.
pub(crate) async fn read(execs: &ExecTable, open: &CommandLogOpen) -> Result<LogPart, Refusal> {
    let Some(part) = execs.workload().logs().read(open).await else {
        return Err(Refusal::new(StreamErrorCode::UnknownExec, "the command has no log"));
    };
    Ok(LogPart { attachable: !open.wait && execs.is_attachable(&part.exec_id), ..part })
}

/// Lists the commands that have a log, and the others while they run.
pub(crate) fn commands(execs: &ExecTable) -> ExecList {
    let mut all = execs.workload().logs().0.borrow().commands();
    for exec in execs.list().execs {
        match all.iter_mut().find(|logged| logged.exec_id == exec.exec_id) {
            Some(logged) => logged.unheard = exec.unheard,
            None if exec.exited.is_none() => all.push(exec),
            None => {}
        }
    }
    ExecList { execs: all }
}

pub(crate) fn unix_ms() -> u64 {
    let now = unix_time();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn main_command(id: u8) -> ExecInfo {
        ExecInfo { exec_id: vec![id; 16], main: true, ..ExecInfo::default() }
    }

    #[tokio::test]
    async fn an_older_node_copies_and_acknowledges_only_the_newest_main_command() {
        let logs = Logs::default();
        logs.begin(main_command(1));
        logs.begin(main_command(2));
        logs.record(&[1; 16], false, b"old");
        logs.record(&[2; 16], true, b"new");
        assert!(logs.0.borrow().is_stored(), "the oldest nodes store nothing");

        let mut open = LogOpen { from_node: true, wait: true, ..LogOpen::default() };
        let part = logs.read_newest(&open).await;
        assert_eq!((part.records.len(), &part.records[0].data[..]), (1, &b"new"[..]));
        (open.offset, open.exec_id) = (part.end(), part.exec_id);
        let (part, ()) = tokio::join!(logs.read_newest(&open), async { logs.finish(&[2; 16]) });
        assert!(part.ended && !logs.0.borrow().is_stored());
        logs.read_newest(&LogOpen { ended: true, wait: false, ..open }).await;
        assert!(logs.0.borrow().is_stored());
    }

    #[tokio::test]
    async fn a_reader_stays_with_its_command_when_a_newer_one_starts() {
        let logs = Logs::default();
        logs.begin(main_command(1));
        let open = CommandLogOpen { exec_id: vec![1; 16], wait: true, ..CommandLogOpen::default() };
        let (part, ()) = tokio::join!(logs.read(&open), async {
            logs.begin(main_command(2));
            logs.record(&[2; 16], false, b"tests");
            logs.record(&[1; 16], false, b"server");
        });
        assert_eq!(part.unwrap().records[0].data, b"server");
        assert_eq!(logs.read(&CommandLogOpen { exec_id: vec![3; 16], ..open }).await, None);
    }
}
