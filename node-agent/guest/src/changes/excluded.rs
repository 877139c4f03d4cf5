//! Paths that are excluded from a sandbox's changes.

use std::collections::{BTreeMap, BTreeSet};

use super::{Kind, Meta};

/// The reason for excluding a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Excluded {
    /// A socket, which is useful only while its creator runs.
    Socket,
    /// A path whose content does not survive a restart or is provided by the kernel.
    Volatile,
}

/// The state of a file in which the guest agent generates lines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Generated {
    /// The workload has added nothing, so the image's file counts.
    Unchanged,
    /// The file counts with this content, which lacks the generated lines.
    Edited(Vec<u8>),
    /// The path counts like any other.
    Replaced,
}

/// Directories that are mounted over or emptied at each start, and generated files in /etc. A
/// [`Generated`] state takes precedence.
const VOLATILE: [&[u8]; 10] = [
    b"dev",
    b"etc/hostname",
    b"etc/hosts",
    b"etc/machine-id",
    b"etc/profile.d/00-towline-path.sh",
    b"etc/resolv.conf",
    b"proc",
    b"run",
    b"sys",
    // The Filesystem Hierarchy Standard lets programs assume nothing about its content.
    b"tmp",
];
/// The volatile directories that a build keeps, and the guest agent's own directory in them.
const TEMPORARY: [&[u8]; 2] = [b"run", b"tmp"];
const RUN_TOWLINE: &[u8] = b"run/towline";
/// Other mount points that the guest agent creates.
const MOUNT_POINTS: [&[u8]; 6] =
    [b"etc", b"etc/gitconfig", b"lib", b"lib/modules", b"usr/lib", b"usr/lib/modules"];

/// Paths that the guest agent, rather than the workload, may have created.
#[derive(Debug, Clone, Default)]
pub(crate) struct AgentPaths {
    mount_points: BTreeSet<Vec<u8>>,
    generated: BTreeMap<Vec<u8>, Generated>,
    keeps_temporary: bool,
}

impl AgentPaths {
    /// Creates the set from the fixed mount points and `folders` with their parents: the
    /// workspace folder, the user's home and the working directory.
    pub(crate) fn new<'a>(folders: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let mut mount_points: BTreeSet<Vec<u8>> =
            MOUNT_POINTS.iter().map(|path| path.to_vec()).collect();
        for folder in folders {
            let mut path = Vec::new();
            for name in folder.split(|&byte| byte == b'/').filter(|name| !name.is_empty()) {
                if !path.is_empty() {
                    path.push(b'/');
                }
                path.extend_from_slice(name);
                mount_points.insert(path.clone());
            }
        }
        Self { mount_points, generated: BTreeMap::new(), keeps_temporary: false }
    }

    /// Adds the states of generated files, by path.
    pub(crate) fn with_generated(self, generated: BTreeMap<Vec<u8>, Generated>) -> Self {
        Self { generated, ..self }
    }

    /// Makes `/tmp` and `/run` count like other directories.
    pub(crate) fn keep_temporary(&mut self) {
        self.keeps_temporary = true;
        self.mount_points.insert(b"run".to_vec());
    }

    /// Returns whether this path is volatile, or a generated file without changes.
    pub(crate) fn is_excluded(&self, path: &[u8]) -> bool {
        if self.keeps_temporary && (TEMPORARY.contains(&path) || path == RUN_TOWLINE) {
            return path == RUN_TOWLINE;
        }

        match self.generated.get(path) {
            Some(state) => *state == Generated::Unchanged,
            None => Self::is_volatile(path),
        }
    }

    /// Returns the workload's part of a generated file that it has edited.
    pub(crate) fn edited(&self, path: &[u8]) -> Option<&[u8]> {
        match self.generated.get(path)? {
            Generated::Edited(content) => Some(content),
            Generated::Unchanged | Generated::Replaced => None,
        }
    }

    /// Returns whether this path is excluded with everything under it.
    pub(crate) fn is_volatile(path: &[u8]) -> bool {
        VOLATILE.contains(&path)
    }

    /// Returns whether this path or one of its ancestors is volatile.
    pub(crate) fn is_beneath_volatile(path: &[u8]) -> bool {
        let ends = path.iter().enumerate().filter(|(_, byte)| **byte == b'/').map(|(at, _)| at);
        ends.chain([path.len()]).any(|end| Self::is_volatile(&path[..end]))
    }

    /// Returns whether the guest agent could have created this file as it is. The caller must check
    /// a directory's content.
    pub(crate) fn could_have_created(&self, path: &[u8], meta: &Meta) -> bool {
        let is_pristine = match meta.kind {
            Kind::Directory => meta.mode == 0o755,
            Kind::Regular => meta.mode == 0o644 && meta.size == 0,
            Kind::Symlink | Kind::Character | Kind::Block | Kind::Fifo => false,
        };
        is_pristine && self.mount_points.contains(path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_paths_include_their_parents() {
        let own = AgentPaths::new([&b"/home/ann//work"[..], b"/"]);
        let meta = |kind, mode| {
            let uid = 7;
            let gid = 7;
            let size = 0;
            let device = 0;
            let links = 1;
            let modified_s = 0;
            Meta { kind, mode, uid, gid, size, device, links, modified_s }
        };
        let folder = meta(Kind::Directory, 0o755);
        for path in ["home", "home/ann", "home/ann/work", "etc", "usr/lib/modules"] {
            assert!(own.could_have_created(path.as_bytes(), &folder), "{path}");
        }
        assert!(!own.could_have_created(b"home/ann/other", &folder));
        assert!(!own.could_have_created(b"home/ann", &meta(Kind::Directory, 0o700)));
        assert!(own.could_have_created(b"etc/gitconfig", &meta(Kind::Regular, 0o644)));
        assert!(
            !own.could_have_created(
                b"etc/gitconfig",
                &Meta { size: 1, ..meta(Kind::Regular, 0o644) }
            )
        );
        assert!(
            AgentPaths::is_beneath_volatile(b"tmp/a/b") && AgentPaths::is_beneath_volatile(b"run")
        );
        assert!(!AgentPaths::is_beneath_volatile(b"home/tmp"));
        assert!(
            AgentPaths::is_volatile(b"etc/hosts") && !AgentPaths::is_volatile(b"etc/hosts.allow")
        );
    }
}
