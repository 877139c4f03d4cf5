//! The user that a command or a copy runs as.

use std::str::FromStr;

use towline_proto::v1;

/// Maximum length of `USER:GROUP`.
const SPEC_MAX: usize = 512;
/// The id that Linux reserves to mean "no id".
const INVALID_ID: u32 = u32::MAX;

/// `USER[:GROUP]`, each a name or a number, as in `docker run --user`. The guest agent looks it up
/// in the sandbox's `/etc/passwd` and `/etc/group`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserSpec(String);

/// Text that is not `USER[:GROUP]`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("expected USER or USER:GROUP, each a name or a number below {INVALID_ID}")]
pub struct InvalidUser;

impl FromStr for UserSpec {
    type Err = InvalidUser;

    fn from_str(text: &str) -> Result<Self, InvalidUser> {
        let (user, group) = text.split_once(':').unwrap_or((text, ""));
        let has_part = !user.is_empty() || !group.is_empty();
        if !has_part || text.len() > SPEC_MAX || !is_name_or_id(user) || !is_name_or_id(group) {
            return Err(InvalidUser);
        }
        Ok(Self(text.to_owned()))
    }
}

fn is_name_or_id(part: &str) -> bool {
    match part.parse::<i128>() {
        Ok(id) => (0..i128::from(INVALID_ID)).contains(&id),
        Err(_) => !part.contains(|c: char| c == ':' || c.is_whitespace() || c.is_control()),
    }
}

impl UserSpec {
    /// Makes a command run as this user.
    pub fn apply(&self, command: &mut v1::ExecStart) {
        command.user = Some(self.fallback());
        command.user_spec.clone_from(&self.0);
    }

    /// Makes a copy run as this user.
    pub(crate) fn apply_to_copy(&self, copy: &mut v1::CopyOpen) {
        copy.user = Some(self.fallback());
        copy.user_spec.clone_from(&self.0);
    }

    /// Returns the ids of `root`, `UID` or `UID:GID`, the forms that need no lookup.
    pub fn numeric(&self) -> Option<v1::User> {
        let (uid, gid) = self.0.split_once(':').unwrap_or((&self.0, ""));
        let uid = if uid == "root" { 0 } else { uid.parse().ok()? };
        let gid = if gid.is_empty() { uid } else { gid.parse().ok()? };
        Some(v1::User { uid, gid, ..Default::default() })
    }

    /// Returns the value of `SandboxSpec.user` that the guest agent looks up in the image: a name
    /// whose only group is the invalid id. An older guest agent fails instead of running as root.
    pub fn for_sandbox(&self) -> v1::User {
        let name = self.0.clone();
        let groups = vec![INVALID_ID];
        v1::User { name, uid: INVALID_ID, gid: INVALID_ID, groups, ..Default::default() }
    }

    /// Returns the user for a guest agent that predates `user_spec`. A name gets a group that the
    /// kernel rejects, so that the request fails instead of running as somebody else.
    fn fallback(&self) -> v1::User {
        self.numeric().unwrap_or_else(|| v1::User {
            name: self.0.clone(),
            groups: vec![INVALID_ID],
            ..Default::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dockers_forms_are_accepted() {
        for good in ["nobody", "0", "app:staff", "1000:staff", "app:20", ":20", "app:", "a.b$"] {
            assert!(good.parse::<UserSpec>().is_ok(), "{good}");
        }
        for bad in ["", ":", "a:b:c", "a b", "-1", "4294967295", "0:4294967296", &"x".repeat(513)] {
            assert_eq!(bad.parse::<UserSpec>(), Err(InvalidUser), "{bad}");
        }
    }

    #[test]
    fn an_old_guest_agent_gets_ids_or_a_user_that_it_cannot_become() {
        let sent = |text: &str| {
            let mut command = v1::ExecStart::default();
            text.parse::<UserSpec>().unwrap().apply(&mut command);
            assert_eq!(command.user_spec, text);
            command.user.map(|user| (user.uid, user.gid, user.groups)).unwrap()
        };
        assert_eq!(sent("root"), (0, 0, vec![]));
        assert_eq!(sent("1000:7"), (1000, 7, vec![]));
        assert_eq!(sent("nobody").2, [INVALID_ID]);
        assert_eq!(sent("1000:staff").2, [INVALID_ID]);
    }
}
