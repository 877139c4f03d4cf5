//! The table `[backup]`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use serde::Deserialize;
use towline_bucket::BucketConfig;

const INTERVAL_S_MAX: u64 = 31 * 24 * 3600;
const KEEP_MAX: usize = 1000;

/// The schedule and the destination of backups.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupConfig {
    /// The file with the secret that encrypts backups. A restore needs it.
    pub key_file: PathBuf,
    /// The directory for backups, unless there is a bucket. Created if it is missing.
    pub directory: Option<PathBuf>,
    /// The bucket for backups, which may be that of checkpoints.
    pub bucket: Option<BucketConfig>,
    /// The time between backups, in seconds.
    #[serde(default = "default_interval_s", deserialize_with = "towline_settings::field::seconds")]
    pub interval_s: u64,
    /// The number of backups to keep.
    #[serde(default = "default_keep")]
    pub keep: usize,
}

fn default_interval_s() -> u64 {
    3600
}

fn default_keep() -> usize {
    24
}

impl BackupConfig {
    /// Resolves the files' paths against the configuration's directory, and checks the settings.
    /// It reads no file, because a member must start even if its backups fail.
    pub(crate) fn resolve(&mut self, config_dir: &Path, data_dir: &Path) -> Result<()> {
        ensure!(
            (1..=INTERVAL_S_MAX).contains(&self.interval_s),
            "interval_s must be from 1 to {INTERVAL_S_MAX}"
        );
        ensure!((1..=KEEP_MAX).contains(&self.keep), "keep must be from 1 to {KEEP_MAX}");

        self.key_file = config_dir.join(&self.key_file);
        ensure!(
            !self.directory.iter().chain([&self.key_file]).any(|path| path.starts_with(data_dir)),
            "directory and key_file must be outside data_dir, which a recovery deletes"
        );

        match (&self.directory, &mut self.bucket) {
            (Some(directory), None) => {
                ensure!(directory.is_absolute(), "directory must be an absolute path");
            }
            (None, Some(bucket)) => {
                bucket.resolve_paths(config_dir);
                bucket.validate()?;
            }
            _ => bail!("set exactly one of directory and the table [backup.bucket]"),
        }
        Ok(())
    }

    pub(super) fn interval(&self) -> Duration {
        Duration::from_secs(self.interval_s)
    }

    /// Returns the directory or the bucket's URL, which has no credentials.
    pub(super) fn destination(&self) -> String {
        let directory = self.directory.as_ref().map(|directory| directory.display().to_string());
        self.bucket.as_ref().map(|bucket| bucket.url.clone()).or(directory).unwrap_or_default()
    }
}
