//! Flushes to disk. On macOS `fsync` only hands data to the drive, which may still lose it.

use std::io;
use std::os::fd::AsFd;

use rustix::fs as sys;

/// Flushes a file, and makes the drive store everything that was handed to it earlier.
pub fn flush_drive(file: impl AsFd) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    {
        Ok(sys::fdatasync(file)?)
    }
    #[cfg(target_os = "macos")]
    {
        use rustix::io::Errno;
        match sys::fcntl_fullfsync(&file) {
            // Network and FUSE file systems refuse it.
            Err(error)
                if super::is_unsupported(error)
                    || [Errno::INVAL, Errno::NOTTY].contains(&error) =>
            {
                Ok(sys::fsync(file)?)
            }
            other => Ok(other?),
        }
    }
}

/// Flushes the whole file system that contains a file. macOS reports no failure to write a file.
#[cfg_attr(target_os = "macos", expect(unsafe_code, reason = "no crate wraps `fsync_volume_np`"))]
pub fn flush_file_system(file: impl AsFd) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    {
        Ok(sys::syncfs(file)?)
    }
    #[cfg(target_os = "macos")]
    {
        use std::os::fd::AsRawFd as _;
        // From `unistd.h`.
        const SYNC_VOLUME_WAIT: libc::c_int = 2;
        unsafe extern "C" {
            safe fn fsync_volume_np(fd: libc::c_int, flags: libc::c_int) -> libc::c_int;
        }
        match fsync_volume_np(file.as_fd().as_raw_fd(), SYNC_VOLUME_WAIT) {
            0 => flush_drive(file),
            error => Err(io::Error::from_raw_os_error(error)),
        }
    }
}
