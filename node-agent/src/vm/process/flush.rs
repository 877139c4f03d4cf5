//! Syncs the file systems of a sandbox through their loop devices. That needs no help from the
//! sandbox, which may be frozen, and follows no path that it controls.
#![expect(unsafe_code, reason = "the block layer's ioctl has no safe form")]

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;

/// Syncs a block device and the file system that is mounted from it.
const BLKFLSBUF: libc::Ioctl = 0x1261;

/// Syncs the disks that the process has mounted.
pub(in crate::vm) fn flush_mounts(pid: i32) -> io::Result<()> {
    let mounts = fs::read(format!("/proc/{pid}/mountinfo"))?;
    for number in loop_devices(&String::from_utf8_lossy(&mounts)) {
        let device = File::open(format!("/dev/loop{number}"))?;
        // SAFETY: takes no argument.
        if unsafe { libc::ioctl(device.as_raw_fd(), BLKFLSBUF, 0) } != 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

/// Returns whether one of the disks that the process has mounted has become read-only.
pub(in crate::vm) fn has_read_only_disk(pid: i32) -> bool {
    let mounts = fs::read(format!("/proc/{pid}/mountinfo")).unwrap_or_default();
    let is_read_only = |line: &str| {
        let (_, options) = line.split_once(" - ext4 /dev/loop")?.1.split_once(' ')?;
        Some(options.split(',').any(|option| matches!(option, "ro" | "emergency_ro")))
    };
    String::from_utf8_lossy(&mounts).lines().filter_map(is_read_only).any(|is_so| is_so)
}

/// Returns the numbers of the loop devices with ext4. A sandbox cannot mount that type itself.
fn loop_devices(mountinfo: &str) -> BTreeSet<u32> {
    let number = |line: &str| {
        let (_, rest) = line.split_once(" - ")?;
        rest.strip_prefix("ext4 /dev/loop")?.split(' ').next()?.parse().ok()
    };
    mountinfo.lines().filter_map(number).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_writable_disk_is_found_once() {
        let mountinfo = "\
            30 20 7:3 / /prepared/0 ro - squashfs /dev/loop3 ro\n\
            31 20 7:12 / /prepared/upper rw,idmapped - ext4 /dev/loop12 rw\n\
            32 20 7:12 /folder /work rw shared:1 - ext4 /dev/loop12 rw\n\
            33 20 7:4 / /prepared/disk0 rw - ext4 /dev/loop4 rw\n\
            34 20 8:1 /lib/x.so /x.so ro - ext4 /dev/sda1 rw\n\
            35 20 0:50 / /mnt rw - tmpfs /dev/loop9 rw";
        assert_eq!(loop_devices(mountinfo), [4, 12].into());
    }
}
