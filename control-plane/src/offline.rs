//! Read-only inspection of a stopped member's log. `verify` opens and replays it, and `dump` prints
//! its entries.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
use serde_json::{Value, json};
use towline_control_core::raft::wal::{Disk, DiskError, Wal, WalError};
use towline_control_core::raft::{command, snapshot};
use towline_control_core::{Recovered, State, invariants};
use towline_proto::v1::{Command, LogEntry, MembershipChange, command::What};

use crate::config::Config;
use crate::disk::lock;
use crate::keys::{Keys, MemberFile};

/// A [`Disk`] that ignores writes, so that log recovery repairs nothing.
#[derive(Debug)]
struct ReadOnly {
    dir: PathBuf,
    /// The listed files. They stay readable when a running member deletes them.
    files: BTreeMap<String, io::Result<File>>,
}

impl ReadOnly {
    fn failed(what: &'static str, name: &str, error: &io::Error) -> DiskError {
        DiskError { what, name: name.to_owned(), reason: error.to_string() }
    }
}

/// Opens a file of the log, with a lock that keeps a running member from truncating it.
fn open_shared(path: &Path) -> io::Result<File> {
    let file = File::open(path)?;
    file.try_lock_shared()?;
    // The member may have deleted and truncated the file before it was locked.
    path.metadata().map(|_| file)
}

impl Disk for ReadOnly {
    fn list(&mut self) -> Result<Vec<String>, DiskError> {
        let entries =
            std::fs::read_dir(&self.dir).map_err(|error| Self::failed("list", ".", &error))?;
        for entry in entries {
            let entry = entry.map_err(|error| Self::failed("list", ".", &error))?;
            let name = entry.file_name().into_string().unwrap_or_default();
            self.files.insert(name, open_shared(&entry.path()));
        }
        Ok(self.files.keys().cloned().collect())
    }

    fn read(&mut self, name: &str) -> Result<Vec<u8>, DiskError> {
        let file = self.files.remove(name).unwrap_or_else(|| open_shared(&self.dir.join(name)));
        let mut bytes = Vec::new();
        let read = file.and_then(|mut file| file.read_to_end(&mut bytes));
        read.map(|_| bytes).map_err(|error| Self::failed("read", name, &error))
    }

    fn create(&mut self, _: &str, _: &[u8], _: u64) -> Result<(), DiskError> {
        Ok(())
    }

    fn write_at(&mut self, _: &str, _: u64, _: &[u8]) -> Result<(), DiskError> {
        Ok(())
    }

    fn sync(&mut self, _: &str) -> Result<(), DiskError> {
        Ok(())
    }

    fn remove(&mut self, _: &str) -> Result<(), DiskError> {
        Ok(())
    }
}

/// Reads a member's log without changing it.
pub(crate) fn read_log(dir: &Path, member: u64) -> Result<Recovered, WalError> {
    let disk = ReadOnly { dir: dir.to_owned(), files: BTreeMap::new() };
    Wal::open(disk, member).map(|(_, recovered)| recovered)
}

fn open(config: &Config) -> Result<(Keys, Recovered)> {
    let dir = &config.data_dir;
    if !crate::keys::is_member(dir) {
        return Err(anyhow!("`{}` holds no member's data", dir.display()));
    }
    // Take the lock before reading, because a running member would modify the files.
    let _lock = lock(dir)?;
    let keys = Keys::load_or_create(dir)?;
    let recovered = read_log(&dir.join("log"), keys.member.member)?;
    Ok((keys, recovered))
}

/// Verifies the keys and the log, checks the invariants after each committed entry, and returns a
/// report.
pub fn verify(config: &Config) -> Result<Value> {
    let (keys, recovered) = open(config)?;
    verify_log(&keys.member, &recovered, check)
}

/// Replays the committed entries with `inspect`, and checks the invariants of the result.
pub(crate) fn verify_log(
    member: &MemberFile,
    recovered: &Recovered,
    inspect: impl Fn(&State, u64) -> Result<()>,
) -> Result<Value> {
    let base = recovered.snapshot.as_ref().map_or(0, |snapshot| snapshot.index);
    let last = recovered.entries.last().map_or(base, |entry| entry.index);
    // A sole member is its own majority, so every entry on its disk is committed.
    let committed =
        if is_alone(member, recovered) { last } else { recovered.hard_state.commit.max(base) };

    let state = replay(recovered, committed, inspect)?;
    check(&state, committed)?;
    Ok(json!({
        "schema": "towline.log/1",
        "member": member.member,
        "cluster_id": member.cluster_id,
        "term": recovered.hard_state.term,
        "snapshot": base,
        "last": last,
        "committed": committed,
        "revision": state.revision,
        "sandboxes": state.sandboxes.after(None).count(),
        "nodes": state.nodes.iter().count(),
    }))
}

