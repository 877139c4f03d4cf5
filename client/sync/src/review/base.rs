//! The base: the files on which the folder and a sandbox last agreed.
//!
//! It is one file, which copies of a sandbox share by hard link: a header, the contents, a manifest and
//! the manifest's offset. Each content is stored once, and only if it is text that git does not have.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use prost::Message as _;
use towline_filesync::restrictions::Restrictions;
use towline_filesync::tree::{content_of, read_small};
use towline_filesync::{ContentId, Entry, Kind, TreePath};
use towline_proto::v1;
use towline_sdk::config::write_private;
use towline_system::files::flush_drive;

use super::changes::{Mode, Version, git_id};
use super::local::Local;
use super::local_git::TreeEntry;
use super::remote::Remote;
use super::repository::Repository;
use super::text::{TEXT_BYTES_MAX, is_text};
use super::{ReviewError, failed};
use crate::ledger;
use crate::target::SyncTarget;
use crate::transfer::lookup::Detail;

/// The first bytes of the file. They include the format's version.
const MAGIC: &[u8] = b"towline-base-1\n";

#[derive(prost::Message)]
struct Manifest {
    /// The folder's commit; empty if it had none.
    #[prost(string, tag = "1")]
    commit: String,
    #[prost(message, repeated, tag = "2")]
    files: Vec<StoredFile>,
}

#[derive(prost::Message)]
struct StoredFile {
    /// The sandbox's entry, with the content's hash.
    #[prost(message, optional, tag = "1")]
    entry: Option<v1::Entry>,
    #[prost(string, tag = "2")]
    git_id: String,
    /// The position of the content in this file; 0 if it is not stored.
    #[prost(uint64, tag = "3")]
    offset: u64,
}

/// A file or symlink of the base.
#[derive(Debug)]
pub(super) struct BaseFile {
    /// The sandbox's entry. Its stamp is valid in the sandbox and its forks.
    pub(super) entry: Entry,
    git_id: String,
    offset: u64,
}

#[derive(Debug)]
pub(super) struct Base {
    file: File,
    pub(super) commit: String,
    pub(super) files: BTreeMap<TreePath, BaseFile>,
}

/// Returns whether a path is one of git's branches or its stash. The base lists these to detect
/// commits.
pub(super) fn is_branch(path: &TreePath) -> bool {
    path.as_bytes().starts_with(b".git/refs/heads/") || path.as_bytes() == b".git/refs/stash"
}

/// Writes the base of the target's sync state to `path`.
pub(super) fn record(target: &SyncTarget, path: &Path) -> Result<(), ReviewError> {
    let bases = ledger::read_bases(&target.state)?;
    let local = Local::scan(target, Restrictions::default())?;
    write(target, &local, bases.iter(), path)
}

/// Writes a base with those of the synced files that a review covers.
pub(super) fn write<'a>(
    target: &SyncTarget,
    local: &Local,
    synced: impl Iterator<Item = (&'a TreePath, &'a ledger::Base)>,
    path: &Path,
) -> Result<(), ReviewError> {
    let repository = Repository::of(&target.folder);
    let commit = repository.as_ref().and_then(Repository::head);
    let committed = match (&repository, &commit) {
        (Some(repository), Some(commit)) => repository.blobs(commit),
        _ => BTreeMap::new(),
    };

    let files = synced.filter(|(path, base)| {
        base.guest().kind != Kind::Directory && (!local.is_out_of_scope(path) || is_branch(path))
    });
    write_file(target, local, files, commit.unwrap_or_default(), &committed, path)
        .map_err(failed("write", path))
}

/// Writes a base to a temporary file, and moves that to `destination`. `committed` has the mode and
/// the id of each blob in `commit`.
fn write_file<'a>(
    target: &SyncTarget,
    local: &Local,
    files: impl Iterator<Item = (&'a TreePath, &'a ledger::Base)>,
    commit: String,
    committed: &BTreeMap<TreePath, (String, String)>,
    destination: &Path,
) -> io::Result<()> {
    let file = tempfile::Builder::new().prefix(".new-").tempfile_in(&target.state)?;
    let mut out = BufWriter::new(file.as_file());
    out.write_all(MAGIC)?;

    // Store each text that git does not have. Equal contents share one offset.
    let mut end = MAGIC.len() as u64;
    let mut offsets = BTreeMap::new();
    let mut manifest = Manifest { commit, files: Vec::new() };
    for (path, base) in files {
        let (id, bytes) = content(local, path, base);
        let entry = Some(base.guest().with_content(id).to_wire(path));
        let mut stored = StoredFile { entry, git_id: String::new(), offset: 0 };
        if let Some(bytes) = bytes {
            stored.git_id = git_id(&bytes);
            let blob = committed.get(path);
            if is_text(&bytes) && blob.is_none_or(|(_, id)| *id != stored.git_id) {
                stored.offset = *offsets.entry(id).or_insert(end);
                if stored.offset == end {
                    // The newline gives an empty file an offset of its own.
                    out.write_all(&bytes)?;
                    out.write_all(b"\n")?;
                    end += bytes.len() as u64 + 1;
                }
            }
        }
        manifest.files.push(stored);
    }

    out.write_all(&manifest.encode_to_vec())?;
    out.write_all(&end.to_le_bytes())?;
    flush_drive(out.into_inner().map_err(io::IntoInnerError::into_error)?)?;
    file.persist(destination).map(drop).map_err(|error| error.error)
}

