//! Metadata whose calls or types differ between systems.

use std::io;
use std::os::fd::AsFd;
use std::path::PathBuf;

use rustix::fs::{self as sys, Mode, Stat};

use crate::Calls;

/// Returns the permission bits of a file.
#[inline]
#[allow(clippy::useless_conversion, reason = "a mode has 16 bits on macOS")]
pub fn permissions(stat: &Stat) -> u32 {
    u32::from(stat.st_mode) & 0o777
}

/// Converts permission bits to a mode, and drops all other bits.
#[inline]
#[allow(clippy::cast_possible_truncation, reason = "nine bits fit in any mode")]
pub fn to_mode(permissions: u32) -> Mode {
    Mode::from_raw_mode((permissions & 0o777) as sys::RawMode)
}

/// Returns the modification time, in nanoseconds since the epoch.
#[inline]
pub fn modified_ns(stat: &Stat) -> i64 {
    nanoseconds(stat.st_mtime, stat.st_mtime_nsec)
}

/// Returns the time of the last change to the inode, in nanoseconds since the epoch.
#[inline]
pub fn changed_ns(stat: &Stat) -> i64 {
    nanoseconds(stat.st_ctime, stat.st_ctime_nsec)
}

fn nanoseconds(seconds: i64, nanoseconds: impl TryInto<i64>) -> i64 {
    seconds.saturating_mul(1_000_000_000).saturating_add(nanoseconds.try_into().unwrap_or(0))
}

/// Returns a file's inode, and its birth time in nanoseconds or 0 if the file system has none.
pub fn birth(file: impl AsFd) -> io::Result<(u64, i64)> {
    #[cfg(target_os = "linux")]
    {
        let mask = sys::StatxFlags::BTIME | sys::StatxFlags::INO;
        let stat = sys::statx(file, c"", sys::AtFlags::EMPTY_PATH, mask)?;
        Ok((stat.stx_ino, nanoseconds(stat.stx_btime.tv_sec, stat.stx_btime.tv_nsec)))
    }
    #[cfg(target_os = "macos")]
    {
        let stat = sys::fstat(file)?;
        Ok((stat.st_ino, nanoseconds(stat.st_birthtime, stat.st_birthtime_nsec)))
    }
}

/// Returns the current path of an open file, without symlinks.
pub fn path_of(file: impl AsFd) -> io::Result<PathBuf> {
    #[cfg(target_os = "linux")]
    {
        std::fs::read_link(proc_path(file))
    }
    #[cfg(target_os = "macos")]
    {
        use std::os::unix::ffi::OsStringExt as _;
        Ok(std::ffi::OsString::from_vec(sys::getpath(file)?.into_bytes()).into())
    }
}

/// Returns a path that leads to an open file, whatever its name is by then.
#[cfg(target_os = "linux")]
pub(super) fn proc_path(file: impl AsFd) -> String {
    format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&file.as_fd()))
}

#[cfg_attr(not(target_os = "linux"), expect(unused_variables, reason = "only Linux can tell"))]
impl Calls {
    /// Returns whether a file system is known to compare names byte by byte, except in directories
    /// that [fold case](Self::has_casefold). Even case-sensitive APFS ignores normalisation.
    pub fn compares_bytes(self, directory: impl AsFd) -> bool {
        match self {
            #[cfg(target_os = "linux")]
            Self::Linux => {
                // Btrfs, ext4, F2FS, OverlayFS, tmpfs and XFS, from `linux/magic.h`.
                const EXACT: [sys::FsWord; 6] =
                    [0x9123_683e, 0xef53, 0xf2f5_2010, 0x794c_7630, 0x0102_1994, 0x5846_5342];
                sys::fstatfs(directory).is_ok_and(|stat| EXACT.contains(&stat.f_type))
            }
            Self::Portable => false,
        }
    }

    /// Returns whether a directory has Linux's attribute for folding case.
    pub fn has_casefold(self, directory: impl AsFd) -> bool {
        match self {
            #[cfg(target_os = "linux")]
            Self::Linux => {
                const FS_CASEFOLD_FL: u32 = 0x4000_0000;
                sys::ioctl_getflags(directory).is_ok_and(|flags| flags.bits() & FS_CASEFOLD_FL != 0)
            }
            Self::Portable => false,
        }
    }

    /// Returns the offset of the next data that is not in a hole; `None` if only a hole follows.
    pub fn next_data(self, file: impl AsFd, offset: u64) -> Option<u64> {
        match self {
            #[cfg(target_os = "linux")]
            Self::Linux => match sys::seek(file, sys::SeekFrom::Data(offset)) {
                Err(rustix::io::Errno::NXIO) => None,
                result => Some(result.unwrap_or(offset)),
            },
            // APFS can report a hole where a file has data.
            Self::Portable => Some(offset),
        }
    }
}
