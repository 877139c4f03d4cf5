//! Resolves the user that a command runs as, given by the client or as an image's `user[:group]`,
//! against the sandbox's /etc/passwd and /etc/group.
//!
//! The workload controls those files. They are opened inside its root, only if they are regular
//! files, and read up to a limit. Malformed lines are skipped. NSS is not used.

use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use rustix::fs::{FileType, Mode, OFlags, ResolveFlags};
use towline_proto::v1::User;

use crate::refusal::Refusal;

/// Maximum bytes read from /etc/passwd or /etc/group.
const FILE_MAX: u64 = 1 << 20;
/// Maximum supplementary groups, as in Linux.
const GROUPS_MAX: usize = 65_536;

/// Reads untrusted files inside a root directory.
#[derive(Debug, Clone, Default)]
pub struct RootFiles(Option<Arc<OwnedFd>>);

impl RootFiles {
    /// Creates a reader confined to this directory.
    pub fn beneath(root: OwnedFd) -> Self {
        Self(Some(Arc::new(root)))
    }

    pub(crate) fn root(&self) -> Option<&OwnedFd> {
        self.0.as_deref()
    }

    /// Returns whether a path exists.
    pub(crate) fn exists(&self, path: &str) -> bool {
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        self.root().is_some_and(|root| {
            rustix::fs::openat2(root, path, flags, Mode::empty(), resolve).is_ok()
        })
    }

    /// Returns whether an absolute path leads to a regular file that some user may execute.
    pub(crate) fn is_executable(&self, path: &[u8]) -> bool {
        let Some(root) = self.root() else { return false };
        if !path.starts_with(b"/") {
            return false;
        }

        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        let file = rustix::fs::openat2(root, path, flags, Mode::empty(), resolve);
        file.and_then(rustix::fs::fstat).is_ok_and(|stat| {
            FileType::from_raw_mode(stat.st_mode).is_file() && stat.st_mode & 0o111 != 0
        })
    }

    /// Reads an account file. A missing or non-regular file reads as empty.
    pub(crate) fn read(&self, path: &str) -> io::Result<Vec<u8>> {
        self.read_up_to(path, FILE_MAX)
    }

    /// Reads up to `max` bytes of a file. A missing or non-regular file reads as empty.
    pub(crate) fn read_up_to(&self, path: &str, max: u64) -> io::Result<Vec<u8>> {
        let Some(root) = &self.0 else { return Ok(Vec::new()) };
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK | OFlags::NOCTTY;
        let file = match rustix::fs::openat2(
            root,
            path,
            flags,
            Mode::empty(),
            ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS,
        ) {
            Ok(file) => file,
            Err(rustix::io::Errno::NOENT) => return Ok(Vec::new()),
            Err(error) => return Err(error.into()),
        };

        if FileType::from_raw_mode(rustix::fs::fstat(&file)?.st_mode) != FileType::RegularFile {
            return Ok(Vec::new());
        }
        let mut content = Vec::new();
        std::fs::File::from(file).take(max).read_to_end(&mut content)?;
        Ok(content)
    }
}

/// Fills in a numeric user's missing name, home and shell from /etc/passwd.
pub fn complete(mut user: User, files: &RootFiles) -> io::Result<User> {
    if user.groups.len() > GROUPS_MAX {
        user.groups.truncate(GROUPS_MAX);
    }

    if user.name.is_empty() || user.home.is_empty() || user.shell.is_empty() {
        let passwd = files.read("etc/passwd")?;
        if let Some(entry) = accounts(&passwd).find(|entry| entry.uid == user.uid) {
            if user.name.is_empty() {
                user.name = String::from_utf8_lossy(entry.name).into_owned();
            }
            if user.home.is_empty() {
                user.home = entry.home.to_vec();
            }
            if user.shell.is_empty() {
                user.shell = entry.shell.to_vec();
            }
        }
    }

    fill(&mut user);
    Ok(user)
}

/// Resolves `user[:group]` of an image's config; empty means root.
pub fn of_image(spec: &str, files: &RootFiles) -> Result<User, Refusal> {
    lookup(spec, files).map_err(|refusal| Refusal {
        message: format!("cannot run as the image's user: {}", refusal.message),
        ..refusal
    })
}

/// Resolves `user[:group]` as Docker does.
pub(crate) fn lookup(spec: &str, files: &RootFiles) -> Result<User, Refusal> {
    let passwd =
        files.read("etc/passwd").map_err(|error| Refusal::io("cannot read /etc/passwd", &error))?;
    let group =
        files.read("etc/group").map_err(|error| Refusal::io("cannot read /etc/group", &error))?;
    resolve(spec, &passwd, &group)
}

fn resolve(spec: &str, passwd: &[u8], group: &[u8]) -> Result<User, Refusal> {
    let (name, group_name) = match spec.split_once(':') {
        Some((name, group_name)) => (name, Some(group_name).filter(|name| !name.is_empty())),
        None => (spec, None),
    };
    let name = if name.is_empty() { "0" } else { name };

    // A name takes precedence over an id that is spelled the same.
    let number = id_without_entry(name);
    let entry = accounts(passwd)
        .find(|entry| entry.name == name.as_bytes())
        .or_else(|| accounts(passwd).find(|entry| Some(entry.uid) == number));
    let mut user = match (entry, number) {
        (Some(entry), _) => User {
            name: String::from_utf8_lossy(entry.name).into_owned(),
            uid: entry.uid,
            gid: entry.gid,
            groups: Vec::new(),
            home: entry.home.to_vec(),
            shell: entry.shell.to_vec(),
        },
        (None, Some(uid)) => User { uid, ..User::default() },
        (None, None) => {
            return Err(Refusal::invalid(format!(
                "user `{name}` is not in the sandbox's /etc/passwd: use a name from it, or a UID"
            )));
        }
    };

    match group_name {
        // As in Docker, an explicit group replaces the supplementary groups.
        Some(wanted) => user.gid = group_id(wanted, group)?,
        None => user.groups = member_of(&user.name, group),
    }

    // The primary group is also a supplementary one, so that a setgid program cannot drop it.
    user.groups.retain(|&gid| gid != user.gid);
    user.groups.insert(0, user.gid);
    user.groups.truncate(GROUPS_MAX);
    fill(&mut user);
    Ok(user)
}

