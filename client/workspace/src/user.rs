//! The local user: name, ids, home and shell, from the system's user database.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use rustix::process::{getgid, getgroups, getuid};
use towline_proto::v1;
use towline_sdk::env_vars;
use towline_sdk::user::UserSpec;
use towline_system::account::Account;

use crate::error::{Failure, Result};

/// Maximum length of an identity's name.
const NAME_MAX: usize = towline_rpc::identity::NAME_MAX;

/// Returns the user that runs `tow`.
pub fn current() -> Result<v1::User> {
    let uid = getuid().as_raw();
    let record = from_library(uid).or_else(|| from_name_service(uid)).ok_or_else(|| {
        Failure::new(format!("uid {uid} is not in the user database"))
            .hint("run `tow` as a user that `getent passwd` lists, or use an image with --image")
    })?;
    let home = home_of_environment().map(|home| home.into_os_string().into_vec());
    Ok(v1::User {
        gid: getgid().as_raw(),
        groups: getgroups()
            .map_err(Failure::other)?
            .into_iter()
            .map(rustix::process::Gid::as_raw)
            .collect(),
        home: home.unwrap_or(record.home),
        ..record
    })
}

fn home_of_environment() -> Option<PathBuf> {
    env_vars::get(env_vars::HOME).map(PathBuf::from).filter(|path| path.is_absolute())
}

/// Parses `root` or `UID[:GID]`. [`UserSpec`] also accepts names.
pub fn parse_typed(text: &str) -> Result<v1::User, String> {
    let user = text.parse::<UserSpec>().ok().and_then(|user| user.numeric());
    user.ok_or_else(|| format!("`{text}` is not a user: use root, or a number as UID[:GID]"))
}

/// Returns the home directory: `HOME`, else the user database's.
pub fn home() -> Option<PathBuf> {
    home_of_environment().or_else(|| Some(PathBuf::from(OsString::from_vec(current().ok()?.home))))
}

/// Returns the user's name, sanitized for use in a certificate identity.
pub fn identity_name() -> String {
    let name = current().map(|user| user.name).unwrap_or_default();
    let clean: String = name
        .chars()
        .map(|c| if c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.') { c } else { '-' })
        .take(NAME_MAX)
        .collect();
    match towline_rpc::identity::check_name(&clean) {
        Ok(()) => clean,
        Err(_) => format!("uid-{}", getuid().as_raw()),
    }
}

fn from_library(uid: u32) -> Option<v1::User> {
    let Account { name, home, shell } = Account::of(uid)?;
    let shell = if shell.is_empty() { b"/bin/sh".to_vec() } else { shell };
    Some(v1::User { name: String::from_utf8(name).ok()?, uid, home, shell, ..Default::default() })
}

/// Looks up the user with `getent`, because musl supports no directories such as LDAP.
fn from_name_service(uid: u32) -> Option<v1::User> {
    let output = Command::new("getent")
        .args(["passwd", &uid.to_string()])
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .output()
        .ok()?;
    parse(&output.stdout, uid)
}

fn parse(passwd: &[u8], uid: u32) -> Option<v1::User> {
    passwd.split(|&b| b == b'\n').find_map(|line| {
        let fields: Vec<&[u8]> = line.split(|&b| b == b':').collect();
        let [name, _, id, gid, _, home, shell] = fields[..] else { return None };
        if number(id)? != uid {
            return None;
        }

        let shell = if shell.is_empty() { b"/bin/sh" } else { shell };
        Some(v1::User {
            name: std::ffi::OsStr::from_bytes(name).to_str()?.to_owned(),
            uid,
            gid: number(gid)?,
            groups: Vec::new(),
            home: home.to_vec(),
            shell: shell.to_vec(),
        })
    })
}

fn number(bytes: &[u8]) -> Option<u32> {
    std::str::from_utf8(bytes).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_user_database() {
        let text = b"root:x:0:0:root:/root:/bin/bash\nbad line\nme:x:1000:100::/home/me:\n";
        let me = parse(text, 1000).unwrap();
        assert_eq!((me.name.as_str(), me.gid), ("me", 100));
        assert_eq!((&me.home[..], &me.shell[..]), (&b"/home/me"[..], &b"/bin/sh"[..]));
        assert!(parse(text, 7).is_none());
    }

    #[test]
    fn root_and_numeric_ids_are_parsed() {
        assert_eq!(parse_typed("root").map(|user| (user.uid, user.gid)), Ok((0, 0)));
        assert_eq!(parse_typed("1000:7").map(|user| (user.uid, user.gid)), Ok((1000, 7)));
        assert!(
            parse_typed("me").is_err() && parse_typed("").is_err() && parse_typed("1:x").is_err()
        );
    }

    #[test]
    fn the_identity_name_is_always_allowed() {
        towline_rpc::identity::check_name(&identity_name()).unwrap();
    }
}
