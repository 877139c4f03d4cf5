//! Certificate revocation by holder and issue time.
//!
//! Certificates last a day and are renewed automatically, so there is no list of serial numbers. A
//! revocation rejects all certificates issued to a name up to a cutoff. A readmitted holder gets a
//! certificate dated after the cutoff.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::sync::watch;
use towline_proto::v1::{Revocation, TokenRole};

use crate::authority::CLOCK_SKEW;
use crate::identity::{Identity, Role};
use crate::peer::Peer;

/// Margin between a revocation and its cutoff. Members of older releases dated certificates by their
/// own clocks, so with a fast clock, a certificate from before the revocation can seem to be later.
/// The margin is only half of [`CLOCK_SKEW`]. A readmitted holder's certificate is dated after the
/// cutoff, and needs the other half to be valid at once on a machine with a slow clock.
const CUTOFF_MARGIN: Duration = Duration::from_secs(CLOCK_SKEW.as_secs() / 2);

/// The revocation cutoff of each revoked user and node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Revoked {
    users: BTreeMap<String, SystemTime>,
    nodes: BTreeMap<String, SystemTime>,
}

impl Revoked {
    /// Builds the cutoffs from the control plane's revocations.
    pub fn new<'a>(revocations: impl IntoIterator<Item = &'a Revocation>) -> Self {
        let mut revoked = Self::default();
        for revocation in revocations {
            let until = UNIX_EPOCH + Duration::from_millis(revocation.revoked_ms) + CUTOFF_MARGIN;
            let cutoffs = match revocation.role() {
                TokenRole::Node => &mut revoked.nodes,
                _ => &mut revoked.users,
            };
            cutoffs.insert(revocation.name.clone(), until);
        }
        revoked
    }

    /// Returns whether the peer's certificate was issued before its holder's cutoff.
    pub fn refuses(&self, peer: &Peer) -> bool {
        let until = peer.identity.as_ref().and_then(|identity| self.until(identity));
        until.is_some_and(|until| peer.issued_at().is_none_or(|issued| issued <= until))
    }

    /// Returns the issue time for a valid certificate: `now`, or just after the cutoff if that is
    /// later. Use it only for a holder who has just been admitted.
    pub fn issue_at(&self, identity: &Identity, now: SystemTime) -> SystemTime {
        // Certificate times have a resolution of one second.
        self.until(identity).map_or(now, |until| now.max(until + Duration::from_secs(1)))
    }

    fn until(&self, identity: &Identity) -> Option<SystemTime> {
        let cutoffs = match identity.role() {
            Role::User | Role::Operator => &self.users,
            Role::Node => &self.nodes,
            // Members have the CA key, so revocation cannot exclude them.
            Role::Member => return None,
        };
        cutoffs.get(identity.name()).copied()
    }
}

/// Returns the issue time for a renewal by a member that has applied the log up to `applied`.
///
/// Any revocation the member has not yet seen is later, and so covers the new certificate too. The
/// new certificate is never dated before the old one.
pub fn renew_at(peer: &Peer, applied: SystemTime) -> SystemTime {
    peer.issued_at().map_or(applied, |issued| issued.max(applied))
}

/// Completes when `peer` is revoked. Never completes if the sender is dropped first.
pub async fn wait_until_revoked(mut revoked: watch::Receiver<Revoked>, peer: &Peer) {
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

    /// Returns a peer cutoffs certificate was issued at `issued`.
    fn peer(role: Role, name: &str, issued: SystemTime) -> Peer {
        let identity = Some(identity(role, name));
        Peer { identity, not_before: Some(issued - CLOCK_SKEW), ..Peer::default() }
    }

    fn revoked(role: TokenRole) -> Revoked {
        let role = role.into();
        let name = "ada".to_owned();
        Revoked::new(&[Revocation { role, name, revoked_ms: NOW_S * 1000 + 999, admitted_ms: 0 }])
    }

    #[test]
    fn earlier_certificates_are_rejected_and_a_new_one_is_valid_at_once() {
        let revoked = revoked(TokenRole::User);
        for role in [Role::User, Role::Operator] {
            let ada = identity(role, "ada");
            assert!(revoked.refuses(&peer(role, "ada", at(NOW_S - 3600))));
            let late = peer(role, "ada", at(NOW_S + 60));
            assert!(revoked.refuses(&late), "the issuer's clock was fast");
            let issued = revoked.issue_at(&ada, at(NOW_S + 1));
            assert!(!revoked.refuses(&peer(role, "ada", issued)));
            // A certificate stores only whole seconds.
            let whole = issued.duration_since(UNIX_EPOCH).unwrap().as_secs();
            assert!(!revoked.refuses(&peer(role, "ada", at(whole))));
            assert!(issued - CLOCK_SKEW < at(NOW_S - 60), "valid on a slow clock");
        }
        let later = at(NOW_S + 3600);
        assert_eq!(revoked.issue_at(&identity(Role::User, "ada"), later), later);
    }

    #[test]
    fn renewal_preserves_revocation_status_on_any_member() {
        let revoked = revoked(TokenRole::Node);
        let renewed = |issued, applied| {
            let old = peer(Role::Node, "ada", issued);
            peer(Role::Node, "ada", renew_at(&old, applied))
        };
        let stale = renewed(at(NOW_S - 3600), at(NOW_S));
        assert!(revoked.refuses(&stale), "renewed by a member that had not seen the revocation");
        let again = revoked.issue_at(&identity(Role::Node, "ada"), at(NOW_S));
        assert!(!revoked.refuses(&renewed(again, at(NOW_S - 600))), "readmitted");
    }

    #[test]
    fn revocation_applies_only_to_its_role_and_name() {
        let before = at(NOW_S - 3600);
        let users = revoked(TokenRole::User);
        let nodes = revoked(TokenRole::Node);
        assert!(nodes.refuses(&peer(Role::Node, "ada", before)));
        assert!(!users.refuses(&peer(Role::Node, "ada", before)));
        assert!(!nodes.refuses(&peer(Role::User, "ada", before)));
        assert!(!users.refuses(&peer(Role::User, "bob", before)));
        assert!(!users.refuses(&Peer { uid: Some(0), ..Peer::default() }), "the admin socket");
    }
}
