//! For when members are lost for good: `backup` copies what a member knows, also while it runs; `recover`
//! makes the only member of a new group of such a copy, or of the one that is left.
//!
//! Its raft id is new, so that nobody takes it for who it was. The new log is written beside the old one and
//! takes its place at once; a recovery that was cut short is ended by the next start.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use towline_control_core::raft::command::VERSION;
use towline_control_core::raft::wal::Wal;
use towline_control_core::{Recovered, snapshot};
use towline_link::authority::write_private;
use towline_proto::v1::{ConfState, HardState, MemberRecord, SnapshotRecord, WalRecord};

use crate::config::Config;
use crate::disk::{FileDisk, lock};
use crate::keys::{self, Keys, MEMBER_FILE, MemberFile, unix_ms};
use crate::offline::{self, ReadOnly};

/// The member file of a recovery whose new log is whole.
const RECOVERED_FILE: &str = "recovered.toml";
const NEW_LOG: &str = "log.new";
/// How often a log is looked at that is being written, and the pause before the next look.
const LOOKS_MAX: usize = 20;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Entries that are written at once.
const PIECE: usize = 64;

/// Copies a member's keys, and its state and log as they are now, into a new folder; says what there is.
pub fn backup(config: &Config, to: &Path) -> Result<Value> {
    let dir = &config.data_dir;
    ensure!(keys::is_member(dir), "`{}` holds no member's data", dir.display());
    ensure!(!to.exists(), "`{}` exists already: name a folder that does not", to.display());
    let keys = Keys::load_or_create(dir)?;
    let recovered = read_while_written(&dir.join("log"), keys.member.member)?;
    let copied = || -> Result<()> {
        write_log(&to.join("log"), keys.member.member, &recovered)?;
        let shared = keys.for_member()?;
        let member = MemberFile { backup_ms: Some(unix_ms()), ..keys.member.clone() };
        keys::write(to, &keys.authority, &shared.ticket_pkcs8, &shared.token_key, &member)
    };
    copied().with_context(|| format!("writing the backup `{}`", to.display()))?;
    offline::verify(&Config { data_dir: to.to_owned(), ..config.clone() })
}

/// What is half written at the first look is whole at the next.
fn read_while_written(log: &Path, member: u64) -> Result<Recovered> {
    let mut looks = 1;
    loop {
        match Wal::open(ReadOnly(log.to_owned()), member) {
            Ok((_, recovered)) => return Ok(recovered),
            Err(error) if looks == LOOKS_MAX => return Err(error).context("reading the log"),
            Err(_) => std::thread::sleep(POLL_INTERVAL),
        }
        looks += 1;
    }
}

fn write_log(dir: &Path, member: u64, recovered: &Recovered) -> Result<()> {
    let (mut wal, _) = Wal::open(FileDisk::open(dir)?, member)?;
    if let Some(snapshot) = &recovered.snapshot {
        wal.install(snapshot, WalRecord::default())?;
    }
    for entries in recovered.entries.chunks(PIECE) {
        wal.append(&WalRecord { entries: entries.to_vec(), ..WalRecord::default() })?;
    }
    let hard_state = Some(recovered.hard_state);
    wal.append(&WalRecord { hard_state, ..WalRecord::default() })?;
    Ok(wal.sync()?)
}

