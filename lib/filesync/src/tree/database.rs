//! Checks on a database and its sidecar files before any of them is changed.

use std::io;

use super::Root;
use super::read::open_file;
use crate::entry::{Entry, Kind};
use crate::path::TreePath;
use crate::reconcile::groups::{is_log, members};

/// Files with these extensions count as databases regardless of content.
const EXTENSIONS: [&str; 5] = ["db", "db3", "duckdb", "sqlite", "sqlite3"];

/// Bytes that are read to tell text from a database, which may be encrypted.
const SAMPLE: usize = 512;

impl Root {
    /// False for a text file without a database's extension: `notes-journal` is no log of `notes`.
    pub fn may_be_database(&self, path: &TreePath) -> bool {
        let extension = path.as_path().extension().unwrap_or_default();
        if EXTENSIONS.iter().any(|known| extension == *known) {
            return true;
        }

        let mut sample = [0; SAMPLE];
        let read = open_file(self, path).ok();
        let read = read.and_then(|(file, _)| rustix::io::pread(&file, &mut sample[..], 0).ok());
        let sample = &sample[..read.unwrap_or(0)];
        // The sample may end inside a character.
        let is_binary = std::str::from_utf8(sample).is_err_and(|error| error.error_len().is_some());
        sample.is_empty() || sample.contains(&0) || is_binary
    }

    /// Returns the non-empty logs of a database.
    pub fn logs_of(&self, database: &TreePath) -> impl Iterator<Item = TreePath> {
        members(database).filter(is_log).filter(|log| {
            let entry = self.stat(log).ok().flatten();
            entry.is_some_and(|entry| entry.kind == Kind::File && entry.stamp.size > 0)
        })
    }

    /// Returns whether a process has a database or one of its sidecar files open for writing.
    pub fn is_group_open(&self, database: &TreePath) -> bool {
        members(database).any(|member| self.is_open_for_writing(&member))
    }

    /// Returns whether a group is closed, has the expected files, and has no log besides them.
    pub fn is_group_replaceable(
        &self,
        database: &TreePath,
        expected: &[(&TreePath, Option<&Entry>)],
    ) -> io::Result<bool> {
        self.forget_writers();
        if self.is_group_open(database) {
            return Ok(false);
        }

        for (path, expected) in expected {
            match (self.stat(path)?, expected) {
                (None, None) => {}
                (Some(now), Some(expected)) if now.survived_as(expected) => {}
                _ => return Ok(false),
            }
        }
        Ok(self.logs_of(database).all(|log| expected.iter().any(|(path, _)| **path == log)))
    }
}
