//! A local directory that fills a named disk, which a whole project then reads.
//!
//! Files that look like credentials stay out of it, as they stay out of sync.

use std::cell::RefCell;
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::thread::{self, ScopedJoinHandle};

use rustix::fs::{self as sys, AtFlags, Mode, OFlags, Stat};
use towline_system::files::{modified_ns, permissions, to_mode};

use super::walk::{Item, Walk};
use super::{CopyError, Destination, Source, at, rules_at};
use crate::classes::{self, Class, holds_private_key};
use crate::path::TreePath;
use crate::restrictions::Restrictions;
use crate::tree::content_of;

/// The number of bytes at the start of a file in which a private key is recognised.
const KEY_BYTES: u64 = 64 << 10;
/// The number of files, or their size, at which a batch is hashed.
const BATCH_FILES: usize = 1024;
const BATCH_BYTES: u64 = 1 << 30;
/// The number of threads that read a batch.
const READERS: usize = 8;

/// A summary of a directory, made from the metadata of its entries.
#[derive(Debug, Default)]
pub struct Survey {
    /// The number of files, directories and symlinks.
    pub entries: u64,
    /// The number of files alone.
    pub files: u64,
    /// The size of all files.
    pub bytes: u64,
    /// The size of the largest file.
    pub largest_bytes: u64,
    /// A hash that changes whenever the [`digest`] may have. It is valid on this machine only.
    pub stamp: [u8; 32],
    /// The paths that are left out as credentials.
    pub secrets: Vec<TreePath>,
    /// The symlinks with an absolute target, which a sandbox is unlikely to have.
    pub absolute_links: Vec<TreePath>,
}

/// Decides which paths of a directory are shared, and remembers the credentials among the others.
pub(super) struct Selection<'a> {
    source: &'a Source,
    /// The directory's own path with a final slash. Some credentials are known only by their place.
    location: Vec<u8>,
    secrets: RefCell<Vec<TreePath>>,
}

impl<'a> Selection<'a> {
    pub(super) fn of(source: &'a Source) -> Result<Self, CopyError> {
        let path = source.root.canonical_path().map_err(at(b"."))?;
        let location = [path.as_os_str().as_bytes(), b"/"].concat();
        Ok(Self { source, location, secrets: RefCell::default() })
    }

    pub(super) fn includes(&self, path: &TreePath) -> bool {
        let is_secret = match classes::secret(&self.location, path) {
            Class::Sync => false,
            Class::SecretIfKey => self.is_private_key(path).unwrap_or(false),
            _ => true,
        };
        if is_secret {
            self.secrets.borrow_mut().push(path.clone());
        }

        // The Finder's own files would make the same data differ between colleagues.
        !is_secret && path.name() != b".DS_Store"
    }

    fn is_private_key(&self, path: &TreePath) -> io::Result<bool> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = sys::openat(self.source.root.parent(path)?, path.name(), flags, Mode::empty())?;

        let mut beginning = Vec::new();
        std::fs::File::from(file).take(KEY_BYTES).read_to_end(&mut beginning)?;
        Ok(holds_private_key(&beginning))
    }
}

/// Surveys the content of a directory, without the paths that `rules` hide. Blocks.
pub fn survey(source: &Source, rules: &Restrictions) -> Result<Survey, CopyError> {
    let mut survey = Survey::default();
    let mut stamp = blake3::Hasher::new();

    let secrets = walk(source, rules, &mut |path, stat, item| {
        let changed = (stat.st_ctime, stat.st_ctime_nsec);
        let metadata = (stat.st_ino, stat.st_size, stat.st_mode, modified_ns(stat), changed);
        add(&mut stamp, path.as_bytes());
        add(&mut stamp, format!("{metadata:?}").as_bytes());

        survey.entries += 1;
        match item {
            Item::File => {
                let size = u64::try_from(stat.st_size).unwrap_or(0);
                survey.files += 1;
                survey.bytes = survey.bytes.saturating_add(size);
                survey.largest_bytes = survey.largest_bytes.max(size);
            }
            Item::Symlink(target) if target.starts_with(b"/") => {
                survey.absolute_links.push(path.clone());
            }
            Item::Symlink(_) | Item::Directory => {}
        }
        Ok(())
    })?;
    Ok(Survey { stamp: stamp.finalize().into(), secrets, ..survey })
}