/// Makes a stopped member, or a backup, the only member of a new group. Without `others_are_gone` it only
/// says, as an error, what would be lost.
pub fn recover(config: &Config, others_are_gone: bool) -> Result<Value> {
    let dir = &config.data_dir;
    ensure!(keys::is_member(dir), "`{}` holds no member's data", dir.display());
    let _lock = lock(dir)?;
    finish(dir)?;
    let keys = Keys::load_or_create(dir)?;
    let was = keys.member.member;
    let (_, recovered) = Wal::open(ReadOnly(dir.join("log")), was).context("opening the log")?;
    let base = recovered.snapshot.as_ref().map_or(0, |snapshot| snapshot.index);
    let last = recovered.entries.last().map_or(base, |entry| entry.index);
    // What was never known to be committed may have been acknowledged all the same.
    let state = offline::replay(&recovered, last, |_, _| Ok(()))?;
    let (sandboxes, nodes) = (state.sandboxes.len(), state.nodes.iter().count());
    let as_of = std::time::UNIX_EPOCH + Duration::from_millis(state.now_ms);
    let as_of = humantime::format_rfc3339_seconds(as_of).to_string();
    ensure!(
        others_are_gone,
        "nothing was changed. `{}` would go on alone with what this member knows: {sandboxes} \
         sandboxes and {nodes} nodes, as of {as_of}. What others acknowledged later is lost, except \
         that sandboxes made later are taken in again from their nodes. If one of the other members \
         ever ran again, there would be two clusters: delete their data_dir first, then repeat this \
         with --others-are-gone",
        config.member_name
    );
    let own = MemberRecord {
        id: was,
        name: config.member_name.clone(),
        // It says itself where it is, once it runs.
        address: config.advertise.clone().unwrap_or_else(|| config.listen.to_string()),
        understands: VERSION,
        ..MemberRecord::default()
    };
    let (state, id) = state.recovered(unix_ms(), own);
    let (index, term) = (last + 1, recovered.hard_state.term + 1);
    offline::check(&state, index)?;
    let new = dir.join(NEW_LOG);
    if new.exists() {
        std::fs::remove_dir_all(&new).context("removing what an earlier recovery left")?;
    }
    let group = ConfState { voters: vec![id], ..ConfState::default() };
    let state = snapshot::encode(&state);
    let snapshot = SnapshotRecord { index, term, conf_state: Some(group), state };
    let hard_state = Some(HardState { term, vote: 0, commit: index });
    let (mut wal, _) = Wal::open(FileDisk::open(&new)?, id)?;
    wal.install(&snapshot, WalRecord { hard_state, ..WalRecord::default() })?;
    let cluster_id = keys.member.cluster_id.clone();
    let member =
        MemberFile { cluster_id, member: id, voters: vec![id], peers: vec![], backup_ms: None };
    write_private(&dir.join(RECOVERED_FILE), &toml::to_string(&member)?)?;
    finish(dir)?;
    Ok(json!({
        "schema": "towline.recovery/1",
        "member": id,
        "cluster_id": member.cluster_id,
        "as_of": as_of,
        "sandboxes": sandboxes,
        "nodes": nodes,
        "log_before": old_log(dir, id),
    }))
}

fn old_log(dir: &Path, id: u64) -> PathBuf {
    dir.join(format!("log.before-{id}"))
}

/// Puts a new log and who its member is in their places, if a recovery got so far.
pub(crate) fn finish(dir: &Path) -> Result<()> {
    let said = dir.join(RECOVERED_FILE);
    let Ok(text) = std::fs::read_to_string(&said) else { return Ok(()) };
    let member: MemberFile = toml::from_str(&text).context("reading what a recovery left")?;
    let (log, new) = (dir.join("log"), dir.join(NEW_LOG));
    let put = || -> std::io::Result<()> {
        if new.exists() {
            if log.exists() {
                std::fs::rename(&log, old_log(dir, member.member))?;
            }
            std::fs::rename(&new, &log)?;
            File::open(dir)?.sync_all()?;
        }
        std::fs::rename(&said, dir.join(MEMBER_FILE))?;
        File::open(dir)?.sync_all()
    };
    put().with_context(|| format!("putting the recovered log in its place in `{}`", dir.display()))
}

/// What `recover` did, for people.
pub fn summary(done: &Value) -> String {
    let text = |name: &str| done[name].as_str().unwrap_or_default().to_owned();
    format!(
        "member {} is the only one now, with {} sandboxes and {} nodes as of {}. Start it, then add \
         others (`tow member add`). The log of before is in `{}`",
        done["member"],
        done["sandboxes"],
        done["nodes"],
        text("as_of"),
        text("log_before"),
    )
}
