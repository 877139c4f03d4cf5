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
        let names = |path| {
            let content = files.read(path).unwrap_or_default();
            let entry = |line: &str| {
                let mut fields = line.split(':');
                let name = fields.next()?.to_owned();
                Some((fields.nth(1)?.parse().ok()?, name))
            };
            // The first name of an id wins.
            String::from_utf8_lossy(&content).lines().rev().filter_map(entry).collect()
        };
        Self { users: names("etc/passwd"), groups: names("etc/group") }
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
        let name = |names: &BTreeMap<u32, String>, id: u32| {
            names.get(&id).cloned().unwrap_or_else(|| id.to_string())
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
            "owner": name(&self.users, own.uid()),
            "group": name(&self.groups, own.gid()),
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
            answer.extend((!answer.ends_with('[')).then_some(','));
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

/// Returns the sorted paths in a directory, and for each whether it is a directory.
pub(super) fn children(path: &Path) -> io::Result<Vec<(PathBuf, bool)>> {
    let child = |entry: fs::DirEntry| (entry.path(), entry.file_type().is_ok_and(|it| it.is_dir()));
    let mut children =
        fs::read_dir(path)?.map(|entry| entry.map(child)).collect::<io::Result<Vec<_>>>()?;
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
    let is = |kind| mode & libc::S_IFMT == kind;
    let has = |bit| mode & bit != 0;
    let flags = [
        ('d', is(libc::S_IFDIR)),
        ('L', is(libc::S_IFLNK)),
        ('D', is(libc::S_IFBLK) || is(libc::S_IFCHR)),
        ('p', is(libc::S_IFIFO)),
        ('S', is(libc::S_IFSOCK)),
        ('u', has(libc::S_ISUID)),
        ('g', has(libc::S_ISGID)),
        ('c', is(libc::S_IFCHR)),
        ('t', has(libc::S_ISVTX)),
    ];
    let mut text: String = flags.into_iter().filter(|flag| flag.1).map(|flag| flag.0).collect();
    text.extend(text.is_empty().then_some('-'));
    let right = |(index, letter): (usize, char)| if has(0o400_u32 >> index) { letter } else { '-' };
    text.extend("rwxrwxrwx".chars().enumerate().map(right));
    text
}
