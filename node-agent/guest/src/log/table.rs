//! The logs of a guest's commands, within their limits, and how much of each the node has stored.
//! Sans-IO.

use prost::Message as _;
use towline_proto::command_log::{CommandLog, Share, next_to_shorten};
use towline_proto::limits::{COMMANDS_KEPT_MAX, FRAME_BODY_MAX, LOGS_TOTAL_MAX};
use towline_proto::v1::{
    CommandPosition, CommandUpdate, CommandUpdates, CommandUpdatesOpen, ExecInfo, ExitStatus,
    LogOpen,
};

use super::SHARED_KEY;

/// An upper bound on the bytes that an answer adds to each of its updates.
const UPDATE_OVERHEAD: usize = 8;

#[derive(Debug, Default)]
pub(super) struct Table {
    /// In the order of their latest start or exit, so that a server that has just failed is the last
    /// to be forgotten.
    entries: Vec<Entry>,
    /// The id of the newest main command, or of the shared log. Empty: there is neither.
    newest: Vec<u8>,
    copier: Copier,
    /// The number of acknowledged updates.
    turns: u64,
}

/// The way in which the node copies the logs.
#[derive(Debug, Default)]
enum Copier {
    /// It has made no request.
    #[default]
    None,
    /// It is an older node that copies only the newest log. This is its latest request.
    Newest(LogOpen),
    All,
}

#[derive(Debug)]
struct Entry {
    info: ExecInfo,
    log: CommandLog,
    /// The position of the node's copy.
    stored: Option<CommandPosition>,
    /// The value of `Table::turns` at the latest acknowledgement.
    turn: u64,
}

impl Entry {
    fn is_stored(&self) -> bool {
        let now = (self.log.end(), self.log.has_ended(), self.info.exited.is_some());
        self.stored.as_ref().is_some_and(|copy| (copy.offset, copy.ended, copy.exited) == now)
    }

    fn is_past(&self, newest: &[u8]) -> bool {
        self.log.has_ended() && self.info.exec_id != newest
    }
}

/// Returns whether an update needs more than `room` bytes in an answer.
fn is_too_long(update: &CommandUpdate, room: usize) -> bool {
    update.encoded_len() + UPDATE_OVERHEAD > room
}

impl Table {
    pub(super) fn begin(&mut self, info: ExecInfo) {
        if info.main {
            self.entries.retain(|entry| entry.info.exec_id != SHARED_KEY);
            self.newest.clone_from(&info.exec_id);
        }
        self.insert(ExecInfo { logged: true, ..info });
    }

    pub(super) fn begin_shared(&mut self) {
        if self.newest.is_empty() {
            self.newest = SHARED_KEY.to_vec();
            self.insert(ExecInfo { exec_id: SHARED_KEY.to_vec(), ..ExecInfo::default() });
        }
    }

    fn insert(&mut self, info: ExecInfo) {
        self.entries.retain(|entry| entry.info.exec_id != info.exec_id);
        while self.entries.len() >= COMMANDS_KEPT_MAX
            && let Some(oldest) = self.entries.iter().position(|entry| entry.is_past(&self.newest))
        {
            self.entries.remove(oldest);
        }

        let log = CommandLog::new(&info.exec_id);
        self.entries.push(Entry { info, log, stored: None, turn: 0 });
    }

    fn position(&self, exec_id: &[u8]) -> Option<usize> {
        self.entries.iter().rposition(|entry| entry.info.exec_id == exec_id)
    }

    /// Appends output. Returns whether the command has a log, as the next two functions do.
    pub(super) fn record(&mut self, id: &[u8], unix_ms: u64, stderr: bool, bytes: &[u8]) -> bool {
        let Some(index) = self.position(id) else { return false };
        self.entries[index].log.push(unix_ms, stderr, bytes);
        while let Some((index, size)) = next_to_shorten(self.shares(), LOGS_TOTAL_MAX) {
            self.entries[index].log.shorten(size);
        }
        true
    }

