//! The files in /etc that have generated lines. They are ordinary files of the overlay, so the
//! workload can edit or replace them, and its edits outlast a restart.
//!
//! A record of the generated lines, outside the workload's view, tells them from the workload's.
//! Only the workload's lines count as changes. Any operation may block on the root file system.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, ResolveFlags, Stat};
use rustix::io::Errno;
use towline_proto::v1::GitIdentity;

use crate::changes::Generated;
use crate::credentials::RootFiles;
use crate::{gitconfig, root};

/// Maximum size of a file. A larger one gets no lines, and is saved as it is.
const FILE_MAX: u64 = 16 << 20;
const MODE: u32 = 0o644;
/// The line that marks a saved list. An image's list without it describes the machine that built
/// the image, and is hidden as in Docker.
const SAVED: &[u8] = b"# towline: saved\n";
/// The end of a line that the client has generated for one boot, such as the address of a service.
const TRANSIENT: &[u8] = b" # towline\n";
/// The record of the image's git configuration, as it was last copied.
const IMAGE_GITCONFIG: &str = "gitconfig.image";

/// The way in which a file combines generated lines with the workload's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// One value that identifies a sandbox. The workload's lasts until the identity changes.
    Identity,
    /// Independent lines. Missing generated ones return at each boot.
    List,
    /// Git's configuration, which includes the file with the client's identity.
    Git,
}

/// A file in /etc, by name.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EtcFile(&'static str, Kind);

pub(crate) const HOSTNAME: EtcFile = EtcFile("hostname", Kind::Identity);
pub(crate) const HOSTS: EtcFile = EtcFile("hosts", Kind::List);
pub(crate) const MACHINE_ID: EtcFile = EtcFile("machine-id", Kind::Identity);
pub(crate) const RESOLV_CONF: EtcFile = EtcFile("resolv.conf", Kind::List);
const GITCONFIG: EtcFile = EtcFile("gitconfig", Kind::Git);

impl EtcFile {
    /// Returns the path relative to the root.
    fn path(self) -> String {
        format!("etc/{}", self.0)
    }

    /// Reads the file, through any symlink. One that is missing or unreadable reads as empty.
    /// Returns `None` if it is too large.
    fn read(self, files: &RootFiles) -> Option<Vec<u8>> {
        let text = files.read_up_to(&self.path(), FILE_MAX + 1).unwrap_or_default();
        (text.len() as u64 <= FILE_MAX).then_some(text)
    }

    /// Returns the lines that a new sandbox takes from its image.
    fn inherited(self, image: &RootFiles) -> Option<Vec<u8>> {
        match self.1 {
            Kind::Identity => Some(Vec::new()),
            Kind::List => Some(self.read(image).filter(|text| is_saved(text)).unwrap_or_default()),
            Kind::Git => self.read(image),
        }
    }

    /// Returns the file's entry in a tree, without following symlinks.
    fn entry(self, tree: &RootFiles) -> Option<Stat> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        let file = rustix::fs::openat2(tree.root()?, self.path(), flags, Mode::empty(), resolve);
        file.and_then(rustix::fs::fstat).ok()
    }
}

/// The trees of a mounted root file system.
#[derive(Debug)]
pub(crate) struct Etc {
    root: RootFiles,
    upper: RootFiles,
    image: RootFiles,
}

impl Etc {
    /// Opens the trees. Without an `image`, nothing is inherited.
    pub(crate) fn open(root: &Path, upper: &Path, image: Option<&Path>) -> io::Result<Self> {
        Ok(Self {
            root: open_tree(root)?,
            upper: open_tree(upper)?,
            image: image.map(open_tree).transpose()?.unwrap_or_default(),
        })
    }

    /// Puts the `generated` lines into a file, in place of those of an earlier call.
    pub(crate) fn install(&self, file: EtcFile, generated: &[u8]) -> io::Result<()> {
        let previous = fs::read(record(file.0)).unwrap_or_default();

        // A crash soon after the first boot leaves both the file and its record empty.
        if file.entry(&self.upper).is_none_or(|entry| entry.st_size == 0 && previous.is_empty()) {
            let inherited = file.inherited(&self.image).unwrap_or_default();
            create(&self.root, file, &[generated, &inherited].concat())?;
        } else if let Some(current) = file.read(&self.root) {
            let text = match file.1 {
                Kind::List => with_lines(&current, &previous, generated),
                _ if previous == generated && !current.trim_ascii().is_empty() => current.clone(),
                _ => generated.to_vec(),
            };
            if text != current {
                self.rewrite(file, &text)?;
            }
        }

        if previous == generated { Ok(()) } else { fs::write(record(file.0), generated) }
    }

