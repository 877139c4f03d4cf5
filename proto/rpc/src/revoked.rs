//! Who was shut out: whether a certificate is one of those that are refused since.
//!
//! Certificates live for a day and renew themselves, so no list of them is kept. One is refused by whose
//! it is and by when it was issued; whoever is let in again gets one that counts as issued later.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::sync::watch;
use towline_proto::v1::{Revocation, TokenRole};

use crate::authority::CLOCK_SKEW;
use crate::identity::{Identity, Role};
use crate::peer::Peer;

/// What was issued so long after a revocation is refused, too: members of older builds dated certificates by
/// their own clocks, which may have been ahead. The other half of what certificates are dated back is left
/// for clocks that are behind: a new one counts as issued later than it was.
const LATE: Duration = Duration::from_secs(CLOCK_SKEW.as_secs() / 2);

/// Up to when what was issued to whom is refused.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Revoked {
    people: BTreeMap<String, SystemTime>,
    nodes: BTreeMap<String, SystemTime>,
}

impl Revoked {
    /// Takes what the control plane decided.
    pub fn new<'a>(revocations: impl IntoIterator<Item = &'a Revocation>) -> Self {
        let mut revoked = Self::default();
        for revocation in revocations {
            let until = UNIX_EPOCH + Duration::from_millis(revocation.revoked_ms) + LATE;
            let whose = match revocation.role() {
                TokenRole::Node => &mut revoked.nodes,
                _ => &mut revoked.people,
            };
            whose.insert(revocation.name.clone(), until);
        }
        revoked
    }

    /// Whether whoever this is was shut out after their certificate had been issued.
    pub fn refuses(&self, peer: &Peer) -> bool {
        let until = peer.identity.as_ref().and_then(|identity| self.until(identity));
        until.is_some_and(|until| peer.issued_at().is_none_or(|issued| issued <= until))
    }

    /// As of when a certificate must be issued that is to be good: now, or somewhat later. Only for whoever was
    /// just let in.
    pub fn issue_at(&self, identity: &Identity, now: SystemTime) -> SystemTime {
        // Certificates are dated by the second.
        self.until(identity).map_or(now, |until| now.max(until + Duration::from_secs(1)))
    }

    fn until(&self, identity: &Identity) -> Option<SystemTime> {
        let whose = match identity.role() {
            Role::User | Role::Operator => &self.people,
            Role::Node => &self.nodes,
            // Members hold the authority's key: no list could keep one out.
            Role::Member => return None,
        };
        whose.get(identity.name()).copied()
    }
}

/// As of when a member renews a certificate that has applied the log up to then. Whatever revocation it has
/// not heard of is later, and refuses the new one, too; a new one is never worse than the old one.
pub fn renew_at(peer: &Peer, applied: SystemTime) -> SystemTime {
    peer.issued_at().map_or(applied, |issued| issued.max(applied))
}

/// Returns once this peer is shut out; never, if nobody is left to say so.
pub async fn refusal(mut revoked: watch::Receiver<Revoked>, peer: &Peer) {
    let refused = revoked.wait_for(|revoked| revoked.refuses(peer)).await.is_ok();
    if !refused {
        std::future::pending::<()>().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_S: u64 = 1_800_000_000;

    fn at(seconds: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(seconds)
    }

    fn identity(role: Role, name: &str) -> Identity {
        Identity::new("cluster_a", role, name).unwrap()
    }

    /// Who shows a certificate that was issued then.
    fn peer(role: Role, name: &str, issued: SystemTime) -> Peer {
        let identity = Some(identity(role, name));
        Peer { identity, not_before: Some(issued - CLOCK_SKEW), ..Peer::default() }
    }

    fn revoked(role: TokenRole) -> Revoked {
        let (role, name) = (role.into(), "ada".to_owned());
        Revoked::new(&[Revocation { role, name, revoked_ms: NOW_S * 1000 + 999, admitted_ms: 0 }])
    }

    #[test]
    fn what_was_issued_before_is_refused_and_a_new_one_is_good_at_once() {
        let revoked = revoked(TokenRole::User);
        for role in [Role::User, Role::Operator] {
            let ada = identity(role, "ada");
            assert!(revoked.refuses(&peer(role, "ada", at(NOW_S - 3600))));
            let late = peer(role, "ada", at(NOW_S + 60));
            assert!(revoked.refuses(&late), "the clock of whoever issued it was ahead");
            let issued = revoked.issue_at(&ada, at(NOW_S + 1));
            assert!(!revoked.refuses(&peer(role, "ada", issued)));
            // A certificate keeps whole seconds only.
            let whole = issued.duration_since(UNIX_EPOCH).unwrap().as_secs();
            assert!(!revoked.refuses(&peer(role, "ada", at(whole))));
            assert!(issued - CLOCK_SKEW < at(NOW_S - 60), "it is valid where a clock is behind");
        }
        let later = at(NOW_S + 3600);
        assert_eq!(revoked.issue_at(&identity(Role::User, "ada"), later), later);
    }

    #[test]
    fn what_is_renewed_is_as_good_as_the_old_one_wherever_that_was() {
        let revoked = revoked(TokenRole::Node);
        let renewed = |issued, applied| {
            let old = peer(Role::Node, "ada", issued);
            peer(Role::Node, "ada", renew_at(&old, applied))
        };
        let unheard = renewed(at(NOW_S - 3600), at(NOW_S));
        assert!(revoked.refuses(&unheard), "whoever renewed it had not heard of the revocation");
        let again = revoked.issue_at(&identity(Role::Node, "ada"), at(NOW_S));
        assert!(!revoked.refuses(&renewed(again, at(NOW_S - 600))), "she was let in again");
    }

    #[test]
    fn only_who_is_meant_is_refused() {
        let before = at(NOW_S - 3600);
        let (people, nodes) = (revoked(TokenRole::User), revoked(TokenRole::Node));
        assert!(nodes.refuses(&peer(Role::Node, "ada", before)));
        assert!(!people.refuses(&peer(Role::Node, "ada", before)));
        assert!(!nodes.refuses(&peer(Role::User, "ada", before)));
        assert!(!people.refuses(&peer(Role::User, "bob", before)));
        assert!(!people.refuses(&Peer { uid: Some(0), ..Peer::default() }), "the admin socket");
    }
}
