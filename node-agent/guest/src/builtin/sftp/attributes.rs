//! Conversions between a file's metadata and its SFTP attributes.

use std::ffi::OsStr;
use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use russh_sftp::protocol::{File, FileAttributes};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps};

/// Returns a file's attributes. The library's own conversion marks special files as regular.
pub(super) fn of(metadata: &Metadata) -> FileAttributes {
    FileAttributes {
        size: Some(metadata.len()),
        uid: Some(metadata.uid()),
        gid: Some(metadata.gid()),
        permissions: Some(metadata.mode()),
        atime: Some(clamp_seconds(metadata.atime())),
        mtime: Some(clamp_seconds(metadata.mtime())),
        ..FileAttributes::default()
    }
}

/// Limits a Unix time to the 32 unsigned bits that the protocol has for it.
fn clamp_seconds(time: i64) -> u32 {
    u32::try_from(time.max(0)).unwrap_or(u32::MAX)
}

/// Returns a directory entry, with its line for `ls -l`.
pub(super) fn entry(name: &OsStr, metadata: &Metadata) -> File {
    let mut file = File::new(name.to_string_lossy(), of(metadata));
    let kind = match metadata.mode() & libc::S_IFMT {
        libc::S_IFDIR => "d",
        libc::S_IFLNK => "l",
        libc::S_IFSOCK => "s",
        libc::S_IFIFO => "p",
        libc::S_IFCHR => "c",
        libc::S_IFBLK => "b",
        _ => "-",
    };
    file.longname.replace_range(..1, kind);
    file
}

/// Sets the owner, mode and times that are present in `attrs`.
pub(super) fn set(path: &Path, attrs: &FileAttributes) -> io::Result<()> {
    if attrs.uid.is_some() {
        std::os::unix::fs::chown(path, attrs.uid, attrs.gid)?;
    }
    if let Some(mode) = attrs.permissions {
        fs::set_permissions(path, Permissions::from_mode(mode & 0o7777))?;
    }
    if let (Some(accessed), Some(modified)) = (attrs.atime, attrs.mtime) {
        let times = Timestamps {
            last_access: Timespec { tv_sec: accessed.into(), tv_nsec: 0 },
            last_modification: Timespec { tv_sec: modified.into(), tv_nsec: 0 },
        };
        rustix::fs::utimensat(CWD, path, &times, AtFlags::empty())?;
    }
    Ok(())
}
