//! Describes files as the protocol's `EntryInfo`, and lists directories.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use serde_json::{Value, json};

use super::socket::cannot;
use crate::credentials::RootFiles;
use crate::envd::error::{Error, Result};
use crate::envd::job::{METADATA_PREFIX, Metadata};

/// Maximum size of a listing, which is about 250,000 entries.
const LISTING_MAX: usize = 64 << 20;
/// Maximum size of a list of extended attributes, or of one value, as in Linux.
const ATTRIBUTES_MAX: usize = 64 << 10;
/// Maximum size of the metadata that an entry shows.
const METADATA_MAX: usize = 64 << 10;
/// The last second of the year 9999, after which RFC 3339 has no times.
const TIME_MAX: u64 = 253_402_300_799;

/// The names of the sandbox's users and groups.
#[derive(Debug)]
pub(super) struct Entries {
    users: BTreeMap<u32, String>,
    groups: BTreeMap<u32, String>,
}

impl Entries {
    pub(super) fn new() -> Self {
        let files = File::open("/").map(|root| RootFiles::beneath(root.into())).unwrap_or_default();
        Self { users: read_names(&files, "etc/passwd"), groups: read_names(&files, "etc/group") }
    }

    /// Describes a file. A link has the type, the mode and the metadata of its target.
    pub(super) fn describe(&self, path: &Path) -> io::Result<Value> {
        let own = fs::symlink_metadata(path)?;
        let target = if own.is_symlink() { fs::metadata(path).ok() } else { Some(own.clone()) };
        let kind = match &target {
            Some(target) if target.is_file() => "FILE_TYPE_FILE",
            Some(target) if target.is_dir() => "FILE_TYPE_DIRECTORY",
            _ => "FILE_TYPE_UNSPECIFIED",
        };
        let seconds = u64::try_from(own.mtime()).unwrap_or(0).min(TIME_MAX);
        let time =
            UNIX_EPOCH + Duration::new(seconds, u32::try_from(own.mtime_nsec()).unwrap_or(0));

        let mut entry = json!({
            "name": file_name(path),
            "type": kind,
            "path": path.to_string_lossy(),
            "size": own.len().to_string(),
            "mode": target.map_or(0, |target| target.mode() & 0o777),
            "permissions": permissions(own.mode()),
        "owner": name_or_id(&self.users, own.uid()),
        "group": name_or_id(&self.groups, own.gid()),
            "modifiedTime": humantime::format_rfc3339_nanos(time).to_string(),
        });

        if own.is_symlink() {
            let target = fs::canonicalize(path).or_else(|_| fs::read_link(path))?;
            entry["symlinkTarget"] = json!(target.to_string_lossy());
        }
        let metadata = metadata(path);
        if !metadata.is_empty() {
            entry["metadata"] = json!(metadata);
        }
        Ok(entry)
    }

    /// Returns the answer to `ListDir`: depth first, by name, without following links. A
    /// subdirectory that the user cannot read is listed without its content.
    pub(super) fn list(&self, path: &Path, depth: u32) -> Result<String> {
        let top = children(path).map_err(|error| cannot("list", path, &error))?;
        let mut pending: Vec<_> = top.into_iter().rev().map(|child| (child, 1)).collect();

        let mut answer = r#"{"entries":["#.to_owned();
        while let Some(((child, is_directory), level)) = pending.pop() {
            let entry = match self.describe(&child) {
                Ok(entry) => entry,
                Err(error) if level > 1 || error.kind() == ErrorKind::NotFound => continue,
                Err(error) => return Err(cannot("list", path, &error)),
            };

            if !answer.ends_with('[') {
                answer.push(',');
            }
            answer += &entry.to_string();
            if answer.len() > LISTING_MAX {
                return Err(Error::too_large("the listing at this depth", LISTING_MAX));
            }

            if is_directory && level < depth {
                let inner = children(&child).unwrap_or_default();
                pending.extend(inner.into_iter().rev().map(|child| (child, level + 1)));
            }
        }
        Ok(answer + "]}")
    }
}

/// Reads the names in /etc/passwd or /etc/group, by id. The first name of an id wins.
fn read_names(files: &RootFiles, path: &str) -> BTreeMap<u32, String> {
    let content = files.read(path).unwrap_or_default();

    let mut names = BTreeMap::new();
    for line in String::from_utf8_lossy(&content).lines() {
        let mut fields = line.split(':');
        if let Some(name) = fields.next()
            && let Some(Ok(id)) = fields.nth(1).map(str::parse)
        {
            names.entry(id).or_insert_with(|| name.to_owned());
        }
    }
    names
}

fn name_or_id(names: &BTreeMap<u32, String>, id: u32) -> String {
    names.get(&id).cloned().unwrap_or_else(|| id.to_string())
}

/// Returns the sorted paths in a directory, and for each whether it is a directory.
pub(super) fn children(path: &Path) -> io::Result<Vec<(PathBuf, bool)>> {
    let mut children = Vec::new();
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        children.push((entry.path(), entry.file_type().is_ok_and(|kind| kind.is_dir())));
    }
    children.sort_unstable();
    Ok(children)
}

pub(super) fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or(OsStr::new("/")).to_string_lossy().into_owned()
}

/// Returns the metadata in a file's extended attributes, as far as the user may read it.
pub(super) fn metadata(path: &Path) -> Metadata {
    let mut metadata = Metadata::new();
    if !rustix::fs::listxattr_query(path).is_ok_and(|len| len > 0) {
        return metadata;
    }

    let mut names = vec![0; ATTRIBUTES_MAX];
    let mut value = vec![0; ATTRIBUTES_MAX];
    let len = rustix::fs::listxattr(path, &mut names[..]).unwrap_or(0);
    let mut size = 0;
    for name in names[..len].split(|byte| *byte == 0).filter_map(|name| str::from_utf8(name).ok()) {
        if let Some(key) = name.strip_prefix(METADATA_PREFIX)
            && let Ok(len) = rustix::fs::getxattr(path, name, &mut value[..])
            && size + name.len() + len <= METADATA_MAX
        {
            size += name.len() + len;
            metadata.insert(key.to_owned(), String::from_utf8_lossy(&value[..len]).into_owned());
        }
    }
    metadata
}

/// Formats a mode as Go's `FileMode` does, which is the form that clients know.
fn permissions(mode: u32) -> String {
    let kind = mode & libc::S_IFMT;
    let flags = [
        ('d', kind == libc::S_IFDIR),
        ('L', kind == libc::S_IFLNK),
        ('D', kind == libc::S_IFBLK || kind == libc::S_IFCHR),
        ('p', kind == libc::S_IFIFO),
        ('S', kind == libc::S_IFSOCK),
        ('u', mode & libc::S_ISUID != 0),
        ('g', mode & libc::S_ISGID != 0),
        ('c', kind == libc::S_IFCHR),
        ('t', mode & libc::S_ISVTX != 0),
    ];

    let mut text = String::new();
    for (letter, is_set) in flags {
        if is_set {
            text.push(letter);
        }
    }
    if text.is_empty() {
        text.push('-');
    }

    for (index, letter) in "rwxrwxrwx".chars().enumerate() {
        let is_granted = mode & (0o400 >> index) != 0;
        text.push(if is_granted { letter } else { '-' });
    }
    text
}
