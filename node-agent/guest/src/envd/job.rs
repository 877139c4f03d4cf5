//! The messages between the guest agent and a worker, and the rules for paths.
//!
//! Both directions carry envelopes. The guest agent sends a [`Job`], and then an upload's bytes and
//! an end message, or one message for each poll of a watcher. The worker sends the pieces of its
//! answer, and an end message with `null` or an [`Error`].

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::error::{Error, Result};

/// Maximum size of a message in either direction.
pub(super) const MESSAGE_MAX: usize = 1 << 20;
/// Maximum path length, as in Linux.
const PATH_MAX: usize = 4095;
/// The namespace of the extended attributes that store a file's metadata.
pub(super) const METADATA_PREFIX: &str = "user.e2b.";

pub(super) type Metadata = BTreeMap<String, String>;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Job {
    pub(super) places: Places,
    pub(super) task: Task,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Task {
    Stat(Target),
    MakeDir(Target),
    Remove(Target),
    Move(Move),
    ListDir(ListDir),
    /// Answered by one Connect message per piece.
    Watch(Watch),
    /// Answered by an empty piece, and then by one piece per poll.
    Poll(Watch),
    /// Answered by a [`Head`], and then by the content.
    Download(Download),
    Upload(Upload),
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Target {
    pub(super) path: String,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Move {
    pub(super) source: String,
    pub(super) destination: String,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct ListDir {
    pub(super) path: String,
    pub(super) depth: u32,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Watch {
    pub(super) path: String,
    pub(super) recursive: bool,
    #[serde(alias = "includeEntry")]
    pub(super) include_entry: bool,
    #[serde(alias = "allowNetworkMounts")]
    pub(super) allow_network_mounts: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Download {
    pub(super) path: String,
    pub(super) gzip: bool,
    /// The two numbers of an HTTP byte range.
    pub(super) range: Option<(Option<u64>, Option<u64>)>,
}

/// The extent of a download.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Head {
    pub(super) length: Option<u64>,
    /// For a part of a file: its first and last offset, and the file's size.
    pub(super) range: Option<(u64, u64, u64)>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Upload {
    /// Overrides the file names of a form.
    pub(super) path: Option<String>,
    /// The boundary of a multipart form.
    pub(super) boundary: Option<String>,
    pub(super) gzip: bool,
    pub(super) metadata: Metadata,
}

/// The directories against which a user's paths are resolved.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Places {
    pub(super) home: String,
    /// The meaning of an empty path.
    pub(super) workdir: String,
}

impl Places {
    /// Returns the absolute form of a path. As in E2B, a relative path starts at the home, and its
    /// `..` does not follow links.
    pub(super) fn resolve(&self, path: &str) -> Result<PathBuf> {
        if path.len() > PATH_MAX || path.contains('\0') {
            let message = format!("a path has at most {PATH_MAX} bytes, and no NUL byte");
            return Err(Error::invalid(message));
        }

        let path = if path.is_empty() { &self.workdir } else { path };
        let relative = match path.strip_prefix('~') {
            None if path.starts_with('/') => return Ok(Path::new(path).components().collect()),
            None => path,
            Some(rest) if rest.is_empty() || rest.starts_with('/') => rest,
            Some(_) => {
                let message = format!("cannot expand `{path}`: write `./{path}`, or a full path");
                return Err(Error::invalid(message));
            }
        };

        let mut resolved = PathBuf::from("/");
        for component in Path::new(&self.home).components().chain(Path::new(relative).components())
        {
            match component {
                Component::Normal(name) => resolved.push(name),
                Component::ParentDir => drop(resolved.pop()),
                Component::RootDir | Component::CurDir | Component::Prefix(_) => {}
            }
        }
        Ok(resolved)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn resolve(path: &str) -> Option<String> {
        let places = Places { home: "/home/me/".into(), workdir: "/work".into() };
        places.resolve(path).ok()?.into_os_string().into_string().ok()
    }

    #[test]
    fn paths_start_at_the_home() {
        for (path, expected) in [
            ("", Some("/work")),
            (".", Some("/home/me")),
            ("~", Some("/home/me")),
            ("~//a/", Some("/home/me/a")),
            ("a/../../b", Some("/home/b")),
            ("../../../..", Some("/")),
            ("/a/./link/", Some("/a/link")),
            ("~root/a", None),
            ("a\0", None),
        ] {
            assert_eq!(resolve(path).as_deref(), expected, "{path}");
        }
    }

    proptest! {
        #[test]
        fn a_resolved_path_is_absolute_and_final(path in "[a~./é]{0,12}") {
            if let Some(resolved) = resolve(&path) {
                prop_assert!(resolved.starts_with('/'));
                prop_assert_eq!(resolve(&resolved), Some(resolved));
            }
        }
    }
}
