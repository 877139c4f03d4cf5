//! Scheduled backups, and the commands that list and restore them.
//!
//! A scheduled backup holds what [`crate::recovery::backup`] copies, encrypted and authenticated
//! with a key that only members and the operator have. Its destination is untrusted.

mod config;
mod destination;
mod format;
mod name;
mod policy;
mod repository;
pub(crate) mod schedule;
#[cfg(test)]
mod tests;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

pub use self::config::BackupConfig;
use self::repository::Repository;
use crate::config::Config;
use crate::recovery::timestamp;
use crate::{disk, keys};

fn open(config: &Config) -> Result<Repository> {
    let missing =
        "the configuration has no table [backup]: add it, with the destination and key_file";
    Repository::open(config.backup.as_ref().context(missing)?, None)
}

/// Lists the complete backups that the key opens, oldest first, and counts the others.
pub fn list(config: &Config) -> Result<Value> {
    let repository = open(config)?;
    let mut backups = Vec::new();
    let mut unusable = 0;
    for (id, objects) in repository.list()? {
        match repository.examine(id, &objects)? {
            Some(manifest) if manifest.is_complete(&objects) => backups.push(json!({
                "name": id.name(),
                "cluster_id": id.cluster.to_string(),
                "member_name": manifest.member_name,
                "created": timestamp(manifest.created_ms),
                "bytes": manifest.bytes(),
            })),
            _ => unusable += u64::from(name::has_manifest(&objects)),
        }
    }
    Ok(json!({ "schema": "towline.backups/1", "backups": backups, "unusable": unusable }))
}

/// Formats the result of [`list`] for display.
pub fn summary(listing: &Value) -> String {
    let mut lines = vec![format_row(["NAME", "BYTES", "CLUSTER", "MEMBER"])];
    for backup in listing["backups"].as_array().into_iter().flatten() {
        let name = backup["name"].as_str().unwrap_or_default();
        let bytes = backup["bytes"].to_string();
        let cluster = backup["cluster_id"].as_str().unwrap_or_default();
        let member = backup["member_name"].as_str().unwrap_or_default();
        lines.push(format_row([name, &bytes, cluster, member]));
    }

    if listing["unusable"] != 0 {
        lines.push(format!(
            "Backups that are damaged, or need another key_file or a newer release: {}",
            listing["unusable"]
        ));
    }
    lines.join("\n")
}

fn format_row([name, bytes, cluster, member]: [&str; 4]) -> String {
    format!("{name:<25}  {bytes:>10}  {cluster:<34}  {member}")
}

/// Decrypts a backup into the empty data directory, and returns its verification report.
pub fn restore(config: &Config, name: &str) -> Result<Value> {
    let dir = &config.data_dir;
    let _lock = disk::lock(dir)?;
    ensure!(
        !keys::is_member(dir) && !dir.join("log").exists(),
        "`{}` holds a member's data: move its contents away first",
        dir.display()
    );

    let repository = open(config)?;
    let id = repository.list()?.into_keys().find(|id| id.name() == name);
    let id =
        id.with_context(|| format!("there is no backup `{name}`: `list-backups` shows the names"))?;
    repository.read(id)?.write(dir, true)
}