    pub(super) fn exited(&mut self, exec_id: &[u8], unix_ms: u64, status: &ExitStatus) -> bool {
        let Some(index) = self.position(exec_id) else { return false };
        let mut entry = self.entries.remove(index);
        entry.info.exited = Some(status.clone());
        entry.info.ended_unix_ms = unix_ms;
        entry.info.pid = 0;
        self.entries.push(entry);
        true
    }

    pub(super) fn finish(&mut self, exec_id: &[u8]) -> bool {
        let Some(index) = self.position(exec_id) else { return false };
        self.entries[index].log.finish();
        true
    }

    fn shares(&self) -> impl Iterator<Item = Share> + Clone {
        self.entries
            .iter()
            .map(|entry| Share { size: entry.log.size(), is_past: entry.is_past(&self.newest) })
    }

    pub(super) fn log(&self, exec_id: &[u8]) -> Option<&CommandLog> {
        Some(&self.entries[self.position(exec_id)?].log)
    }

    pub(super) fn newest(&self) -> Option<&CommandLog> {
        self.log(&self.newest)
    }

    pub(super) fn commands(&self) -> Vec<ExecInfo> {
        self.entries.iter().map(|entry| &entry.info).filter(|info| info.logged).cloned().collect()
    }

    /// Returns whether the newest log has anything that the sender of `open` lacks.
    pub(super) fn newest_is_ahead_of(&self, open: &LogOpen) -> bool {
        let position = (&open.exec_id[..], open.offset, open.ended);
        self.newest().is_some_and(|log| (log.exec_id(), log.end(), log.has_ended()) != position)
    }

    pub(super) fn acknowledge_newest(&mut self, open: &LogOpen) {
        self.copier = Copier::Newest(open.clone());
    }

    pub(super) fn acknowledge(&mut self, open: &CommandUpdatesOpen) {
        self.copier = Copier::All;
        if !open.continues {
            for entry in &mut self.entries {
                entry.stored = None;
            }
        }

        for position in &open.stored {
            if let Some(index) = self.position(&position.exec_id) {
                self.turns += 1;
                self.entries[index].stored = Some(position.clone());
                self.entries[index].turn = self.turns;
            }
        }
    }

    pub(super) fn has_updates(&self) -> bool {
        !self.entries.iter().all(Entry::is_stored)
    }

    /// Returns as much of what the node lacks as fits in a frame. The logs take turns, so that a
    /// command with much output does not delay the others.
    pub(super) fn updates(&self) -> CommandUpdates {
        let mut behind: Vec<_> = self.entries.iter().filter(|entry| !entry.is_stored()).collect();
        behind.sort_by_key(|entry| entry.turn);

        let exec_ids = self.entries.iter().map(|entry| entry.info.exec_id.clone()).collect();
        let mut answer = CommandUpdates { updates: Vec::new(), kept: exec_ids };
        let mut room = FRAME_BODY_MAX.saturating_sub(answer.encoded_len());

        for entry in behind.into_iter().take(COMMANDS_KEPT_MAX) {
            let offset = entry.stored.as_ref().map_or(0, |copy| copy.offset);
            let mut update = CommandUpdate {
                info: Some(entry.info.clone()),
                part: Some(entry.log.after(&entry.info.exec_id, offset)),
                newest: entry.info.exec_id == self.newest,
            };
            if is_too_long(&update, room) && !answer.updates.is_empty() {
                break;
            }

            // With hundreds of running commands, a full log does not fit beside their ids.
            while is_too_long(&update, room)
                && let Some(part) = &mut update.part
                && part.records.pop().is_some()
            {
                part.ended = false;
            }

            room = room.saturating_sub(update.encoded_len() + UPDATE_OVERHEAD);
            answer.updates.push(update);
        }
        answer
    }

