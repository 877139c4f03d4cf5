//! An image's users and groups.

use std::collections::BTreeMap;

use towline_images::rootfs::Files;

use crate::{Result, text};

pub(crate) const PASSWD: &str = "/etc/passwd";
pub(crate) const GROUP: &str = "/etc/group";
/// The files with one line for each user or group.
pub(crate) const FILES: [&str; 4] = [PASSWD, GROUP, "/etc/shadow", "/etc/gshadow"];

/// The text of `/etc/passwd` and `/etc/group`.
#[derive(Debug)]
pub(crate) struct Accounts {
    pub(crate) passwd: String,
    pub(crate) group: String,
}

fn field(line: &str, index: usize) -> &str {
    line.split(':').nth(index).unwrap_or_default()
}

fn line_of<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find(|line| field(line, 0) == name)
}

fn line_with_id(text: &str, id: u32) -> Option<&str> {
    text.lines().find(|line| field(line, 2).parse() == Ok(id))
}

/// Resolves a name or a number in the text of `/etc/passwd` or `/etc/group`.
fn id_of(text: &str, name: &str) -> Option<u32> {
    match name {
        "" | "root" => Some(0),
        _ => name.parse().ok().or_else(|| field(line_of(text, name)?, 2).parse().ok()),
    }
}

fn by_name(text: &str) -> BTreeMap<&str, &str> {
    text.lines().map(|line| (field(line, 0), line)).collect()
}

impl Accounts {
    pub(crate) fn of(files: &Files) -> Result<Self> {
        Ok(Self { passwd: text(files, PASSWD)?, group: text(files, GROUP)? })
    }

    /// Resolves `user[:group]` to its ids. An empty user is root.
    pub(crate) fn resolve(&self, spec: &str) -> Option<(u32, u32)> {
        let (user, group) = spec.split_once(':').unwrap_or((spec, ""));
        let uid = id_of(&self.passwd, user)?;
        let gid = if group.is_empty() {
            let primary =
                line_with_id(&self.passwd, uid).and_then(|line| field(line, 3).parse().ok());
            primary.unwrap_or(0)
        } else {
            id_of(&self.group, group)?
        };
        Some((uid, gid))
    }

    pub(crate) fn user_name(&self, uid: u32) -> Option<&str> {
        line_with_id(&self.passwd, uid).map(|line| field(line, 0))
    }

    pub(crate) fn home(&self, uid: u32) -> Option<&str> {
        line_with_id(&self.passwd, uid).map(|line| field(line, 5))
    }

    pub(crate) fn has_group(&self, gid: u32) -> bool {
        line_with_id(&self.group, gid).is_some()
    }
}

/// Applies the differences between `old` and `changed` to `new`, by name and field.
pub(crate) fn merge(old: &str, changed: &str, new: &str) -> String {
    let before = by_name(old);
    let after = by_name(changed);
    let in_new = by_name(new);

    // Go through the accounts of `new`: drop the deleted ones, and apply the changed fields.
    let mut lines = Vec::new();
    for line in new.lines() {
        let name = field(line, 0);
        match (before.get(name), after.get(name)) {
            (Some(_), None) => {}
            (None, None) => lines.push(line.to_owned()),
            (None, Some(added)) => lines.push((*added).to_owned()),
            (Some(before), Some(after)) => {
                let fields = line.split(':').enumerate().take(16).map(|(index, theirs)| {
                    let mine = field(after, index);
                    if mine == field(before, index) { theirs } else { mine }
                });
                lines.push(fields.collect::<Vec<_>>().join(":"));
            }
        }
    }

    // Append the accounts that were added or changed, and that `new` lacks.
    for line in changed.lines() {
        let name = field(line, 0);
        if !in_new.contains_key(name) && before.get(name) != Some(&line) {
            lines.push(line.to_owned());
        }
    }
    lines.iter().flat_map(|line| [line.as_str(), "\n"]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merges_keep_both_sides_accounts() {
        let old = "root:x:0:\nsudo:x:27:\ngames:x:60:\n";
        let changed = "root:x:0:\nsudo:x:27:app\ngames:x:60:\napp:x:1000:\n";
        let new = "root:x:0:\nsudo:x:28:\nnonroot:x:65532:\n";
        let merged = "root:x:0:\nsudo:x:28:app\nnonroot:x:65532:\napp:x:1000:\n";
        assert_eq!(merge(old, changed, new), merged);
    }

    #[test]
    fn users_resolve_by_name_and_number() {
        let passwd = "toor:x:0:0::/:\napp:x:1000:50::/home/app:\n".into();
        let accounts = Accounts { passwd, group: "web:x:33:\n".into() };
        assert_eq!(accounts.resolve("app"), Some((1000, 50)));
        assert_eq!(accounts.resolve("7:web"), Some((7, 33)));
        assert_eq!(accounts.resolve("toor"), Some((0, 0)));
        assert_eq!(accounts.resolve("app:staff"), None);
    }
}
