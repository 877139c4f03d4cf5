//! Sessions and one-time links of the HTTP API, by the digest of their secret.

use towline_proto::v1::{ChangeSessionCommand, SessionRecord};

use crate::refusal::Refusal;
use crate::state::table::Table;
use crate::state::{ApplyResult, State};

/// Maximum number of sessions and links.
const SESSIONS_MAX: usize = 20_000;
/// Maximum number of sessions, and of links, of one user. A further one ends the oldest.
const PER_USER_MAX: usize = 32;

/// The session table. Expired records stay until the next change.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Sessions {
    by_digest: Table<Vec<u8>, SessionRecord>,
}

impl Sessions {
    /// Looks up a session or link that has not expired.
    pub(crate) fn valid(&self, digest: &[u8], now_ms: u64) -> Result<&SessionRecord, Refusal> {
        let record = self.by_digest.get(&digest.to_vec());
        record.filter(|record| record.expires_ms > now_ms).ok_or_else(ended)
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = &SessionRecord> {
        self.by_digest.values()
    }

    pub(crate) fn insert(&mut self, record: SessionRecord) {
        self.by_digest.insert(record.secret_sha256.clone(), record);
    }

    fn change(&mut self, change: &ChangeSessionCommand, now_ms: u64) -> Result<(), Refusal> {
        let ChangeSessionCommand { user, ended_sha256, created } = change;

        // Nothing is removed before all checks have passed, so that a refusal changes nothing.
        let mut removed = Vec::new();
        if !ended_sha256.is_empty() {
            let record = self.valid(ended_sha256, now_ms)?;
            if record.user != *user || created.is_some() && !record.link {
                return Err(ended());
            }
            removed.push(ended_sha256.clone());
        }

        let expired = self.records().filter(|record| record.expires_ms <= now_ms);
        removed.extend(expired.map(|record| record.secret_sha256.clone()));

        if let Some(created) = created {
            if self.by_digest.contains_key(&created.secret_sha256) {
                return Err(Refusal::invalid("this secret is in use: generate another"));
            }

            // A user at the limit loses the session or link that would expire first.
            let own: Vec<&SessionRecord> = self
                .records()
                .filter(|it| it.user == *user && it.link == created.link && it.expires_ms > now_ms)
                .collect();
            if own.len() >= PER_USER_MAX
                && let Some(oldest) = own.iter().min_by_key(|record| record.expires_ms)
            {
                removed.push(oldest.secret_sha256.clone());
            }

            if removed.is_empty() && self.by_digest.len() >= SESSIONS_MAX {
                return Err(Refusal::precondition(format!(
                    "the limit of {SESSIONS_MAX} sessions is reached: try again when some have expired"
                )));
            }
            self.insert(created.clone());
        }

        for digest in &removed {
            self.by_digest.remove(digest);
        }
        Ok(())
    }
}

/// Returns the refusal for an unknown, used or expired secret, which does not tell them apart.
fn ended() -> Refusal {
    Refusal::unauthenticated("the link or session has expired or was used up: log in again")
}

impl State {
    pub(in crate::state) fn change_session(
        &mut self,
        change: &ChangeSessionCommand,
    ) -> Result<ApplyResult, Refusal> {
        self.sessions.change(change, self.now_ms)?;
        self.revision += 1;
        Ok(ApplyResult::Nothing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(user: &str, ended: &[u8], digest: u8, link: bool) -> ChangeSessionCommand {
        let created = SessionRecord {
            secret_sha256: vec![digest],
            user: user.into(),
            expires_ms: 1000 + u64::from(digest),
            link,
            ..SessionRecord::default()
        };
        ChangeSessionCommand {
            user: user.into(),
            ended_sha256: ended.to_vec(),
            created: Some(created),
        }
    }

    #[test]
    fn a_link_is_used_once_by_its_user_before_it_expires() {
        let mut sessions = Sessions::default();
        sessions.change(&change("alice", &[], 1, true), 0).unwrap();
        assert_eq!(sessions.change(&change("bob", &[1], 2, false), 0), Err(ended()));
        assert_eq!(sessions.change(&change("alice", &[1], 2, false), 1001), Err(ended()));
        sessions.change(&change("alice", &[1], 2, false), 0).unwrap();
        assert_eq!(sessions.change(&change("alice", &[1], 3, false), 0), Err(ended()));
        // A session is not a link, so it cannot extend itself.
        assert_eq!(sessions.change(&change("alice", &[2], 3, false), 0), Err(ended()));
        assert_eq!(sessions.records().count(), 1);
    }

    #[test]
    fn a_user_evicts_only_their_own_sessions() {
        let mut sessions = Sessions::default();
        sessions.change(&change("bob", &[], 0, false), 0).unwrap();
        for digest in 1..100 {
            sessions.change(&change("alice", &[], digest, false), 0).unwrap();
        }
        assert_eq!(sessions.records().count(), PER_USER_MAX + 1);
        assert!(sessions.valid(&[0], 0).is_ok() && sessions.valid(&[99], 0).is_ok());
        assert!(sessions.valid(&[1], 0).is_err());
    }
}
