//! What a node keeps of laptops' systems, by its digest: manifests, and blocks of files. Each
//! project has a folder of its own, and none ever sees what is another's.
//!
//! `content/DIGEST` holds bytes. `known/NAME` is a link that says which content a block has, by
//! [`Server::name_of`](super::Server::name_of). Nothing here is the only copy: what is damaged counts
//! as missing, and what nobody used for longest makes room.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use crate::Digest;

const CONTENT: &str = "content";
const KNOWN: &str = "known";
/// For so many bytes that may be kept there is one name: many can lead to one content.
const BYTES_A_NAME: u64 = 16 << 10;
/// A use is noted this long after the last one that was.
const NOTED_EVERY: Duration = Duration::from_secs(3600);

/// What is kept for all projects.
#[derive(Debug)]
pub struct Kept {
    folder: PathBuf,
    bytes_max: u64,
    /// Written since it was last looked how much there is.
    written: AtomicU64,
}

/// What is kept for one.
#[derive(Debug, Clone)]
pub struct ProjectKept {
    all: Arc<Kept>,
    folder: PathBuf,
}

impl Kept {
    /// Keeps at most so much in a folder, and a tenth more for a moment.
    pub fn new(folder: PathBuf, bytes_max: u64) -> Kept {
        // Nobody knows how much there is.
        Kept { folder, bytes_max, written: AtomicU64::new(bytes_max) }
    }

    /// The part of a project.
    pub fn of_project(self: &Arc<Self>, project: &str) -> ProjectKept {
        let folder = self.folder.join(Digest::of(project.as_bytes()).hex());
        ProjectKept { all: Arc::clone(self), folder }
    }

    fn wrote(&self, bytes: u64) {
        let written = self.written.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if written > self.bytes_max / 10 {
            self.written.store(0, Ordering::Relaxed);
            self.make_room();
        }
    }

    /// Removes what was not used for longest, where there is too much. A failure leaves more than
    /// there should be until the next time.
    fn make_room(&self) {
        let mut found = Vec::new();
        for path in entries(&self.folder).flat_map(|project| entries(&project.join(CONTENT))) {
            let Ok(meta) = fs::metadata(&path) else { continue };
            found.push((meta.modified().ok(), meta.len().next_multiple_of(4096), path));
        }
        let mut total: u64 = found.iter().map(|(_, bytes, _)| bytes).sum();
        if total > self.bytes_max {
            found.sort_unstable();
            for (_, bytes, path) in found {
                if total <= self.bytes_max / 10 * 9 {
                    break;
                }
                total -= bytes;
                let _ = fs::remove_file(path);
            }
        }
        let mut room = self.bytes_max / BYTES_A_NAME;
        for name in entries(&self.folder).flat_map(|project| entries(&project.join(KNOWN))) {
            if room > 0 && name.exists() {
                room -= 1;
            } else {
                let _ = fs::remove_file(name);
            }
        }
    }
}

impl ProjectKept {
    /// The file of some content, whether it is there or not.
    pub fn path(&self, digest: &Digest) -> PathBuf {
        self.folder.join(CONTENT).join(digest.hex())
    }

    /// Content, if it is there and whole.
    pub fn get(&self, digest: &Digest) -> Option<Vec<u8>> {
        let path = self.path(digest);
        let mut file = File::open(&path).ok()?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).ok()?;
        if Digest::of(&bytes) != *digest {
            let _ = fs::remove_file(path);
            return None;
        }
        let noted = file.metadata().and_then(|meta| meta.modified()).ok();
        if noted.is_none_or(|noted| noted.elapsed().is_ok_and(|age| age > NOTED_EVERY)) {
            let _ = file.set_modified(SystemTime::now());
        }
        Some(bytes)
    }

    /// Whether there is content of this name, whole or not.
    pub fn knows(&self, name: &Digest) -> bool {
        self.folder.join(KNOWN).join(name.hex()).exists()
    }

    /// Content by a name that it was given.
    pub fn known(&self, name: &Digest) -> Option<Vec<u8>> {
        let link = fs::read_link(self.folder.join(KNOWN).join(name.hex())).ok()?;
        let digest = Digest::from_hex(link.file_name()?.to_str()?).ok()?;
        self.get(&digest)
    }

    /// Keeps content.
    pub fn put(&self, bytes: &[u8]) -> io::Result<Digest> {
        let digest = Digest::of(bytes);
        if self.get(&digest).is_none() {
            let folder = self.folder.join(CONTENT);
            private(&folder)?;
            // Whether it is on the disk yet does not matter: it is checked whenever it is read.
            let mut file = tempfile::NamedTempFile::new_in(&folder)?;
            file.write_all(bytes)?;
            file.persist(self.path(&digest))?;
            self.all.wrote(bytes.len() as u64);
        }
        Ok(digest)
    }

    /// Keeps content under a name.
    pub fn put_as(&self, name: &Digest, bytes: &[u8]) -> io::Result<()> {
        let digest = self.put(bytes)?;
        let folder = self.folder.join(KNOWN);
        private(&folder)?;
        let link = folder.join(name.hex());
        // Of what made room.
        let _ = fs::remove_file(&link);
        match symlink(Path::new("..").join(CONTENT).join(digest.hex()), link) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => self.all.wrote(BYTES_A_NAME),
        }
        Ok(())
    }
}

fn private(folder: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(folder)
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn projects_share_nothing_and_what_is_damaged_is_missing() {
        let folder = tempfile::tempdir().unwrap();
        let kept = Arc::new(Kept::new(folder.path().join("a/b"), 1 << 30));
        let (ours, theirs) = (kept.of_project("ours"), kept.of_project("theirs"));
        let (name, other) = (Digest::of(b"name"), Digest::of(b"other name"));
        ours.put_as(&name, b"content").unwrap();
        ours.put_as(&other, b"content").unwrap();
        assert_eq!(ours.known(&name).unwrap(), b"content");
        assert_eq!(ours.known(&other).unwrap(), b"content");
        let digest = Digest::of(b"content");
        assert!(theirs.known(&name).is_none() && theirs.get(&digest).is_none());
        // As after a power cut.
        fs::write(ours.path(&digest), "cont").unwrap();
        assert!(ours.known(&name).is_none());
        ours.put_as(&name, b"content").unwrap();
        assert_eq!(ours.known(&other).unwrap(), b"content", "it is the same content");
    }

    #[test]
    fn what_was_not_used_for_longest_makes_room() {
        let folder = tempfile::tempdir().unwrap();
        let kept = Arc::new(Kept::new(folder.path().to_owned(), 100 << 10));
        let project = kept.of_project("ours");
        let content = |n: u8| vec![n; 20 << 10];
        for n in 0..4 {
            project.put_as(&Digest::of(&[n]), &content(n)).unwrap();
            let file = File::open(project.path(&Digest::of(&content(n)))).unwrap();
            let days = Duration::from_secs(24 * 3600) * (9 - u32::from(n));
            file.set_modified(SystemTime::now() - days).unwrap();
        }
        assert_eq!(project.known(&Digest::of(&[0])).unwrap(), content(0), "used now");
        for n in 4..6 {
            project.put_as(&Digest::of(&[n]), &content(n)).unwrap();
        }
        let has = |n: u8| project.known(&Digest::of(&[n])).is_some();
        assert!(has(0) && !has(1) && has(4) && has(5));
        let names = fs::read_dir(project.folder.join(KNOWN)).unwrap().count();
        assert!(names < 6, "names of what is gone go, too");
    }
}