/// Hashes the paths and the content of a directory, but not its times or owners, so that colleagues
/// get the same result for the same data. `on_progress` gets the bytes hashed since its last call. Blocks.
pub fn digest(
    source: &Source,
    rules: &Restrictions,
    on_progress: &mut dyn FnMut(u64),
) -> Result<[u8; 32], CopyError> {
    let mut hash = blake3::Hasher::new();
    let mut content_hash = blake3::Hasher::new();
    let mut files = Vec::new();
    let mut batch_bytes = 0;

    walk(source, rules, &mut |path, stat, item| {
        add(&mut hash, path.as_bytes());
        match item {
            Item::Directory => add(&mut hash, b"directory"),
            Item::Symlink(target) => add(&mut hash, &[b"symlink ", &target[..]].concat()),
            Item::File => {
                let is_program = permissions(stat) & 0o100 != 0;
                add(&mut hash, if is_program { b"program".as_slice() } else { b"file" });
                files.push(path.clone());
                batch_bytes += u64::try_from(stat.st_size).unwrap_or(0);
            }
        }

        if files.len() == BATCH_FILES || batch_bytes >= BATCH_BYTES {
            add_contents(&mut content_hash, source, &std::mem::take(&mut files))?;
            on_progress(std::mem::take(&mut batch_bytes));
        }
        Ok(())
    })?;

    add_contents(&mut content_hash, source, &files)?;
    on_progress(batch_bytes);

    add(&mut hash, content_hash.finalize().as_bytes());
    Ok(hash.finalize().into())
}

/// Adds the contents of files to a hash, in their order. Several threads read them, because a disk
/// delivers small files much faster if it has more than one request at a time.
fn add_contents(
    hash: &mut blake3::Hasher,
    source: &Source,
    files: &[TreePath],
) -> Result<(), CopyError> {
    let share = files.len().div_ceil(READERS).max(1);
    let shares = thread::scope(|scope| {
        let readers = files.chunks(share).map(|files| scope.spawn(|| contents(source, files)));
        readers.collect::<Vec<_>>().into_iter().map(ScopedJoinHandle::join).collect::<Vec<_>>()
    });

    for share in shares {
        for content in share.unwrap_or_else(|panic| std::panic::resume_unwind(panic))? {
            add(hash, &content);
        }
    }
    Ok(())
}

/// Returns the content ids of files.
fn contents(source: &Source, files: &[TreePath]) -> Result<Vec<Vec<u8>>, CopyError> {
    let mut contents = Vec::new();
    for path in files {
        let content = content_of(&source.root, path).map_err(at(path.as_bytes()))?;
        let content = content.ok_or_else(|| {
            at(path.as_bytes())(io::Error::other("a program is still writing it"))
        })?;
        contents.push(content.to_wire());
    }
    Ok(contents)
}

/// Lets every user read all that is in a destination, because its readers have other ids. Blocks.
pub fn make_readable(place: Destination) -> Result<(), CopyError> {
    let source = Source { root: place.root, name: None };

    let walk = Walk::new(&source, Restrictions::default(), &|_| true);
    walk.run(&mut |path, stat, item| {
        let mode = permissions(stat);
        let wanted = match item {
            Item::Symlink(_) => mode,
            Item::File if mode & 0o100 == 0 => mode | 0o444,
            Item::File | Item::Directory => mode | 0o555,
        };
        if wanted == mode {
            return Ok(());
        }

        let parent = source.root.parent(path).map_err(at(path.as_bytes()))?;
        let changed = sys::chmodat(parent, path.name(), to_mode(wanted), AtFlags::empty());
        changed.map_err(|error| at(path.as_bytes())(error.into()))
    })?;
    Ok(())
}

/// Visits the shared entries of a directory. Returns the paths of the credentials in it.
fn walk(
    source: &Source,
    rules: &Restrictions,
    visit: &mut dyn FnMut(&TreePath, &Stat, Item) -> Result<(), CopyError>,
) -> Result<Vec<TreePath>, CopyError> {
    let selection = Selection::of(source)?;
    Walk::new(source, rules_at(&source.root, rules)?, &|path| selection.includes(path))
        .run(visit)?;
    Ok(selection.secrets.into_inner())
}

/// Adds bytes to a hash, so that no two sequences of them have the same one.
fn add(hash: &mut blake3::Hasher, bytes: &[u8]) {
    hash.update(&(bytes.len() as u64).to_le_bytes()).update(bytes);
}
