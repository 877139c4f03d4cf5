//! Detects changes to the hard links of an otherwise unchanged file.
//!
//! Overlayfs copies up only one name of a file; its other names still refer to the lower file. Hard
//! links in the upper directory therefore exist only because the workload created or copied them.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;

use rustix::fs::{Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use towline_proto::limits::PATH_DEPTH_MAX;

use super::compare::{FileId, Lookup, OpenFile, lookup};
use super::walk::names;
use super::{AgentPaths, Kind, WalkError};

/// The hard links in the upper directory, collected on first use because most sandboxes have none.
pub(super) struct Links<'a> {
    upper: &'a OwnedFd,
    below: &'a OwnedFd,
    names: Option<BTreeMap<FileId, Vec<Vec<u8>>>>,
}

impl<'a> Links<'a> {
    pub(super) fn new(upper: &'a OwnedFd, below: &'a OwnedFd) -> Self {
        Self { upper, below, names: None }
    }

    /// Returns whether the file has a hard link that the image's file lacks.
    pub(super) fn differ(
        &mut self,
        path: &[u8],
        file: &OpenFile,
        below: &OpenFile,
    ) -> Result<bool, WalkError> {
        if file.meta.kind != Kind::Regular || file.meta.links < 2 {
            return Ok(false);
        }

        if self.names.is_none() {
            let mut names = BTreeMap::new();
            collect(self.upper, &mut Vec::new(), 0, &mut names)?;
            self.names = Some(names);
        }

        let all = self.names.as_ref().and_then(|names| names.get(&file.node));
        for other in all.into_iter().flatten().filter(|other| *other != path) {
            if self.node_below(other)? != Some(below.node) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn node_below(&self, path: &[u8]) -> Result<Option<FileId>, WalkError> {
        let (folder, name) = match path.iter().rposition(|&byte| byte == b'/') {
            None => (None, path),
            Some(slash) => {
                let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
                let beneath = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
                let folder = &path[..slash];
                match rustix::fs::openat2(self.below, folder, flags, Mode::empty(), beneath) {
                    Ok(folder) => (Some(folder), &path[slash + 1..]),
                    Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(None),
                    Err(error) => return Err(WalkError::at(path, error)),
                }
            }
        };

        let entry = lookup(folder.as_ref().unwrap_or(self.below), name);
        match entry.map_err(|error| WalkError::at(path, error))? {
            Lookup::File(file) => Ok(Some(file.node)),
            Lookup::Socket | Lookup::Whiteout | Lookup::Nothing => Ok(None),
        }
    }
}

/// Collects the paths of all files with more than one link.
fn collect(
    folder: &OwnedFd,
    path: &mut Vec<u8>,
    depth: usize,
    into: &mut BTreeMap<FileId, Vec<Vec<u8>>>,
) -> Result<(), WalkError> {
    if depth > PATH_DEPTH_MAX {
        return Err(WalkError::TooDeep { path: path.clone(), max: PATH_DEPTH_MAX });
    }

    for name in names(folder, path)? {
        let len = path.len();
        if len > 0 {
            path.push(b'/');
        }
        path.extend_from_slice(&name);

        if !AgentPaths::is_volatile(path)
            && let Lookup::File(file) =
                lookup(folder, &name).map_err(|error| WalkError::at(path, error))?
        {
            match file.meta.kind {
                Kind::Directory => {
                    let inner = file.folder().map_err(|error| WalkError::at(path, error))?;
                    collect(&inner, path, depth + 1, into)?;
                }
                Kind::Regular if file.meta.links > 1 => {
                    into.entry(file.node).or_default().push(path.clone());
                }
                _ => {}
            }
        }

        path.truncate(len);
    }
    Ok(())
}
