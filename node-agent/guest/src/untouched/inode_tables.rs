//! Reads the change times in the inode tables of a mounted ext4 file system. The format is described
//! in `Documentation/filesystems/ext4` of Linux.
//!
//! ext4 copies each change of an inode into the cache of its block device before the system call
//! returns. An ordinary read of that device uses the same cache, so it needs no flush.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, FileTypeExt as _, MetadataExt as _};
use std::path::Path;

use rustix::fs::{major, minor};

/// The sizes that the node uses. A file system with others is not read.
const BLOCK_BYTES: u64 = 4096;
const INODE_BYTES: usize = 256;
const DESCRIPTOR_BYTES: u64 = 32;

const SUPERBLOCK_OFFSET: u64 = 1024;
const MAGIC: u16 = 0xef53;
/// The features `64bit` and `meta_bg`, which change the size and the place of group descriptors.
const OTHER_DESCRIPTORS: u32 = 0x80 | 0x10;

/// The number of inodes in one read.
const BATCH: u32 = 1024;
const SECOND_NS: i64 = 1_000_000_000;

/// Opens the block device of a mounted file system.
pub(super) fn open(device: u64) -> io::Result<File> {
    // With this option, which root in the sandbox could set, new times stay in the kernel's inodes.
    if fs::read_to_string("/proc/self/mounts")?.contains("lazytime") {
        return Err(io::ErrorKind::Unsupported.into());
    }

    let in_sysfs = fs::read_link(format!("/sys/dev/block/{}:{}", major(device), minor(device)))?;
    let name = in_sysfs.file_name().ok_or(io::ErrorKind::NotFound)?;
    let disk = File::open(Path::new("/dev").join(name))?;

    let metadata = disk.metadata()?;
    if !metadata.file_type().is_block_device() || metadata.rdev() != device {
        return Err(io::ErrorKind::NotFound.into());
    }
    Ok(disk)
}

/// Returns the inodes up to `last_inode` whose change time is not `time_ns`.
pub(super) fn with_other_change_time(
    disk: &File,
    last_inode: u32,
    time_ns: i64,
) -> io::Result<Vec<u32>> {
    let group_inodes = inodes_per_group(disk)?;
    let expected = stored_time(time_ns);

    let mut others = Vec::new();
    let mut buffer = vec![0; BATCH as usize * INODE_BYTES];
    let mut first = 1;
    while first <= last_inode {
        // Inodes are counted from 1, and each group has a table of its own.
        let group = (first - 1) / group_inodes;
        let position = (first - 1) % group_inodes;
        let count = BATCH.min(group_inodes - position).min(last_inode - first + 1);

        let batch = &mut buffer[..count as usize * INODE_BYTES];
        let offset = table_offset(disk, group)? + u64::from(position) * INODE_BYTES as u64;
        disk.read_exact_at(batch, offset)?;

        let (inodes, _) = batch.as_chunks::<INODE_BYTES>();
        for (number, inode) in (first..).zip(inodes) {
            if change_time(inode) != expected {
                others.push(number);
            }
        }
        first += count;
    }
    Ok(others)
}

/// Checks that the file system has the node's layout, and returns the number of inodes in a group.
fn inodes_per_group(disk: &File) -> io::Result<u32> {
    let mut superblock = [0; 128];
    disk.read_exact_at(&mut superblock, SUPERBLOCK_OFFSET)?;

    let block_bytes = 1024_u64.checked_shl(u32_at(&superblock, 24));
    let group_inodes = u32_at(&superblock, 40);
    let has_known_layout = u16_at(&superblock, 56) == MAGIC
        && block_bytes == Some(BLOCK_BYTES)
        && usize::from(u16_at(&superblock, 88)) == INODE_BYTES
        && u32_at(&superblock, 96) & OTHER_DESCRIPTORS == 0
        && group_inodes > 0;
    if has_known_layout { Ok(group_inodes) } else { Err(io::ErrorKind::Unsupported.into()) }
}

/// Returns the offset of a group's inode table. The descriptors start in the second block.
fn table_offset(disk: &File, group: u32) -> io::Result<u64> {
    let mut descriptor = [0; 12];
    disk.read_exact_at(&mut descriptor, BLOCK_BYTES + u64::from(group) * DESCRIPTOR_BYTES)?;
    Ok(u64::from(u32_at(&descriptor, 8)) * BLOCK_BYTES)
}

/// Returns the low 32 bits of an inode's change time in seconds, and its nanoseconds.
fn change_time(inode: &[u8]) -> (i64, i64) {
    (u32_at(inode, 12).into(), (u32_at(inode, 132) >> 2).into())
}

/// Converts a time for comparison with [`change_time`].
fn stored_time(unix_ns: i64) -> (i64, i64) {
    (unix_ns.div_euclid(SECOND_NS) & 0xffff_ffff, unix_ns.rem_euclid(SECOND_NS))
}

fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes([bytes[at], bytes[at + 1]])
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    const TIME_S: i64 = 1_700_000_000;

    /// Makes a file system of four groups with mke2fs, and then runs commands of debugfs on it.
    fn file_system(features: &str, commands: &str) -> File {
        let scratch = tempfile::tempdir().unwrap();
        fs::write(scratch.path().join("commands"), commands).unwrap();
        let script = format!(
            "PATH=$PATH:/usr/sbin:/sbin
             mke2fs -qF -t ext4 -b 4096 -I 256 -g 2048 -N 6400 -O {features} disk 32M
             debugfs -w -f commands disk"
        );
        let mut shell = Command::new("sh");
        let output = shell.args(["-ec", &script]).current_dir(scratch.path()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        File::open(scratch.path().join("disk")).unwrap()
    }

    #[test]
    fn the_times_are_those_that_debugfs_has_set() {
        // These are at the edges of the batches and of the groups, which have 1,600 inodes.
        let exact = [20, 1024, 1025, 1600, 1601, 3300];
        let set = |inode: u32, seconds: i64, nanoseconds: i64| {
            let extra = nanoseconds << 2;
            format!("sif <{inode}> ctime @{seconds}\nsif <{inode}> ctime_extra {extra}\n")
        };
        let mut commands = exact.map(|inode| set(inode, TIME_S, 5)).concat();
        commands += &set(21, TIME_S, 6);
        commands += &set(22, TIME_S + 1, 5);
        let disk = file_system("^64bit,^metadata_csum", &commands);

        let others = with_other_change_time(&disk, 3301, TIME_S * SECOND_NS + 5).unwrap();

        let expected: Vec<u32> = (1..=3301).filter(|inode| !exact.contains(inode)).collect();
        assert_eq!(others, expected);
    }

    #[test]
    fn another_layout_is_not_read() {
        let error = with_other_change_time(&file_system("64bit", ""), 20, 0).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::Unsupported);
    }
}
