//! Extended attributes, which hold the Finder's tags and comments.

use std::os::fd::AsFd;

use rustix::fs::{self as sys, XattrFlags};

/// Size limit of the list of names, and of one value.
const BYTES_MAX: usize = 64 << 10;

/// Linux's other namespaces grant privileges, which must not pass to new content.
const NAMESPACE: &[u8] = if cfg!(target_os = "linux") { b"user." } else { b"" };

/// Copies the extended attributes of a file, as far as the user may read and set them.
pub fn copy_attributes(from: impl AsFd, to: impl AsFd) {
    let mut names = vec![0; BYTES_MAX];
    let Ok(length @ 1..) = sys::flistxattr(&from, &mut names[..]) else { return };
    let mut value = vec![0; BYTES_MAX];
    for name in names[..length - 1].split(|&byte| byte == 0) {
        if name.starts_with(NAMESPACE)
            && let Ok(length) = sys::fgetxattr(&from, name, &mut value[..])
        {
            let _ = sys::fsetxattr(&to, name, &value[..length], XattrFlags::empty());
        }
    }
}
