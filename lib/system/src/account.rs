//! The C library's user database. The users of macOS are not in `/etc/passwd`.
#![expect(unsafe_code, reason = "calls `getpwuid_r`")]

use std::ffi::{CStr, c_char};
use std::{mem, ptr};

/// Maximum size of a record's strings.
const RECORD_MAX: usize = 64 << 10;

/// A user's record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Account {
    /// The login name.
    pub name: Vec<u8>,
    /// The home directory.
    pub home: Vec<u8>,
    /// The login shell, which may be empty.
    pub shell: Vec<u8>,
}

impl Account {
    /// Looks up a user. With musl, this reads only `/etc/passwd`.
    pub fn of(uid: u32) -> Option<Self> {
        let mut strings: Vec<c_char> = vec![0; RECORD_MAX];
        let mut result = ptr::null_mut();
        // SAFETY: all zeros is a valid `passwd`, and the buffer has the stated size. After a success,
        // each field is null or points to a terminated string, which lives as long as the buffer.
        unsafe {
            let mut record: libc::passwd = mem::zeroed();
            let buffer = strings.as_mut_ptr();
            let error = libc::getpwuid_r(uid, &raw mut record, buffer, RECORD_MAX, &raw mut result);
            if error != 0 || result.is_null() {
                return None;
            }
            Some(Self {
                name: field_bytes(record.pw_name),
                home: field_bytes(record.pw_dir),
                shell: field_bytes(record.pw_shell),
            })
        }
    }
}

/// Copies a field of a `passwd` record. A null one is empty.
///
/// # Safety
///
/// `field` must be null or point to a string that ends with a NUL.
unsafe fn field_bytes(field: *const c_char) -> Vec<u8> {
    if field.is_null() {
        return Vec::new();
    }
    // SAFETY: the caller guarantees that the string is valid.
    unsafe { CStr::from_ptr(field) }.to_bytes().to_vec()
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn the_name_is_the_one_that_id_prints() {
        let account = Account::of(rustix::process::geteuid().as_raw()).unwrap();
        let printed = Command::new("id").arg("-un").output().unwrap().stdout;
        assert_eq!(account.name, printed.trim_ascii());
        assert!(account.home.starts_with(b"/"));
        assert_eq!(Account::of(2_000_000_123), None);
    }
}
