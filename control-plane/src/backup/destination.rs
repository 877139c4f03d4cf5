//! A directory or a bucket as a flat set of objects. All calls block.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use tokio::runtime::{Builder, Runtime};
use towline_bucket::{Client, Connector, Error, Folder};
use towline_control_core::raft::wal::Disk;

use super::BackupConfig;
use crate::disk::FileDisk;

/// The suffix of a file that [`FileDisk`] has not finished.
const UNFINISHED: &str = ".new";

pub(super) trait Destination {
    /// Passes the name and the size of each object to `each`. An unfinished one has the size 0.
    fn list(&self, each: &mut dyn FnMut(&str, u64)) -> Result<()>;
    /// Reads an object. Returns `None` if it is missing, or larger than `limit`.
    fn get(&self, name: &str, limit: u64) -> Result<Option<Vec<u8>>>;
    /// Creates an object atomically and durably.
    fn put(&self, name: &str, bytes: Vec<u8>) -> Result<()>;
    /// Deletes those of the objects that exist.
    fn delete(&self, names: &[String]) -> Result<()>;
}

pub(super) fn open(config: &BackupConfig) -> Result<Box<dyn Destination>> {
    let Some(bucket) = &config.bucket else {
        let directory = config.directory.clone().context("[backup] has no destination")?;
        return Ok(Box::new(Directory(directory)));
    };
    let client = Connector::new(bucket, Folder::Backups)?.client()?;
    Ok(Box::new(Bucket { client, runtime: Builder::new_current_thread().enable_all().build()? }))
}

struct Directory(PathBuf);

impl Directory {
    fn create(&self, name: &str, bytes: &[u8]) -> Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
        // This syncs in small steps, so a sync of the log never waits behind a whole part.
        Ok(FileDisk::open(&self.0)?.create_in_parts(name, |write| write(0, bytes))?)
    }
}

/// Returns `None` for a missing file, and adds the action and the path to any other error.
fn if_exists<T>(result: io::Result<T>, action: &str, path: &Path) -> Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some).with_context(|| format!("{action} `{}`", path.display())),
    }
}

impl Destination for Directory {
    fn list(&self, each: &mut dyn FnMut(&str, u64)) -> Result<()> {
        for entry in if_exists(fs::read_dir(&self.0), "listing", &self.0)?.into_iter().flatten() {
            let Some(entry) = if_exists(entry, "listing", &self.0)? else { continue };
            let metadata = if_exists(entry.metadata(), "examining", &entry.path())?;
            let Some(file) = metadata.filter(fs::Metadata::is_file) else { continue };
            let Ok(name) = entry.file_name().into_string() else { continue };
            match name.strip_suffix(UNFINISHED) {
                Some(name) => each(name, 0),
                None => each(&name, file.len()),
            }
        }
        Ok(())
    }

    fn get(&self, name: &str, limit: u64) -> Result<Option<Vec<u8>>> {
        let path = self.0.join(name);
        let mut bytes = Vec::new();
        let read = File::open(&path).and_then(|file| file.take(limit + 1).read_to_end(&mut bytes));
        match if_exists(read, "reading", &path)? {
            Some(size) if size as u64 <= limit => Ok(Some(bytes)),
            _ => Ok(None),
        }
    }

    fn put(&self, name: &str, bytes: Vec<u8>) -> Result<()> {
        self.create(name, &bytes).with_context(|| format!("writing to `{}`", self.0.display()))
    }

    fn delete(&self, names: &[String]) -> Result<()> {
        for name in names {
            for path in [self.0.join(name), self.0.join(format!("{name}{UNFINISHED}"))] {
                // The sync orders the deletions, and frees the blocks of one part at a time.
                let removed = fs::remove_file(&path).and_then(|()| File::open(&self.0)?.sync_all());
                if_exists(removed, "deleting", &path)?;
            }
        }
        Ok(())
    }
}

struct Bucket {
    client: Client,
    runtime: Runtime,
}

impl Destination for Bucket {
    fn list(&self, each: &mut dyn FnMut(&str, u64)) -> Result<()> {
        Ok(self.runtime.block_on(self.client.list("", |object| each(object.name, object.size)))?)
    }

    fn get(&self, name: &str, limit: u64) -> Result<Option<Vec<u8>>> {
        match self.runtime.block_on(self.client.get(name, limit)) {
            Err(Error::Missing | Error::TooLarge) => Ok(None),
            result => Ok(Some(result?)),
        }
    }

    fn put(&self, name: &str, bytes: Vec<u8>) -> Result<()> {
        Ok(self.runtime.block_on(self.client.put(name, bytes))?)
    }

    fn delete(&self, names: &[String]) -> Result<()> {
        Ok(self.runtime.block_on(self.client.delete(names))?)
    }
}