/// Returns the id of a user or group that needs no entry: a number, or root.
fn id_without_entry(name: &str) -> Option<u32> {
    if name == "root" { Some(0) } else { number(name.as_bytes()) }
}

fn group_id(wanted: &str, group: &[u8]) -> Result<u32, Refusal> {
    let entry = groups(group).find(|(name, _, _)| *name == wanted.as_bytes());
    match (entry, id_without_entry(wanted)) {
        (Some((_, gid, _)), _) | (None, Some(gid)) => Ok(gid),
        (None, None) => Err(Refusal::invalid(format!(
            "group `{wanted}` is not in the sandbox's /etc/group: use a name from it, or a GID"
        ))),
    }
}

fn member_of(name: &str, group: &[u8]) -> Vec<u32> {
    if name.is_empty() {
        return Vec::new();
    }

    groups(group)
        .filter(|(_, _, members)| members.split(|&b| b == b',').any(|m| m == name.as_bytes()))
        .map(|(_, gid, _)| gid)
        .take(GROUPS_MAX)
        .collect()
}

fn fill(user: &mut User) {
    if user.name.is_empty() {
        user.name = if user.uid == 0 { "root".into() } else { user.uid.to_string() };
    }
    if user.home.is_empty() {
        user.home = if user.uid == 0 { b"/root".to_vec() } else { b"/".to_vec() };
    }
    if user.shell.is_empty() {
        user.shell = b"/bin/sh".to_vec();
    }
}

struct Account<'a> {
    name: &'a [u8],
    uid: u32,
    gid: u32,
    home: &'a [u8],
    shell: &'a [u8],
}

fn accounts(passwd: &[u8]) -> impl Iterator<Item = Account<'_>> {
    passwd.split(|&b| b == b'\n').filter_map(|line| {
        let mut fields = line.split(|&b| b == b':');
        let name = fields.next().filter(|name| !name.is_empty())?;
        let uid = number(fields.nth(1)?)?;
        let gid = number(fields.next()?)?;
        let home = fields.nth(1)?;
        let shell = fields.next().unwrap_or_default();
        Some(Account { name, uid, gid, home, shell })
    })
}

fn groups(group: &[u8]) -> impl Iterator<Item = (&[u8], u32, &[u8])> {
    group.split(|&b| b == b'\n').filter_map(|line| {
        let mut fields = line.split(|&b| b == b':');
        let name = fields.next().filter(|name| !name.is_empty())?;
        let gid = number(fields.nth(1)?)?;
        Some((name, gid, fields.next().unwrap_or_default()))
    })
}

/// Parses an id. The highest is excluded, because `setresuid` takes it to mean "stay root".
fn number(field: &[u8]) -> Option<u32> {
    std::str::from_utf8(field).ok()?.parse().ok().filter(|&id| id != u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &[u8] =
        b"root:x:0:0:root:/root:/bin/bash\n\nbroken\nnode:x:1000:1001::/home/node:/bin/sh\n";
    const GROUP: &[u8] = b"root:x:0:\nnode:x:1001:\nwheel:x:10:other,node\ndocker:x:99:nodes\n";

    #[test]
    fn image_users_resolve_as_docker_resolves_them() {
        let ids = |spec: &str| {
            resolve(spec, PASSWD, GROUP).map(|user| (user.uid, user.gid, user.groups)).ok()
        };
        assert_eq!(ids(""), Some((0, 0, vec![0])));
        assert_eq!(ids("node"), Some((1000, 1001, vec![1001, 10])));
        assert_eq!(ids("1000"), Some((1000, 1001, vec![1001, 10])));
        assert_eq!(ids("node:wheel"), Some((1000, 10, vec![10])));
        assert_eq!(ids(":wheel"), Some((0, 10, vec![10])));
        assert_eq!(ids("4242"), Some((4242, 0, vec![0])));
        assert_eq!(ids("4242:77"), Some((4242, 77, vec![77])));
        assert_eq!(ids("4294967295"), None);
        assert_eq!(ids("nobody"), None);
        assert_eq!(ids("node:nogroup"), None);
    }

    #[test]
    fn fifo_and_escaping_symlink_account_files_are_ignored() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join("etc")).unwrap();
        let fd = std::fs::File::open(root.path()).unwrap();
        let files = RootFiles::beneath(fd.into());
        assert_eq!(of_image("", &files).unwrap().home, b"/root");

        // A FIFO would block forever, and an escaping symlink would expose the guest agent's files.
        let passwd = root.path().join("etc/passwd");
        rustix::fs::mknodat(
            rustix::fs::CWD,
            &passwd,
            FileType::Fifo,
            Mode::from_raw_mode(0o644),
            0,
        )
        .unwrap();
        assert_eq!(of_image("0", &files).unwrap().uid, 0);
        std::fs::remove_file(&passwd).unwrap();
        std::os::unix::fs::symlink("/../../etc/passwd", &passwd).unwrap();
        assert!(of_image("daemon", &files).is_err());
    }
}