/// Replaces the base of an upload after the sandbox has checked out `commit`, whose files are `tree`. It
/// stores no contents, because git has them.
pub(super) fn record_checkout(
    uploaded: &Base,
    commit: String,
    tree: &BTreeMap<TreePath, TreeEntry>,
    local: &Local,
    remote: &mut Remote,
    destination: &Path,
) -> Result<(), ReviewError> {
    let (mut listed, _) = remote.list()?;
    listed.retain(|path, _| !local.is_out_of_scope(path) || is_branch(path));

    // Only the files that the checkout has written need to be hashed.
    let mut written = Vec::new();
    for (path, entry) in &mut listed {
        match uploaded.files.get(path) {
            Some(file) if entry.is_version(&file.entry) => entry.clone_from(&file.entry),
            _ => written.push(path.clone()),
        }
    }
    listed.extend(remote.find(&written, Detail::Contents)?);

    let files = listed.iter().map(|(path, entry)| StoredFile {
        entry: Some(entry.to_wire(path)),
        git_id: tree.get(path).map(|blob| blob.id.clone()).unwrap_or_default(),
        offset: 0,
    });
    let manifest = Manifest { commit, files: files.collect() }.encode_to_vec();
    let bytes = [MAGIC, &manifest, &(MAGIC.len() as u64).to_le_bytes()].concat();
    write_private(destination, &bytes).map_err(failed("write", destination))
}

/// Returns the hash of a synced file, and its content if it is small and the folder still has it.
fn content(
    local: &Local,
    path: &TreePath,
    base: &ledger::Base,
) -> (Option<ContentId>, Option<Vec<u8>>) {
    if base.guest().kind != Kind::File {
        return (None, None);
    }

    let bytes = read_small(&local.root, path, TEXT_BYTES_MAX).ok().flatten();
    let current_id = bytes.as_deref().map(ContentId::of);

    // If the ledger has no hash, the local file's counts, provided that it is still the synced version.
    let mut synced_id = base.laptop().content();
    if synced_id.is_none() {
        let id = current_id.or_else(|| content_of(&local.root, path).ok().flatten());
        if id.is_some() && local.root.is_unchanged(path, &base.laptop()) {
            synced_id = id;
        }
    }
    (synced_id, if current_id == synced_id { bytes } else { None })
}

impl Base {
    pub(super) fn open(path: &Path) -> Result<Self, ReviewError> {
        let file = File::open(path).map_err(failed("read", path))?;
        Self::decode(file).ok_or_else(|| ReviewError::Damaged(path.to_owned()))
    }

    fn decode(file: File) -> Option<Self> {
        let end = file.metadata().ok()?.len().checked_sub(8)?;
        let start = u64::from_le_bytes(read_at(&file, end, 8)?.try_into().ok()?);
        read_at(&file, 0, MAGIC.len() as u64).filter(|magic| magic == MAGIC)?;

        let manifest =
            Manifest::decode(&read_at(&file, start, end.checked_sub(start)?)?[..]).ok()?;
        let files = manifest.files.into_iter().map(|StoredFile { entry, git_id, offset }| {
            let (path, entry) = Entry::from_wire(entry?).ok()?;
            Some((path, BaseFile { entry: entry?, git_id, offset }))
        });
        Some(Self { file, commit: manifest.commit, files: files.collect::<Option<_>>()? })
    }

    /// Returns the base's versions of those paths that it has. Their contents come from this file,
    /// the folder or git.
    pub(super) fn versions<'a>(
        &self,
        paths: impl Iterator<Item = &'a TreePath>,
        local: &Local,
    ) -> BTreeMap<TreePath, Version> {
        let known = paths.filter_map(|path| self.files.get_key_value(path));
        let mut versions: BTreeMap<_, _> =
            known.map(|(path, file)| (path.clone(), self.version(path, file, local))).collect();

        // Ask git for the contents that neither this file nor the folder has.
        let missing = versions
            .values()
            .filter(|version| version.bytes.is_none() && !version.git_id.is_empty());
        let ids: Vec<&str> = missing.map(|version| version.git_id.as_str()).collect();
        let blobs = match Repository::of(&local.folder) {
            Some(repository) if !ids.is_empty() => repository.read(&ids),
            _ => BTreeMap::new(),
        };
        for version in versions.values_mut().filter(|version| version.bytes.is_none()) {
            let blob = blobs.get(&version.git_id).filter(|blob| ContentId::of(blob) == version.id);
            version.bytes = blob.map(|blob| blob.clone().into());
        }
        versions
    }

    fn version(&self, path: &TreePath, file: &BaseFile, local: &Local) -> Version {
        let mode = Mode::of(&file.entry);
        if mode == Mode::Symlink {
            return Version::new(mode, file.entry.target().to_vec());
        }

        // No content has this hash, so an unknown version equals no other.
        let id = file.entry.content().unwrap_or_else(|| unknown(path));
        let candidate = match file.offset {
            0 => local.read(path).ok().flatten().map(|local| Version { mode, ..local.version }),
            at => read_at(&self.file, at, file.entry.stamp.size)
                .map(|bytes| Version::new(mode, bytes)),
        };
        match candidate {
            Some(version) if version.id == id => version,
            _ => Version { mode, id, git_id: file.git_id.clone(), bytes: None },
        }
    }
}

fn unknown(path: &TreePath) -> ContentId {
    let mut hasher = towline_filesync::ContentHasher::default();
    hasher.block(u64::MAX, path.as_bytes());
    hasher.finish(0)
}

fn read_at(file: &File, offset: u64, length: u64) -> Option<Vec<u8>> {
    if offset.checked_add(length)? > file.metadata().ok()?.len() {
        return None;
    }
    let mut bytes = vec![0; usize::try_from(length).ok()?];
    file.read_exact_at(&mut bytes, offset).ok().map(|()| bytes)
}
