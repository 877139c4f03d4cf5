//! The stored logs and exit statuses of a sandbox's commands, within their limits. Blocks.
//!
//! A directory has a file for each log, named by the command's id, and an index of the commands. The
//! path of the newest main command's log, by which the functions here find that directory, is a
//! symbolic link to one of the files. With an older guest agent it is a file of its own.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, symlink};
use std::path::{Path, PathBuf};

use prost::Message as _;
use towline_images::secrets::redact_arguments;
use towline_proto::command_log::{Share, next_to_shorten};
use towline_proto::ids::ExecId;
use towline_proto::limits::{COMMANDS_KEPT_MAX, LOGS_MOVED_MAX, LOGS_TOTAL_MAX};
use towline_proto::v1::{CommandUpdate, CommandUpdates, ExecInfo, ExecList, LogPart};

use super::file::{self, LogFile, SLACK};

/// The directory's name, beside the newest log.
const DIRECTORY: &str = "log.commands";
/// The name of the index, which is an `ExecList`.
const INDEX: &str = "index";
/// Maximum encoded size of an entry of the index. An honest guest agent stays far below it.
const INFO_MAX: usize = 8 << 10;

#[derive(Debug)]
pub(super) struct LogStore {
    newest: PathBuf,
    /// The command that the link at `newest` leads to.
    linked: Option<ExecId>,
    /// In the order of their latest start or exit.
    entries: Vec<StoredCommand>,
}

#[derive(Debug)]
struct StoredCommand {
    id: ExecId,
    info: ExecInfo,
    file: LogFile,
}

impl StoredCommand {
    fn is_past(&self, linked: Option<ExecId>) -> bool {
        self.info.ended_unix_ms != 0 && Some(self.id) != linked
    }
}

/// Returns the stored commands.
pub(crate) fn commands(newest: &Path) -> ExecList {
    // An earlier release stored the arguments as they were.
    let logged = read_index(newest).into_iter().filter(|info| info.logged);
    ExecList { execs: logged.map(without_secrets).collect() }
}

/// Redacts a command's arguments as its event is, because the list outlasts a handover too.
pub(crate) fn without_secrets(mut info: ExecInfo) -> ExecInfo {
    redact_arguments(&mut info.argv);
    info
}

/// Returns a command's stored log from `offset` on, if there is one.
pub(crate) fn read_command(newest: &Path, exec_id: &[u8], offset: u64) -> Option<LogPart> {
    let own = log_path(newest, ExecId::try_from(exec_id).ok()?);
    let mut logs = [&own, newest].into_iter().map(file::load);
    Some(logs.find(|log| log.exec_id() == exec_id)?.after(exec_id, offset))
}

/// Returns the stored commands with their newest output, for [`import`] on another node.
pub(crate) fn export(newest: &Path) -> Vec<CommandUpdate> {
    let store = LogStore::read(newest.to_owned());
    let mut logs: Vec<_> = store.entries.iter().map(|entry| file::load(&entry.file.path)).collect();

    let mut shares: Vec<Share> = store
        .entries
        .iter()
        .zip(&logs)
        .map(|(entry, log)| Share { size: log.size(), is_past: entry.is_past(store.linked) })
        .collect();
    while let Some((index, size)) = next_to_shorten(shares.iter().copied(), LOGS_MOVED_MAX) {
        logs[index].shorten(size);
        shares[index].size = size;
    }

    let updates = store.entries.iter().zip(&logs).map(|(entry, log)| CommandUpdate {
        info: Some(entry.info.clone()),
        part: Some(LogPart { exec_id: entry.info.exec_id.clone(), ..log.after(b"", 0) }),
        newest: store.linked == Some(entry.id),
    });
    updates.collect()
}

/// Stores the result of [`export`], unless this node has logs of the sandbox, which are newer.
pub(crate) fn import(newest: &Path, updates: Vec<CommandUpdate>) {
    let mut store = LogStore::open(newest.to_owned());
    if store.entries.is_empty() {
        store.apply(CommandUpdates { updates, ..CommandUpdates::default() });
        // No guest keeps these commands, so this marks those that were running as ended.
        store.apply(CommandUpdates::default());
    }
}

fn directory(newest: &Path) -> PathBuf {
    newest.with_file_name(DIRECTORY)
}

fn log_path(newest: &Path, id: ExecId) -> PathBuf {
    directory(newest).join(id.to_string())
}

