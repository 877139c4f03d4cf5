//! Seals that detect changes to saved files before a restore. A seal is an HMAC under the node's
//! key, and becomes invalid if any file is written, replaced or truncated.
//!
//! The seal covers file metadata, not content, which may be gigabytes: every write updates a file's
//! change time, and only root can set it back.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use prost::Message;
use ring::hmac;

const KEY_BYTES: usize = 32;
/// Maximum directory depth. A VMM's snapshot has no subdirectories.
const DEPTH_MAX: u32 = 4;

/// The node's sealing key.
#[derive(Debug, Clone)]
pub struct Key(hmac::Key);

/// The authenticated metadata of a set of files.
#[derive(Clone, PartialEq, Message)]
pub struct Seal {
    #[prost(message, repeated, tag = "1")]
    files: Vec<FileStat>,
    #[prost(bytes = "vec", tag = "2")]
    mac: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
struct FileStat {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(uint64, tag = "2")]
    inode: u64,
    #[prost(uint64, tag = "3")]
    bytes: u64,
    #[prost(int64, tag = "4")]
    changed_s: i64,
    #[prost(int64, tag = "5")]
    changed_ns: i64,
}

impl Key {
    /// Loads the key from this file, and creates it with owner-only permissions if it is missing.
    pub fn open(path: &Path) -> io::Result<Self> {
        let bytes = match fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                make(path)?;
                fs::read(path)?
            }
            read => read?,
        };
        if bytes.len() != KEY_BYTES {
            let problem = format!("the key `{}` is damaged: remove it", path.display());
            return Err(io::Error::other(problem));
        }
        Ok(Self(hmac::Key::new(hmac::HMAC_SHA256, &bytes)))
    }

    /// Seals the named files and directories in `folder`, together with the associated data `with`.
    pub fn seal(&self, folder: &Path, names: &[&str], with: &[u8]) -> io::Result<Seal> {
        let files = stat_all(folder, names)?;
        let mac = hmac::sign(&self.0, &signed(&files, with)).as_ref().to_vec();
        Ok(Seal { files, mac })
    }

    /// Verifies a seal. The error names the part that has changed.
    pub fn check(&self, seal: &Seal, folder: &Path, names: &[&str], with: &[u8]) -> io::Result<()> {
        if hmac::verify(&self.0, &signed(&seal.files, with), &seal.mac).is_err() {
            return Err(modified("its seal"));
        }

        let now = stat_all(folder, names)?;
        if let Some((file, _)) = now.iter().zip(&seal.files).find(|(now, then)| now != then) {
            return Err(modified(&format!("`{}`", file.name)));
        }
        if now.len() == seal.files.len() { Ok(()) } else { Err(modified("its list of files")) }
    }
}

fn modified(what: &str) -> io::Error {
    io::Error::other(format!("{what} was modified after it was saved"))
}

/// Creates a key file, unless another process creates it first.
fn make(path: &Path) -> io::Result<()> {
    let key = towline_system::random::<KEY_BYTES>()?;
    let mut file = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(Path::new(".")))?;
    file.write_all(&key)?;
    file.as_file().sync_all()?;
    match file.persist_noclobber(path) {
        Err(other) if other.error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        result => result.map(drop).map_err(|error| error.error),
    }
}

fn signed(files: &[FileStat], with: &[u8]) -> Vec<u8> {
    let listed = Seal { files: files.to_vec(), mac: Vec::new() }.encode_to_vec();
    let mut text = b"towline seal 1\0".to_vec();
    text.extend(u64::try_from(listed.len()).unwrap_or(u64::MAX).to_be_bytes());
    text.extend(listed);
    text.extend(with);
    text
}

fn stat_all(folder: &Path, names: &[&str]) -> io::Result<Vec<FileStat>> {
    let mut stats = Vec::new();
    for name in names {
        stat_into(folder, (*name).to_owned(), DEPTH_MAX, &mut stats)?;
    }
    stats.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(stats)
}

fn stat_into(folder: &Path, name: String, depth: u32, stats: &mut Vec<FileStat>) -> io::Result<()> {
    let path = folder.join(&name);
    let meta = fs::symlink_metadata(&path)?;
    if meta.is_dir() && depth > 0 {
        for entry in fs::read_dir(&path)? {
            let below = format!("{name}/{}", entry?.file_name().to_string_lossy());
            stat_into(folder, below, depth - 1, stats)?;
        }
        return Ok(());
    }

    if !meta.is_file() {
        return Err(io::Error::other(format!("`{name}` is not a file")));
    }
    stats.push(FileStat {
        name,
        inode: meta.ino(),
        bytes: meta.len(),
        changed_s: meta.ctime(),
        changed_ns: meta.ctime_nsec(),
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_modification_breaks_the_seal() {
        let dir = tempfile::tempdir().unwrap();
        let key_path = dir.path().join("key");
        let folder = dir.path().join("it");
        let key = Key::open(&key_path).unwrap();
        assert_eq!(fs::metadata(&key_path).unwrap().mode() & 0o777, 0o600);
        let names = ["saved", "disk"];
        let damage: [fn(&Path); 5] = [
            |it| fs::write(it.join("disk"), "DISK").unwrap(),
            |it| {
                let file = fs::File::options().write(true).open(it.join("saved/a")).unwrap();
                file.set_len(1).unwrap();
            },
            |it| fs::rename(it.join("saved/a"), it.join("saved/b")).unwrap(),
            |it| fs::write(it.join("saved/more"), "").unwrap(),
            |it| {
                // Replace the file with an identical copy.
                fs::rename(it.join("disk"), it.join("old")).unwrap();
                fs::copy(it.join("old"), it.join("disk")).unwrap();
            },
        ];
        for (number, damage) in damage.into_iter().enumerate() {
            let _ = fs::remove_dir_all(&folder);
            fs::create_dir_all(folder.join("saved")).unwrap();
            fs::write(folder.join("saved/a"), "memory").unwrap();
            fs::write(folder.join("saved/b"), "state").unwrap();
            fs::write(folder.join("disk"), "disk").unwrap();
            let seal = key.seal(&folder, &names, b"of this").unwrap();
            let again = Key::open(&key_path).unwrap();
            again.check(&seal, &folder, &names, b"of this").unwrap();
            again.check(&seal, &folder, &names, b"of that").unwrap_err();
            let other = Key::open(&dir.path().join("other")).unwrap();
            other.check(&seal, &folder, &names, b"of this").unwrap_err();
            // Change times have a resolution of a few milliseconds.
            std::thread::sleep(std::time::Duration::from_millis(20));
            damage(&folder);
            key.check(&seal, &folder, &names, b"of this").expect_err(&number.to_string());
        }
    }
}