    /// Returns whether the node has all that it will get.
    pub(super) fn is_stored(&self) -> bool {
        match &self.copier {
            Copier::None => true,
            Copier::Newest(open) => {
                self.newest().is_none_or(|log| log.has_ended() && !self.newest_is_ahead_of(open))
            }
            Copier::All => {
                self.entries.iter().all(|entry| entry.log.has_ended() && entry.is_stored())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use towline_proto::limits::{EXECS_MAX, LOG_MAX};

    use super::*;

    fn id(number: usize) -> Vec<u8> {
        (number as u128).to_be_bytes().into()
    }

    fn start(table: &mut Table, number: usize, output: &[u8]) {
        table.begin(ExecInfo { exec_id: id(number), main: true, ..ExecInfo::default() });
        table.record(&id(number), 1, false, output);
    }

    fn end(table: &mut Table, number: usize) {
        table.exited(&id(number), 2, &ExitStatus::default());
        table.finish(&id(number));
    }

    /// Acts as the node for one request, and returns the ids of the updates.
    fn copy(table: &mut Table) -> Vec<Vec<u8>> {
        let answer = table.updates();
        assert!(answer.encoded_len() <= FRAME_BODY_MAX);
        let stored: Vec<_> = answer.updates.iter().filter_map(CommandUpdate::position).collect();
        table.acknowledge(&CommandUpdatesOpen { continues: true, stored: stored.clone() });
        stored.into_iter().map(|position| position.exec_id).collect()
    }

    #[test]
    fn a_server_keeps_its_log_through_any_number_of_other_commands() {
        let mut table = Table::default();
        let output = vec![b'x'; LOG_MAX / 2];
        start(&mut table, 0, &output);
        for number in 1..=2 * COMMANDS_KEPT_MAX {
            start(&mut table, number, &output);
            end(&mut table, number);
            assert!(table.shares().map(|log| log.size).sum::<usize>() <= LOGS_TOTAL_MAX);
        }
        assert_eq!(table.commands().len(), COMMANDS_KEPT_MAX);
        assert!(table.shares().all(|log| log.size > 0), "each log keeps its tail");
        end(&mut table, 0);
        start(&mut table, usize::MAX, b"");
        assert_eq!(table.log(&id(0)).unwrap().after(b"", 0).offset, 0);
        assert!(table.log(&id(1)).is_none());
    }

    #[test]
    fn the_logs_take_turns_and_a_new_node_agent_gets_all_of_them() {
        let mut table = Table::default();
        let output = vec![b'x'; LOG_MAX];
        start(&mut table, 0, &output);
        start(&mut table, 1, &output);
        for number in [0, 1, 0] {
            assert_eq!(copy(&mut table), [id(number)]);
            table.record(&id(number), 1, false, &output);
        }
        [0, 1].into_iter().for_each(|number| end(&mut table, number));
        for _ in 0..2 {
            assert!(!table.is_stored());
            assert_eq!([copy(&mut table), copy(&mut table)], [[id(1)], [id(0)]]);
            assert!(table.is_stored());
            table.acknowledge(&CommandUpdatesOpen::default());
        }
    }

    #[test]
    fn a_full_log_arrives_beside_the_most_commands_that_can_run() {
        let mut table = Table::default();
        start(&mut table, 0, &vec![b'x'; LOG_MAX - 1024]);
        (1..EXECS_MAX).for_each(|number| start(&mut table, number, b""));
        (0..EXECS_MAX).for_each(|number| end(&mut table, number));
        for _ in 0..20 {
            copy(&mut table);
        }
        assert!(table.is_stored());
    }

    #[test]
    fn the_shared_log_is_no_command_and_gives_way_to_a_main_one() {
        let mut table = Table::default();
        table.begin_shared();
        assert_eq!(table.newest().unwrap().exec_id(), SHARED_KEY);
        assert!(table.commands().is_empty());
        start(&mut table, 1, b"");
        table.begin_shared();
        assert!(!table.record(&SHARED_KEY, 1, false, b"lost"));
        assert_eq!(table.newest().unwrap().exec_id(), id(1));
    }
}
