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
        let mut found = ptr::null_mut();
        // SAFETY: all zeros is a valid `passwd`, and the buffer has the stated size. After a success,
        // each field is null or points to a terminated string, which lives as long as the buffer.
        unsafe {
            let mut record: libc::passwd = mem::zeroed();
            let buffer = strings.as_mut_ptr();
            let error = libc::getpwuid_r(uid, &raw mut record, buffer, RECORD_MAX, &raw mut found);
            let bytes = |field: *mut c_char| match field.is_null() {
                true => Vec::new(),
                false => CStr::from_ptr(field).to_bytes().to_vec(),
            };
            (error == 0 && !found.is_null()).then(|| Self {
                name: bytes(record.pw_name),
                home: bytes(record.pw_dir),
                shell: bytes(record.pw_shell),
            })
        }
    }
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