fn read_index(newest: &Path) -> Vec<ExecInfo> {
    let bytes = fs::read(directory(newest).join(INDEX)).unwrap_or_default();
    ExecList::decode(&bytes[..]).unwrap_or_default().execs
}

fn log_failure(result: io::Result<()>) {
    if let Err(error) = result {
        tracing::debug!(%error, "could not store a command's output");
    }
}

impl LogStore {
    fn read(newest: PathBuf) -> Self {
        let mut entries = Vec::new();
        for info in read_index(&newest) {
            if let Ok(id) = ExecId::try_from(&info.exec_id[..]) {
                entries.push(StoredCommand { id, info, file: LogFile::new(log_path(&newest, id)) });
            }
        }

        let target = fs::read_link(&newest).ok();
        let linked = target.and_then(|target| target.file_name()?.to_str()?.parse().ok());
        Self { newest, linked, entries }
    }

    /// Reads the index, and removes the files that a crash has left outside it.
    pub(super) fn open(newest: PathBuf) -> Self {
        let store = Self::read(newest);
        for file in fs::read_dir(directory(&store.newest)).into_iter().flatten().flatten() {
            let path = file.path();
            if !path.ends_with(INDEX) && !store.entries.iter().any(|entry| entry.file.path == path)
            {
                let _ = fs::remove_file(path);
            }
        }
        store
    }

    /// Stores an answer of the guest.
    pub(super) fn apply(&mut self, answer: CommandUpdates) {
        let before = self.index();

        // A command that was running and that the guest no longer knows ended with an earlier boot.
        let guest_ids: BTreeSet<&[u8]> = answer.kept.iter().map(Vec::as_slice).collect();
        for StoredCommand { info, .. } in &mut self.entries {
            if info.ended_unix_ms == 0 && !guest_ids.contains(&info.exec_id[..]) {
                info.ended_unix_ms = info.started_unix_ms.max(1);
                info.pid = 0;
            }
        }

        for update in answer.updates {
            log_failure(self.store(update));
        }
        self.enforce_limits();

        let index = self.index();
        if index != before {
            log_failure(file::replace(
                &directory(&self.newest).join(INDEX),
                &index.encode_to_vec(),
            ));
        }
    }

    fn index(&self) -> ExecList {
        ExecList { execs: self.entries.iter().map(|entry| entry.info.clone()).collect() }
    }

    fn store(&mut self, update: CommandUpdate) -> io::Result<()> {
        const INVALID: io::ErrorKind = io::ErrorKind::InvalidData;

        let info = update.info.filter(|info| info.encoded_len() <= INFO_MAX).ok_or(INVALID)?;
        let info = without_secrets(info);
        let part = update.part.filter(|part| part.exec_id == info.exec_id).ok_or(INVALID)?;
        let id = ExecId::try_from(&info.exec_id[..]).map_err(|_| INVALID)?;

        // Not recursively: the sandbox's directory may just have been removed.
        let _ = fs::DirBuilder::new().mode(0o700).create(directory(&self.newest));

        // A command that has started or exited moves to the end of the index.
        let index = match self.entries.iter().position(|entry| entry.id == id) {
            Some(index) if self.entries[index].info == info => index,
            known => {
                let file = match known {
                    Some(index) => self.entries.remove(index).file,
                    None => LogFile::new(log_path(&self.newest, id)),
                };
                self.entries.push(StoredCommand { id, info, file });
                self.entries.len() - 1
            }
        };
        self.entries[index].file.store(&part)?;

        // Replace the link in one step, so that a reader always finds a log.
        if update.newest && self.linked != Some(id) {
            let link = directory(&self.newest).join("link");
            let _ = fs::remove_file(&link);
            symlink(Path::new(DIRECTORY).join(id.to_string()), &link)?;
            fs::rename(link, &self.newest)?;
            self.linked = Some(id);
        }
        Ok(())
    }