fn is_alone(member: &MemberFile, recovered: &Recovered) -> bool {
    let group = recovered.snapshot.as_ref().and_then(|snapshot| snapshot.conf_state.as_ref());
    let voters = group.map_or(&member.voters, |group| &group.voters);
    // A later configuration change may have added members.
    *voters == [member.member] && recovered.entries.iter().all(|entry| entry.kind == 0)
}

/// Replays the log up to index `through`, and calls `inspect` with the state after each entry.
pub(crate) fn replay(
    recovered: &Recovered,
    through: u64,
    inspect: impl Fn(&State, u64) -> Result<()>,
) -> Result<State> {
    let (mut state, base) = match &recovered.snapshot {
        Some(record) => (snapshot::decode(record.index, &record.state)?, record.index),
        None => (State::default(), 0),
    };
    inspect(&state, base)?;
    for entry in recovered.entries.iter().filter(|entry| entry.index <= through) {
        if entry.kind == 0 && !entry.data.is_empty() {
            state.apply(&command::decode(entry.index, &entry.data)?);
            inspect(&state, entry.index)?;
        }
    }
    Ok(state)
}

pub(crate) fn check(state: &State, index: u64) -> Result<()> {
    invariants::check(state).with_context(|| format!("after entry {index}"))
}

/// Passes each entry after the snapshot to `emit`, oldest first.
pub fn dump(config: &Config, mut emit: impl FnMut(&Value) -> Result<()>) -> Result<()> {
    let (_, recovered) = open(config)?;
    recovered.entries.iter().try_for_each(|entry| emit(&object(entry)?))
}

fn object(entry: &LogEntry) -> Result<Value> {
    let index = entry.index;
    let term = entry.term;
    let mut object = json!({"schema": "towline.log_entry/1", "index": index, "term": term});
    if entry.kind != 0 {
        let change: MembershipChange = prost::Message::decode(entry.data.as_ref())?;
        object["group"] = format!("{change:?}").into();
    } else if !entry.data.is_empty() {
        let batch = command::decode(index, &entry.data)?;
        object["version"] = batch.version.into();
        object["time_ms"] = batch.now_ms.into();
        object["commands"] = batch.commands.into_iter().map(redacted).collect();
    }
    Ok(object)
}

/// Formats a command, omitting a sandbox's environment.
fn redacted(mut command: Command) -> Value {
    let spec = match &mut command.what {
        Some(What::CreateSandbox(create)) => create.spec.as_mut(),
        Some(What::AdoptSandbox(adopt)) => {
            let desired = adopt.sandbox.as_mut().and_then(|sandbox| sandbox.desired.as_mut());
            desired.and_then(|desired| desired.spec.as_mut())
        }
        _ => None,
    };
    if let Some(spec) = spec {
        spec.env.clear();
    }
    command.what.map(|what| format!("{what:?}")).into()
}

/// Formats the report of [`verify`] for display.
pub fn summary(dir: &Path, report: &Value) -> String {
    let [snapshot, last, committed, term, sandboxes, nodes, revision] =
        ["snapshot", "last", "committed", "term", "sandboxes", "nodes", "revision"]
            .map(|name| report[name].as_u64().unwrap_or_default());
    format!(
        "`{}` is intact: snapshot at {snapshot}, entries up to {last}, of which those up to {committed} \
         are known to be committed (term {term}); {sandboxes} sandboxes and {nodes} nodes at revision \
         {revision}, every invariant holds",
        dir.display(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listed_file_is_locked_and_outlives_its_deletion() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("snapshot");
        std::fs::write(&path, "state").unwrap();
        let mut disk = ReadOnly { dir: dir.path().to_owned(), files: BTreeMap::new() };
        disk.list().unwrap();
        assert!(File::open(&path).unwrap().try_lock().is_err());
        std::fs::remove_file(path).unwrap();
        assert_eq!(disk.read("snapshot").unwrap(), b"state");
    }
}