    /// Makes git's system configuration include the client's identity.
    pub(crate) fn install_git(&self, identity: &GitIdentity) -> io::Result<()> {
        let (folder, name) = gitconfig::IDENTITY.rsplit_once('/').unwrap_or_default();
        let identity = gitconfig::with_identity(identity, b"");
        root::replace_file(descriptor(&self.root)?, folder.as_bytes(), name, &identity)?;

        let copied = fs::read(record(IMAGE_GITCONFIG)).unwrap_or_default();
        let Some(image) = GITCONFIG.inherited(&self.image) else { return Ok(()) };

        // A local image changes between boots, and a copy that nobody has edited follows it.
        let is_up_to_date = GITCONFIG.entry(&self.upper).is_some_and(|entry| {
            let is_outdated = image != copied
                && is_regular(&entry)
                && self.own_gitconfig().as_ref() == Some(&copied);
            !is_outdated
        });
        if is_up_to_date {
            return restore_git_include(&self.root);
        }

        create(&self.root, GITCONFIG, &[gitconfig::include(), image.clone()].concat())?;
        if image == copied { Ok(()) } else { fs::write(record(IMAGE_GITCONFIG), image) }
    }

    /// Returns the sandbox's copy of git's configuration, without the generated include.
    fn own_gitconfig(&self) -> Option<Vec<u8>> {
        GITCONFIG.read(&self.upper).map(|text| gitconfig::without_include(&text))
    }

    /// Replaces a file's content. A regular file keeps its inode, which containers may have mounted.
    fn rewrite(&self, file: EtcFile, text: &[u8]) -> io::Result<()> {
        match file.entry(&self.root).filter(is_regular) {
            Some(_) => overwrite(&open(&self.root, file, OFlags::empty())?, text),
            None => create(&self.root, file, text),
        }
    }

    /// Returns the workload's changes to each file, by path.
    pub(crate) fn changes(&self) -> BTreeMap<Vec<u8>, Generated> {
        let files = [HOSTNAME, HOSTS, MACHINE_ID, RESOLV_CONF, GITCONFIG];
        files.map(|file| (file.path().into_bytes(), self.change(file))).into()
    }

    fn change(&self, file: EtcFile) -> Generated {
        let inherited = file.inherited(&self.image);
        let entry = file.entry(&self.upper).filter(is_regular);
        let Some((entry, current)) = entry.and_then(|entry| Some((entry, file.read(&self.upper)?)))
        else {
            // The next boot generates a deleted file again.
            let is_deleted = file.1 != Kind::Git && file.entry(&self.root).is_none();
            let is_unchanged = is_deleted && inherited.is_some_and(|text| text.is_empty());
            return if is_unchanged { Generated::Unchanged } else { Generated::Replaced };
        };

        let own = match file.1 {
            Kind::Git => gitconfig::without_include(&current),
            _ => without_lines(&current, &fs::read(record(file.0)).unwrap_or_default()),
        };

        let is_as_created = entry.st_mode & 0o7777 == MODE && entry.st_uid == 0;
        match file.1 {
            Kind::Git if own == current => Generated::Replaced,
            _ if is_as_created && inherited.as_ref() == Some(&own) => Generated::Unchanged,
            Kind::List if !is_saved(&own) => Generated::Edited([SAVED, &own].concat()),
            _ => Generated::Edited(own),
        }
    }
}

/// Includes the client's identity again, if the workload has replaced git's configuration. Leaves a
/// symlink alone, because its target may be a file of the project.
pub(crate) fn restore_git_include(files: &RootFiles) -> io::Result<()> {
    static RESTORING: Mutex<()> = Mutex::new(());
    if !files.exists(gitconfig::IDENTITY) {
        return Ok(());
    }

    let _restoring = RESTORING.lock();
    match GITCONFIG.entry(files) {
        None => overwrite(&open_new(files, GITCONFIG)?, &gitconfig::include()),
        Some(entry) if is_regular(&entry) && lacks_include(files) => {
            let file = open(files, GITCONFIG, OFlags::empty())?;
            let mut text = gitconfig::include();
            if lease(&file) && ((&file).take(FILE_MAX).read_to_end(&mut text)? as u64) < FILE_MAX {
                overwrite(&file, &text)?;
            }
            Ok(())
        }
        Some(_) => Ok(()),
    }
}

fn lacks_include(files: &RootFiles) -> bool {
    GITCONFIG.read(files).is_some_and(|text| !gitconfig::has_include(&text))
}

/// Makes other processes wait to open a file until it is closed. Returns `false` if one has it open
/// already, and so may be writing it. PID 1 ignores the SIGIO that announces a waiting process.
#[expect(unsafe_code, reason = "F_SETLEASE has no safe form")]
fn lease(file: &File) -> bool {
    // SAFETY: an open descriptor and an integer argument.
    let result = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, libc::F_WRLCK) };
    result == 0 || io::Error::last_os_error().kind() != io::ErrorKind::WouldBlock
}

fn open_tree(path: &Path) -> io::Result<RootFiles> {
    Ok(RootFiles::beneath(File::open(path)?.into()))
}

fn record(name: &str) -> PathBuf {
    Path::new(root::UPPER).join("names").join(name)
}

fn descriptor(files: &RootFiles) -> io::Result<&OwnedFd> {
    Ok(files.root().ok_or(io::ErrorKind::NotFound)?)
}

