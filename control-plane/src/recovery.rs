//! Disaster recovery. `backup` copies a member's data, even while it runs. `recover` turns a
//! backup, or a surviving member, into the only member of a new group.
//!
//! The recovered member gets a new Raft id, so that it is not mistaken for the old one. The new log
//! is written next to the old one and then swapped in. The next start completes an interrupted
//! recovery.

mod review;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use towline_control_core::Recovered;
use towline_control_core::raft::command::VERSION;
use towline_control_core::raft::snapshot;
use towline_control_core::raft::wal::Wal;
use towline_proto::v1::{
    ConfState, HardState, MemberKeys, MemberRecord, SnapshotRecord, WalRecord,
};
use towline_rpc::authority::{CertificateAuthority, write_private};

use crate::config::Config;
use crate::disk::{FileDisk, lock};
use crate::keys::{self, Keys, MEMBER_FILE, MemberFile, unix_ms};
use crate::offline::{self, read_log};

/// The new member file. Its presence means that the recovered log is complete.
const RECOVERED_FILE: &str = "recovered.toml";
const NEW_LOG: &str = "log.new";
/// Number of attempts to read a log that is being written, and the interval between them.
const READ_ATTEMPTS_MAX: usize = 20;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Number of entries per record in a backup.
const ENTRIES_PER_RECORD: usize = 64;

/// Copies a member's keys, state and log to a new directory, and returns the copy's verification
/// report.
pub fn backup(config: &Config, to: &Path) -> Result<Value> {
    copy(config, to, true)
}

/// Like [`backup`], without the keys that sign certificates and decrypt secrets.
pub fn backup_without_keys(config: &Config, to: &Path) -> Result<Value> {
    copy(config, to, false)
}

fn copy(config: &Config, to: &Path, with_keys: bool) -> Result<Value> {
    ensure!(!to.exists(), "`{}` exists already: name a folder that does not", to.display());
    MemberData::read(&config.data_dir)?.write(to, with_keys)
}

/// The contents of a backup.
pub(crate) struct MemberData {
    pub(crate) member: MemberFile,
    pub(crate) keys: MemberKeys,
    pub(crate) log: Recovered,
}

impl MemberData {
    /// Reads a data directory, even that of a running member, and verifies the log's checksums.
    pub(crate) fn read(dir: &Path) -> Result<Self> {
        ensure!(keys::is_member(dir), "`{}` holds no member's data", dir.display());
        let keys = Keys::load_or_create(dir)?;
        let member = MemberFile { backup_ms: Some(unix_ms()), ..keys.member.clone() };
        let log = read_while_written(&dir.join("log"), member.member)?;
        Ok(Self { member, keys: keys.for_member()?, log })
    }

    /// Writes a data directory for [`recover`], and returns its verification report.
    pub(crate) fn write(self, to: &Path, with_keys: bool) -> Result<Value> {
        let Self { member, keys, log } = self;
        write_files(to, &member, &keys, &log, with_keys)
            .with_context(|| format!("writing the backup `{}`", to.display()))?;
        drop(log);

        // A check after each entry would scan a large state thousands of times.
        offline::verify_log(&member, &read_log(&to.join("log"), member.member)?, |_, _| Ok(()))
    }
}

fn write_files(
    to: &Path,
    member: &MemberFile,
    keys: &MemberKeys,
    log: &Recovered,
    with_keys: bool,
) -> Result<()> {
    write_log(&to.join("log"), member.member, log)?;
    keys::write_ring(to, keys.key_ring.as_ref())?;
    if !with_keys {
        return Ok(write_private(&to.join(MEMBER_FILE), &toml::to_string(member)?)?);
    }

    let authority = CertificateAuthority::shared(&keys.ca_pem, &keys.ca_key_pem)?;
    keys::write(to, &authority, &keys.ticket_pkcs8, &keys.token_key, member)?;
    // Loading the keys verifies them.
    Keys::load_or_create(to).map(drop)
}

/// Reads a live log, retrying if it catches a write in progress.
fn read_while_written(log: &Path, member: u64) -> Result<Recovered> {
    let mut attempts = 1;
    loop {
        match read_log(log, member) {
            Ok(recovered) => return Ok(recovered),
            Err(error) if attempts == READ_ATTEMPTS_MAX => {
                return Err(error).context("reading the log");
            }
            Err(_) => std::thread::sleep(POLL_INTERVAL),
        }
        attempts += 1;
    }
}

fn write_log(dir: &Path, member: u64, recovered: &Recovered) -> Result<()> {
    let (mut wal, _) = Wal::open(FileDisk::open(dir)?, member)?;
    if let Some(snapshot) = &recovered.snapshot {
        wal.install(snapshot, WalRecord::default())?;
    }
    for entries in recovered.entries.chunks(ENTRIES_PER_RECORD) {
        wal.append(&WalRecord { entries: entries.to_vec(), ..WalRecord::default() })?;
    }
    let hard_state = Some(recovered.hard_state);
    wal.append(&WalRecord { hard_state, ..WalRecord::default() })?;
    Ok(wal.sync()?)
}

/// The error of a [`recover`] that was not confirmed.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct DryRun {
    /// The state that would be recovered, and what to review afterwards.
    pub plan: Value,
    message: String,
}

