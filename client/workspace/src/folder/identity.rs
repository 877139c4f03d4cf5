//! Keeps a folder's identity when the kernel's numbers for it are not enough. A reboot can renumber its
//! device, and a new folder at its path often gets its inode. Its time of birth tells these cases
//! apart, so each folder that has been seen at a path is recorded with it.
//!
//! A record is the line `towline-folders 1`, and a line `INODE BIRTH DEVICE` for each folder.

use std::fmt::Write as _;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use towline_sdk::config::write_private;
use towline_sdk::env_vars;

const HEADER: &str = "towline-folders 1\n";
/// Maximum number of folders that are recorded for one path.
const FOLDERS_MAX: usize = 64;
/// The file system type of overlayfs, on which the first write to a directory renews its birth.
const OVERLAY_MAGIC: i128 = 0x794c_7630;

/// One folder at a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Identity {
    inode: u64,
    birth_ns: u64,
    /// The device number by which its sandboxes know it.
    device: u64,
}

impl Identity {
    /// Returns `None` on a file system without times of birth.
    fn of(metadata: &Metadata) -> Option<Self> {
        let birth = metadata.created().ok()?.duration_since(UNIX_EPOCH).ok()?;
        let birth_ns = u64::try_from(birth.as_nanos()).ok()?;
        Some(Self { inode: metadata.ino(), birth_ns, device: metadata.dev() })
    }
}

/// Returns the device number by which the sandboxes of the folder at `path` know it.
pub(super) fn device(path: &Path, metadata: &Metadata) -> u64 {
    let Some(now) = Identity::of(metadata) else { return metadata.dev() };
    choose_device(&read(path), now, || has_fixed_birth(path))
}

/// Returns whether the file system at `path` never changes a directory's time of birth.
fn has_fixed_birth(path: &Path) -> bool {
    rustix::fs::statfs(path).is_ok_and(|statistics| i128::from(statistics.f_type) != OVERLAY_MAGIC)
}

fn choose_device(earlier: &[Identity], now: Identity, has_fixed_birth: impl Fn() -> bool) -> u64 {
    let mut same_inode = earlier.iter().filter(|folder| folder.inode == now.inode).peekable();
    let is_inode_known = same_inode.peek().is_some();
    match same_inode.find(|folder| folder.birth_ns == now.birth_ns) {
        Some(folder) => folder.device,
        // A new folder has taken the inode of an earlier one, and must not get its sandboxes. Its
        // time of birth stands in for the device number, because no real device has such a number.
        None if is_inode_known && has_fixed_birth() => now.birth_ns,
        None => now.device,
    }
}

/// Records the folder at `path` with this device number, unless it is recorded.
pub(super) fn remember(path: &Path, device: u64) -> io::Result<()> {
    let Some(now) = Identity::of(&fs::metadata(path)?) else { return Ok(()) };
    let now = Identity { device, ..now };
    let mut all = read(path);
    if all.contains(&now) {
        return Ok(());
    }
    all.insert(0, now);
    all.truncate(FOLDERS_MAX);
    write_private(&file(path).ok_or(io::ErrorKind::NotFound)?, format(&all).as_bytes())
}

fn file(path: &Path) -> Option<PathBuf> {
    let hash = blake3::hash(path.as_os_str().as_bytes()).to_hex();
    Some(env_vars::state_dir().ok()?.join("identities").join(&hash.as_str()[..32]))
}

fn read(path: &Path) -> Vec<Identity> {
    parse(&file(path).and_then(|file| fs::read_to_string(file).ok()).unwrap_or_default())
}

fn parse(text: &str) -> Vec<Identity> {
    text.strip_prefix(HEADER).unwrap_or_default().lines().filter_map(parse_line).collect()
}

fn parse_line(line: &str) -> Option<Identity> {
    let mut numbers = line.split(' ').map(|number| number.parse().ok());
    Some(Identity { inode: numbers.next()??, birth_ns: numbers.next()??, device: numbers.next()?? })
}

fn format(all: &[Identity]) -> String {
    let mut text = HEADER.to_owned();
    for Identity { inode, birth_ns, device } in all {
        let _ = writeln!(text, "{inode} {birth_ns} {device}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: Identity =
        Identity { inode: 256, birth_ns: 1_798_329_600_123_456_789, device: 43 };

    #[test]
    fn version_1_is_read_and_written_unchanged() {
        let golden = include_str!("../../tests/golden/folder-identities-1");
        assert_eq!(parse(golden), [FIRST]);
        assert_eq!(format(&[FIRST]), golden);
    }

    #[test]
    fn a_renumbered_folder_keeps_its_identity_and_a_new_one_never_gets_it() {
        let device = |now| choose_device(&[FIRST], now, || true);
        assert_eq!(device(Identity { device: 44, ..FIRST }), FIRST.device);
        assert_ne!(device(Identity { birth_ns: FIRST.birth_ns + 1, ..FIRST }), FIRST.device);
        assert_eq!(device(Identity { inode: 257, birth_ns: 5, device: 44 }), 44);
    }
}