fn is_regular(entry: &Stat) -> bool {
    FileType::from_raw_mode(entry.st_mode) == FileType::RegularFile
}

fn open(files: &RootFiles, file: EtcFile, more: OFlags) -> io::Result<File> {
    let etc = root::make_folders(descriptor(files)?, b"/etc", None)?;
    let flags = OFlags::RDWR | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY;
    let mode = Mode::from_raw_mode(MODE);
    Ok(rustix::fs::openat(etc, file.0, flags | more | OFlags::CLOEXEC, mode)?.into())
}

fn open_new(files: &RootFiles, file: EtcFile) -> io::Result<File> {
    open(files, file, OFlags::CREATE | OFlags::EXCL)
}

/// Creates a regular file in place of whatever has its name.
fn create(files: &RootFiles, file: EtcFile, text: &[u8]) -> io::Result<()> {
    let etc = root::make_folders(descriptor(files)?, b"/etc", None)?;
    match rustix::fs::unlinkat(&etc, file.0, AtFlags::empty()) {
        Ok(()) | Err(Errno::NOENT) => {}
        Err(Errno::ISDIR) => rustix::fs::unlinkat(&etc, file.0, AtFlags::REMOVEDIR)?,
        Err(error) => return Err(error.into()),
    }
    open_new(files, file)?.write_all_at(text, 0)
}

/// Writes over a file without emptying it first, so that a full disk does not cost its content.
fn overwrite(file: &File, text: &[u8]) -> io::Result<()> {
    let length = text.len() as u64;
    rustix::fs::fallocate(file, rustix::fs::FallocateFlags::KEEP_SIZE, 0, length)?;
    file.write_all_at(text, 0)?;
    file.set_len(length)
}

pub(crate) fn lines(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split_inclusive(|byte| *byte == b'\n')
}

fn is_saved(text: &[u8]) -> bool {
    lines(text).any(|line| line == SAVED)
}

fn lasting_lines(text: &[u8]) -> Vec<&[u8]> {
    lines(text).filter(|line| !line.ends_with(TRANSIENT)).collect()
}

/// Returns `text` with each `generated` line in place of its `previous` version, or else at the top.
fn with_lines(text: &[u8], previous: &[u8], generated: &[u8]) -> Vec<u8> {
    let mut all = lasting_lines(text);
    let mut missing = Vec::new();
    let mut previous = lines(previous);
    for new in lines(generated) {
        let old = previous.next().unwrap_or(new);
        match all.iter_mut().find(|line| **line == old || **line == new) {
            Some(line) => *line = new,
            None => missing.push(new),
        }
    }
    [missing, all].concat().concat()
}

/// Returns `text` without the first occurrence of each `generated` line.
fn without_lines(text: &[u8], generated: &[u8]) -> Vec<u8> {
    let mut all = lasting_lines(text);
    for own in lines(generated) {
        if let Some(at) = all.iter().position(|line| *line == own) {
            all.remove(at);
        }
    }
    all.concat()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// The workload adds lines anywhere and deletes any, and then the sandbox is forked.
        #[test]
        fn only_generated_lines_are_replaced_and_removed(
            text in Just(vec!["fixed\n", "name one\n", "a\n", "a\n", "\n", "name\n", "b\r\n"])
                .prop_flat_map(|all| prop::sample::subsequence(all, 0..=7))
                .prop_shuffle(),
            end in "[a-c]?",
        ) {
            let previous = b"fixed\nname one\n";
            let generated = b"fixed\nname two\n";
            let own = text.iter().filter(|line| !["fixed\n", "name one\n"].contains(line));
            let own = own.copied().collect::<String>() + &end;
            let forked = with_lines((text.concat() + &end).as_bytes(), previous, generated);
            prop_assert_eq!(forked.len(), own.len() + generated.len());
            prop_assert_eq!(without_lines(&forked, generated), own.as_bytes());
            prop_assert_eq!(&with_lines(&forked, generated, generated), &forked);
        }
    }

    #[test]
    fn the_include_returns_unless_the_file_is_being_written() {
        let tree = tempfile::tempdir().unwrap();
        let files = RootFiles::beneath(File::open(tree.path()).unwrap().into());
        let path = tree.path().join("etc/gitconfig");
        restore_git_include(&files).unwrap();
        assert!(!path.exists(), "the sandbox has no identity");

        fs::create_dir_all(tree.path().join("run/towline")).unwrap();
        fs::write(tree.path().join("run/towline/gitconfig"), "").unwrap();
        restore_git_include(&files).unwrap();
        assert_eq!(fs::read(&path).unwrap(), gitconfig::include());

        let writer = File::create(&path).unwrap();
        writer.write_all_at(b"[core]\n", 0).unwrap();
        restore_git_include(&files).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"[core]\n");
        drop(writer);
        restore_git_include(&files).unwrap();
        assert_eq!(fs::read(&path).unwrap(), [&gitconfig::include()[..], b"[core]\n"].concat());
    }
}