    fn enforce_limits(&mut self) {
        let linked = self.linked;
        // Forget the oldest command that has ended, or else the oldest that is not the newest main one.
        while self.entries.len() > COMMANDS_KEPT_MAX {
            let past = self.entries.iter().position(|entry| entry.is_past(linked));
            let oldest =
                past.or_else(|| self.entries.iter().position(|entry| Some(entry.id) != linked));
            let forgotten = self.entries.remove(oldest.unwrap_or(0));
            let _ = fs::remove_file(forgotten.file.path);
        }

        let mut shares: Vec<Share> = self
            .entries
            .iter()
            .map(|entry| Share { size: entry.file.size(), is_past: entry.is_past(linked) })
            .collect();
        while let Some((index, size)) =
            next_to_shorten(shares.iter().copied(), SLACK * LOGS_TOTAL_MAX)
        {
            let file = &mut self.entries[index].file;
            file.shorten(size);
            // The loop ends even if the file can be neither written nor removed.
            shares[index].size = file.size().min(size);
        }
    }
}

#[cfg(test)]
mod tests {
    use towline_proto::command_log::CommandLog;
    use towline_proto::limits::LOG_MAX;
    use towline_proto::v1::ExitStatus;

    use super::*;
    use crate::guest::log::read;

    fn running(number: u8, output: &[u8]) -> CommandUpdate {
        let mut log = CommandLog::new(&[number; 16]);
        log.push(1, false, output);
        let info = ExecInfo { exec_id: vec![number; 16], logged: true, ..ExecInfo::default() };
        CommandUpdate { info: Some(info), part: Some(log.after(b"", 0)), newest: true }
    }

    fn exited(number: u8, output: &[u8]) -> CommandUpdate {
        let update = running(number, output);
        let exited = Some(ExitStatus::default());
        let info = update.info.map(|info| ExecInfo { exited, ended_unix_ms: 2, ..info });
        CommandUpdate { info, ..update }
    }

    /// Returns the answer of a guest in which the command 0 runs.
    fn answer(update: CommandUpdate) -> CommandUpdates {
        CommandUpdates { updates: vec![update], kept: vec![vec![0; 16]] }
    }

    #[test]
    fn a_running_command_outlasts_the_others_and_the_files_stay_within_the_limits() {
        let folder = tempfile::tempdir().unwrap();
        let newest = folder.path().join("log");
        let mut store = LogStore::open(newest.clone());
        store.apply(answer(running(0, b"serving")));
        for number in 1..=120 {
            store.apply(answer(exited(number, &vec![b'x'; LOG_MAX / 2])));
        }
        let files = fs::read_dir(directory(&newest)).unwrap();
        let sizes: Vec<u64> = files.map(|file| file.unwrap().metadata().unwrap().len()).collect();
        assert_eq!(sizes.len(), COMMANDS_KEPT_MAX + 1);
        assert!(sizes.iter().sum::<u64>() <= (SLACK * LOGS_TOTAL_MAX + LOG_MAX / 64) as u64);
        assert_eq!(commands(&newest).execs.len(), COMMANDS_KEPT_MAX);
        assert_eq!(read_command(&newest, &[0; 16], 4).unwrap().records[0].data, b"ing");
        assert_eq!(read_command(&newest, &[1; 16], 0), None);
        let last = read(&newest);
        assert_eq!((last.exec_id, last.offset), (vec![120; 16], 0));
    }

    #[test]
    fn a_command_that_the_next_boot_lacks_has_ended_without_a_status() {
        let folder = tempfile::tempdir().unwrap();
        let newest = folder.path().join("log");
        LogStore::open(newest.clone()).apply(answer(running(0, b"serving")));
        let stray = log_path(&newest, ExecId::from_bytes([9; 16]));
        fs::write(&stray, "left by a crash").unwrap();
        LogStore::open(newest.clone()).apply(CommandUpdates::default());
        let [info] = &commands(&newest).execs[..] else { panic!("one command is stored") };
        assert!(info.ended_unix_ms != 0 && info.exited.is_none() && !stray.exists());
        assert_eq!(read(&newest).records[0].data, b"serving");
    }

    #[test]
    fn invalid_updates_are_dropped() {
        let folder = tempfile::tempdir().unwrap();
        let newest = folder.path().join("log");
        let mut store = LogStore::open(newest.clone());
        let changed = |change: fn(&mut ExecInfo)| {
            let mut update = running(0, b"");
            update.info.iter_mut().for_each(change);
            update
        };
        store.apply(answer(changed(|info| info.exec_id = b"../spec".into())));
        store.apply(answer(changed(|info| info.argv = vec![vec![0; INFO_MAX]])));
        store.apply(answer(CommandUpdate::default()));
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
    }
}
