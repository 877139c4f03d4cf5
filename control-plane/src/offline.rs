//! A member's log, looked at from outside: `verify` opens it as a start would and applies it, `dump`
//! prints its entries. Neither changes a byte.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
use serde_json::{Value, json};
use towline_control_core::raft::wal::{Disk, DiskError, Wal};
use towline_control_core::{Recovered, State, command, invariants, snapshot};
use towline_proto::v1::{Command, LogEntry, MembershipChange, command::What};

use crate::config::Config;
use crate::disk::lock;
use crate::keys::Keys;

/// A directory whose files are read and never written: what recovery would mend stays as it is.
#[derive(Debug)]
pub(crate) struct ReadOnly(pub(crate) PathBuf);

impl ReadOnly {
    fn failed(what: &'static str, name: &str, error: &std::io::Error) -> DiskError {
        DiskError { what, name: name.to_owned(), reason: error.to_string() }
    }
}

impl Disk for ReadOnly {
    fn list(&mut self) -> Result<Vec<String>, DiskError> {
        let entries = std::fs::read_dir(&self.0).map_err(|e| Self::failed("list", ".", &e))?;
        let names = entries.map(|entry| Ok(entry?.file_name().into_string().unwrap_or_default()));
        names.collect::<std::io::Result<_>>().map_err(|e| Self::failed("list", ".", &e))
    }

    fn read(&mut self, name: &str) -> Result<Vec<u8>, DiskError> {
        std::fs::read(self.0.join(name)).map_err(|e| Self::failed("read", name, &e))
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

fn open(config: &Config) -> Result<(Keys, Recovered)> {
    let dir = &config.data_dir;
    if !crate::keys::is_member(dir) {
        return Err(anyhow!("`{}` holds no member's data", dir.display()));
    }
    // Only for as long as this looks: a member that runs writes what is read here.
    let _lock = lock(dir)?;
    let keys = Keys::load_or_create(dir)?;
    let (_, recovered) = Wal::open(ReadOnly(dir.join("log")), keys.member.member)?;
    Ok((keys, recovered))
}

/// Checks everything that a start would rely on, and more; says what there is.
pub fn verify(config: &Config) -> Result<Value> {
    let (keys, recovered) = open(config)?;
    let base = recovered.snapshot.as_ref().map_or(0, |snapshot| snapshot.index);
    let last = recovered.entries.last().map_or(base, |entry| entry.index);
    // Who is alone is the majority: all that is on his disk is committed.
    let committed = match is_alone(&keys, &recovered) {
        true => last,
        false => recovered.hard_state.commit.max(base),
    };
    let state = replay(&recovered, committed, check)?;
    Ok(json!({
        "schema": "towline.log/1",
        "member": keys.member.member,
        "cluster_id": keys.member.cluster_id,
        "term": recovered.hard_state.term,
        "snapshot": base,
        "last": last,
        "committed": committed,
        "revision": state.revision,
        "sandboxes": state.sandboxes.after(None).count(),
        "nodes": state.nodes.iter().count(),
    }))
}

fn is_alone(keys: &Keys, recovered: &Recovered) -> bool {
    let group = recovered.snapshot.as_ref().and_then(|snapshot| snapshot.conf_state.as_ref());
    let voters = group.map_or(&keys.member.voters, |group| &group.voters);
    // Others may have joined since.
    *voters == [keys.member.member] && recovered.entries.iter().all(|entry| entry.kind == 0)
}

/// The state that a log makes up to an entry; `look` sees it after each.
pub(crate) fn replay(
    recovered: &Recovered,
    through: u64,
    look: impl Fn(&State, u64) -> Result<()>,
) -> Result<State> {
    let (mut state, base) = match &recovered.snapshot {
        Some(record) => (snapshot::decode(record.index, &record.state)?, record.index),
        None => (State::default(), 0),
    };
    look(&state, base)?;
    for entry in recovered.entries.iter().filter(|entry| entry.index <= through) {
        if entry.kind == 0 && !entry.data.is_empty() {
            state.apply(&command::decode(entry.index, &entry.data)?);
            look(&state, entry.index)?;
        }
    }
    Ok(state)
}

pub(crate) fn check(state: &State, index: u64) -> Result<()> {
    invariants::check(state).with_context(|| format!("after entry {index}"))
}

/// Each entry behind the snapshot, oldest first.
pub fn dump(config: &Config, mut tell: impl FnMut(&Value) -> Result<()>) -> Result<()> {
    let (_, recovered) = open(config)?;
    recovered.entries.iter().try_for_each(|entry| tell(&object(entry)?))
}

fn object(entry: &LogEntry) -> Result<Value> {
    let (index, term) = (entry.index, entry.term);
    let mut object = json!({"schema": "towline.log_entry/1", "index": index, "term": term});
    if entry.kind != 0 {
        let change: MembershipChange = prost::Message::decode(entry.data.as_ref())?;
        object["group"] = format!("{change:?}").into();
    } else if !entry.data.is_empty() {
        let batch = command::decode(index, &entry.data)?;
        object["version"] = batch.version.into();
        object["time_ms"] = batch.now_ms.into();
        object["commands"] = batch.commands.into_iter().map(shown).collect();
    }
    Ok(object)
}

/// A command as text, without the environment that somebody gave a sandbox.
fn shown(mut command: Command) -> Value {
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

/// The summary of `verify` for people.
pub fn summary(dir: &Path, seen: &Value) -> String {
    let number = |name: &str| seen[name].as_u64().unwrap_or_default();
    format!(
        "`{}` is whole: snapshot at {}, entries up to {}, of which those up to {} are known to be \
         committed (term {}); {} sandboxes and {} nodes at revision {}, every invariant holds",
        dir.display(),
        number("snapshot"),
        number("last"),
        number("committed"),
        number("term"),
        number("sandboxes"),
        number("nodes"),
        number("revision"),
    )
}
