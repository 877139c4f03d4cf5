//! Remembers where `tow cp` has put a sandbox's files, so that a removal does not call them lost.
//!
//! The record only says where to look. A file counts as fetched if its copy is still there and has the
//! same content, so a record that is lost, damaged or outdated causes at most a needless warning.

use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};

use towline_proto::v1;

use crate::error::{Context as _, Result};
use crate::state;

/// The file in a sandbox's state directory. Each line has a source and a destination, in hexadecimal.
const FETCHED: &str = "fetched";
/// Maximum number of copies that are remembered. A further one replaces the oldest.
const FETCHES_MAX: usize = 256;

/// One copy from the sandbox. Both paths are absolute.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Fetch {
    source: PathBuf,
    destination: PathBuf,
}

/// The copies from one sandbox, oldest first.
#[derive(Debug, Clone, Default)]
pub(super) struct Fetches(Vec<Fetch>);

impl Fetches {
    /// Reads a sandbox's record, which may not exist.
    pub(super) fn load(sandbox: &v1::Sandbox) -> Self {
        let Ok(state) = state::directory(&sandbox.id) else { return Self::default() };
        let text = fs::read_to_string(state.join(FETCHED)).unwrap_or_default();
        Self(text.lines().filter_map(Fetch::parse).collect())
    }

    /// Returns the local paths at which a file of the sandbox may have a copy.
    pub(super) fn copies_of(&self, file: &Path) -> Vec<PathBuf> {
        let mut copies = Vec::new();
        for Fetch { source, destination } in &self.0 {
            let Ok(relative) = file.strip_prefix(source) else { continue };

            // The source has become the destination, or has been put into it.
            let inside = destination.join(source.file_name().unwrap_or_default());
            for top in [destination, &inside] {
                copies.push(top.components().chain(relative.components()).collect());
            }
        }
        copies
    }
}

impl Fetch {
    fn parse(line: &str) -> Option<Self> {
        let (source, destination) = line.split_once(' ')?;
        Some(Self { source: parse_path(source)?, destination: parse_path(destination)? })
    }

    fn line(&self) -> String {
        let source = hex::encode(self.source.as_os_str().as_bytes());
        let destination = hex::encode(self.destination.as_os_str().as_bytes());
        format!("{source} {destination}\n")
    }
}

fn parse_path(text: &str) -> Option<PathBuf> {
    Some(OsString::from_vec(hex::decode(text).ok()?).into())
}

/// Records that `source` in a sandbox was copied to `destination` on this machine.
#[doc(hidden)] // internal
pub fn note_fetched(sandbox: &v1::Sandbox, source: &Path, destination: &Path) -> Result<()> {
    let Some(folder) = sandbox.spec.as_ref().and_then(|spec| spec.folder.clone()) else {
        return Ok(());
    };
    // Only the machine with the folder examines the sandbox, and this directory marks that machine.
    let state = state::directory(&sandbox.id)?;
    if !state.exists() {
        return Ok(());
    }

    let fetch = Fetch {
        source: PathBuf::from(OsString::from_vec(folder.path)).join(source),
        destination: std::path::absolute(destination)
            .context("could not resolve the destination")?,
    };
    let Fetches(mut fetches) = Fetches::load(sandbox);
    fetches.retain(|other| *other != fetch);
    fetches.push(fetch);

    let newest = &fetches[fetches.len().saturating_sub(FETCHES_MAX)..];
    let text: String = newest.iter().map(Fetch::line).collect();
    state::write_hint(&state.join(FETCHED), text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_looked_for_at_the_destination_and_in_it() {
        let fetch = Fetch { source: "/work/./out".into(), destination: "/tmp/saved".into() };
        let fetches = Fetches(vec![Fetch::parse(fetch.line().trim_end()).unwrap()]);

        let copies = fetches.copies_of(Path::new("/work/out/a"));
        assert_eq!(copies, ["/tmp/saved/a", "/tmp/saved/out/a"].map(PathBuf::from));
        assert_eq!(fetches.copies_of(Path::new("/work/out"))[0].as_os_str(), "/tmp/saved");
        assert!(fetches.copies_of(Path::new("/work/output")).is_empty());
    }
}