/// Makes a stopped member, or a backup, the only member of a new group. Without `others_are_gone`,
/// it only returns a [`DryRun`] that describes what would be lost.
pub fn recover(config: &Config, others_are_gone: bool) -> Result<Value> {
    let dir = &config.data_dir;
    ensure!(keys::is_member(dir), "`{}` holds no member's data", dir.display());
    let _lock = lock(dir)?;
    finish(dir)?;

    let keys = Keys::load_or_create(dir)?;
    let old_id = keys.member.member;
    let recovered = read_log(&dir.join("log"), old_id).context("opening the log")?;
    let base = recovered.snapshot.as_ref().map_or(0, |snapshot| snapshot.index);
    let last = recovered.entries.last().map_or(base, |entry| entry.index);
    // Replay uncommitted entries too: the leader may have acknowledged them.
    let state = offline::replay(&recovered, last, |_, _| Ok(()))?;

    // The report of a dry run is the same as that of a recovery, which only adds to it.
    let sandboxes = state.sandboxes.len();
    let nodes = state.nodes.iter().count();
    let as_of = timestamp(state.now_ms);
    let now_ms = unix_ms().max(state.now_ms);
    let mut report = json!({
        "schema": "towline.recovery-plan/1",
        "cluster_id": keys.member.cluster_id,
        "as_of": as_of,
        "sandboxes": sandboxes,
        "nodes": nodes,
        "audit_entry": state.audit.settings().map(|_| state.audit.retained().end),
        "review": review::items(&state, now_ms),
    });
    if !others_are_gone {
        let message = format!(
            "nothing was changed. `{}` would continue alone with this member's state: {sandboxes} \
             sandboxes and {nodes} nodes, as of {as_of}. Changes acknowledged later are lost, \
             except for the sandboxes, checkpoints, named disks and images that nodes have. If another member \
             ever ran again, there would be two clusters: delete their data_dir first, then repeat \
             this with --others-are-gone\n\n{}",
            config.member_name,
            review::summary(&report)
        );
        return Err(DryRun { plan: report, message }.into());
    }

    // Make this member the only one, under a new Raft id.
    let own = MemberRecord {
        id: old_id,
        name: config.member_name.clone(),
        // The member announces its actual address once it runs.
        address: config.advertise.clone().unwrap_or_else(|| config.listen.to_string()),
        understands: VERSION,
        ..MemberRecord::default()
    };
    let (mut state, id) = state.recovered(now_ms, own);
    let source = if keys.member.backup_ms.is_some() { "backup" } else { "member" };
    let uid = rustix::process::getuid().as_raw();
    let detail = format!("from={source} as_of={as_of} uid={uid}");
    state.record_recovery(now_ms, &config.member_name, detail);

    let index = last + 1;
    let term = recovered.hard_state.term + 1;
    offline::check(&state, index)?;

    // Write the new log beside the old one. It consists of a single snapshot.
    let new = dir.join(NEW_LOG);
    if new.exists() {
        std::fs::remove_dir_all(&new).context("removing the log of an earlier recovery")?;
    }
    let group = ConfState { voters: vec![id], ..ConfState::default() };
    let state = snapshot::encode(&state);
    let snapshot = SnapshotRecord { index, term, conf_state: Some(group), state };
    let hard_state = Some(HardState { term, vote: 0, commit: index });
    let (mut wal, _) = Wal::open(FileDisk::open(&new)?, id)?;
    wal.install(&snapshot, WalRecord { hard_state, ..WalRecord::default() })?;

    // This file commits the recovery: once it exists, the next start would complete it.
    let cluster_id = keys.member.cluster_id.clone();
    let member =
        MemberFile { cluster_id, member: id, voters: vec![id], peers: vec![], backup_ms: None };
    write_private(&dir.join(RECOVERED_FILE), &toml::to_string(&member)?)?;
    finish(dir)?;

    report["schema"] = json!("towline.recovery/1");
    report["member"] = json!(id);
    report["log_before"] = json!(old_log(dir, id));
    Ok(report)
}

/// Formats a time as RFC 3339, in whole seconds.
pub(crate) fn timestamp(unix_ms: u64) -> String {
    let time = std::time::UNIX_EPOCH + Duration::from_millis(unix_ms);
    humantime::format_rfc3339_seconds(time).to_string()
}

fn old_log(dir: &Path, id: u64) -> PathBuf {
    dir.join(format!("log.before-{id}"))
}

/// Moves the recovered log and member file into place, if a recovery has written them.
pub(crate) fn finish(dir: &Path) -> Result<()> {
    let recovered_file = dir.join(RECOVERED_FILE);
    let Ok(text) = std::fs::read_to_string(&recovered_file) else { return Ok(()) };
    let member: MemberFile = toml::from_str(&text).context("reading the recovered member file")?;

    install_recovered(dir, member.member)
        .with_context(|| format!("installing the recovered log in `{}`", dir.display()))
}

/// Renames the log and then the member file. It can be repeated after a crash at any point.
fn install_recovered(dir: &Path, id: u64) -> std::io::Result<()> {
    let log = dir.join("log");
    let new = dir.join(NEW_LOG);
    if new.exists() {
        if log.exists() {
            std::fs::rename(&log, old_log(dir, id))?;
        }
        std::fs::rename(&new, &log)?;
        File::open(dir)?.sync_all()?;
    }

    std::fs::rename(dir.join(RECOVERED_FILE), dir.join(MEMBER_FILE))?;
    File::open(dir)?.sync_all()
}

/// Formats the result of [`recover`] for display.
pub fn summary(done: &Value) -> String {
    format!(
        "member {} is now the only member, with {} sandboxes and {} nodes as of {}. Start it, then add \
         others (`tow member add`). It adopts what the nodes have, and `tow status` then lists what it could \
         not. The previous log is in `{}`\n\n{}",
        done["member"],
        done["sandboxes"],
        done["nodes"],
        done["as_of"].as_str().unwrap_or_default(),
        done["log_before"].as_str().unwrap_or_default(),
        review::summary(done),
    )
}
