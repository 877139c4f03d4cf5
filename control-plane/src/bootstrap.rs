//! Rules for founding a new cluster from an empty data directory.
//!
//! A member cannot distinguish its first start from a start after losing its disk, and unreachable
//! peers prove nothing: they may all be restarting. So a member that names peers in `join` never
//! founds a cluster by starting. The operator founds it once, with [`init`]. The exception is
//! a member with `initial_members`, which can authenticate its peers before there is a cluster.

mod decision;
pub(crate) mod unattended;

use std::net::{TcpStream, ToSocketAddrs as _};
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use serde_json::{Value, json};
use tracing::warn;

use crate::config::Config;
use crate::disk::lock;
use crate::join::JOINING_DIR;
use crate::keys::{self, Keys};
use crate::serve::ENDPOINT_FILE;

/// Deadline for connecting to one address of a peer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the instructions for adding a member without data to an existing cluster.
fn rejoin_steps(config: &Config) -> String {
    let name = &config.member_name;
    format!(
        "run `tow member remove {name}` if it was a member, then `tow member add {name}`, and set \
         `join` and `token_file`"
    )
}

/// Refuses a start that would found a cluster by accident, or vote without its log.
pub(crate) fn check_start(config: &Config) -> Result<()> {
    let dir = &config.data_dir;
    let rejoin = rejoin_steps(config);
    if keys::is_member(dir) {
        ensure!(
            !has_lost_log(dir),
            "`{}` has a member's keys, but its log is gone: mount or restore it. If it is lost, \
             empty the directory, {rejoin}; for an only member, `recover` a backup",
            dir.display()
        );
        return Ok(());
    }

    if config.is_unattended() {
        return Ok(());
    }

    // Joining takes both members to contact and a token, or a join that was already started. Only a
    // configuration with neither founds a cluster.
    let joining = dir.join(JOINING_DIR).exists();
    match (config.join.is_empty(), config.token_file.is_some() || joining) {
        (false, true) => {}
        (false, false) => bail!(
            "`{}` is empty, `join` names other members, and token_file is not set. To join their \
             cluster, {rejoin}. Only if no cluster exists yet, found it once with \
             `towline-control-plane --config FILE init`",
            dir.display()
        ),
        (true, true) => bail!(
            "`{}` holds no member's data, and {} but `join` is not set: name the cluster's members \
             in `join = [\"host:port\"]`. To found a new cluster instead, remove token_file and \
             empty the directory",
            dir.display(),
            if joining { "a join was started" } else { "token_file is set" }
        ),
        (true, false) => warn!(
            data_dir = %dir.display(),
            "founding a new cluster: the data directory is empty and `join` names no other member"
        ),
    }
    Ok(())
}

/// Returns whether a member that has served before has lost its log. The endpoint file is written
/// after the log.
fn has_lost_log(dir: &Path) -> bool {
    let no_log = match std::fs::read_dir(dir.join("log")) {
        Ok(mut files) => files.next().is_none(),
        Err(error) => error.kind() == std::io::ErrorKind::NotFound,
    };
    no_log && dir.join(ENDPOINT_FILE).exists()
}

/// Founds a new cluster in an empty data directory, unless a peer named in `join` is running.
pub fn init(config: &Config) -> Result<Value> {
    let dir = &config.data_dir;
    let _lock = lock(dir)?;
    ensure!(!keys::is_member(dir), "`{}` already holds a member: start it", dir.display());
    ensure!(
        config.initial_members.is_empty(),
        "members with initial_members found their cluster by themselves: start all of them"
    );
    ensure!(
        config.token_file.is_none() && !dir.join(JOINING_DIR).exists(),
        "this member is set up to join a cluster: start it without `init`. To found a new cluster \
         instead, remove token_file and empty `{}`",
        dir.display()
    );
    if let Some(peer) = config.join.iter().find(|peer| accepts_connections(peer)) {
        bail!(
            "no cluster was founded: `{peer}` is running, so a cluster may exist already. To join \
             it, {}",
            rejoin_steps(config)
        );
    }

    let keys = Keys::load_or_create(dir)?;
    Ok(json!({ "schema": "towline.init/1", "cluster_id": keys.member.cluster_id }))
}

/// Formats the result of [`init`] for display.
pub fn summary(done: &Value) -> String {
    let cluster = done["cluster_id"].as_str().unwrap_or_default();
    format!("founded {cluster}. Start this member, then add the others (`tow member add`)")
}

/// Probes a peer. Without the cluster's CA it cannot be authenticated, so any listener counts.
fn accepts_connections(peer: &str) -> bool {
    let mut addresses = peer.to_socket_addrs().into_iter().flatten();
    addresses.any(|address| TcpStream::connect_timeout(&address, PROBE_TIMEOUT).is_ok())
}
