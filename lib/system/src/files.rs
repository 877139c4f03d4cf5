//! File system calls: opening without symlinks, metadata, flushes and open files.

mod attributes;
mod flush;
mod metadata;
mod open;
mod pinned;
#[cfg(test)]
mod tests;
mod writers;

use std::io;

use rustix::io::Errno;

pub use attributes::copy_attributes;
pub use flush::{flush_drive, flush_file_system};
pub use metadata::{birth, changed_ns, modified_ns, path_of, permissions, to_mode};
pub use open::Purpose;
pub use pinned::Pinned;
pub use writers::Writers;
#[cfg(target_os = "linux")]
pub use writers::take_read_lease;

/// Returns the next range of a sparse file that has data, at or after `offset`.
#[cfg(target_os = "linux")]
#[doc(hidden)] // internal
pub fn next_data_range(
    file: &std::fs::File,
    offset: u64,
) -> io::Result<Option<std::ops::Range<u64>>> {
    use rustix::fs::{SeekFrom, seek};

    match seek(file, SeekFrom::Data(offset)) {
        Ok(start) => Ok(Some(start..seek(file, SeekFrom::Hole(start))?)),
        Err(Errno::NXIO) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Returns whether a file system lacks an operation. The last two errors differ on macOS.
pub fn is_unsupported(error: Errno) -> bool {
    [Errno::NOSYS, Errno::NOTSUP, Errno::OPNOTSUPP].contains(&error)
}

/// Converts the result of a C function that returns -1 on failure.
fn check(result: libc::c_int) -> io::Result<()> {
    if result == -1 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
