//! The nodes that keep an image, those that may delete it, and those that a fetch tries.

use std::collections::BTreeSet;

use towline_control_core::{Answer, Effect, Input, RefusalKind, Request, Role, SessionId};
use towline_proto::v1::{self, Desired, Phase, node_directive::Directive};

use super::{MIB, Tenants, digest, kind};

/// The sessions of the nodes that only store images. Each is named after its session.
const STORES: std::ops::Range<u64> = 10..50;

impl Tenants {
    fn with_stores() -> Self {
        let mut tenants = Self::new();
        for session in STORES {
            let node = v1::RegisterNode { name: session.to_string(), ..Default::default() };
            tenants.0.input(Input::OpenSession(SessionId(session), node));
        }
        tenants
    }

    /// Waits for a sweep, and returns the sessions whose latest list has the image.
    fn holders(&mut self, number: u32) -> Vec<u64> {
        self.0.pass(1000);
        let mut holders = BTreeSet::new();
        for effect in &self.0.seen {
            if let Effect::Directives(session, directives) = effect
                && let Some(Directive::HeldImages(held)) = &directives[0].directive
            {
                holders.remove(&session.0);
                holders.extend(held.digests.contains(&digest(number)).then_some(session.0));
            }
        }
        holders.into_iter().collect()
    }

    fn node_id(&self, session: u64) -> Vec<u8> {
        self.0.core.state().nodes.id_of(&session.to_string()).unwrap().to_vec()
    }
}

#[test]
fn an_image_keeps_its_holders_until_its_last_sandbox_is_gone() {
    let mut tenants = Tenants::with_stores();
    tenants.import("ada", "a:1", 1).unwrap();
    let holders = tenants.holders(1);
    assert_eq!(holders.len(), 2);
    tenants.create("ada", "a:1").unwrap();
    tenants.import("ada", "a:1", 2).unwrap();
    assert_eq!(tenants.holders(1), holders);
    assert_eq!(tenants.review("n", 1), v1::ReviewImagesResponse::default());

    let (id, _) = tenants.0.core.state().sandboxes.after(None).next().unwrap();
    let deleted = tenants.0.set(id.as_bytes(), Desired::Deleted).unwrap();
    tenants.0.report(&deleted, Phase::Gone);
    assert!(tenants.holders(1).is_empty() && tenants.is_unused(1));
}

#[test]
fn a_full_holder_gets_a_substitute_and_only_other_copies_are_spare() {
    let mut tenants = Tenants::with_stores();
    tenants.import("ada", "a:1", 1).unwrap();
    let full = tenants.holders(1)[0];
    let beat = v1::Heartbeat { disk_pressure: true, ..Default::default() };
    tenants.0.input(Input::Heartbeat(SessionId(full), beat));
    let holders = tenants.holders(1);
    assert!(holders.len() == 3 && holders.contains(&full), "{holders:?}");
    let with_space = holders.iter().filter(|session| **session != full);
    let mut ids: Vec<_> = with_space.map(|session| tenants.node_id(*session)).collect();
    ids.sort();
    let spare = v1::SpareImage { digest: digest(1), holders: ids };
    for session in STORES {
        let review = tenants.review(&session.to_string(), 1);
        assert_eq!(review.spare.first(), (!holders.contains(&session)).then_some(&spare));
        assert!(review.unused.is_empty());
    }
}

#[test]
fn an_operators_upload_is_protected_until_it_is_named_and_grants_nothing() {
    let mut tenants = Tenants::new();
    assert!(tenants.upload("root", 1, MIB).is_err(), "it would rule out the first release");
    tenants.import("ada", "a:1", 9).unwrap();
    for shared in [true, false] {
        tenants.upload("root", 1, MIB).unwrap();
        assert_eq!(kind(tenants.put("in-default", "b:1", 1, false)), RefusalKind::NotFound);
        assert!(!tenants.is_unused(1));
        tenants.put("root", "b:1", 1, shared).unwrap();
        tenants.delete("root", "b:1", None).unwrap();
        assert!(tenants.is_unused(1));
    }
    assert_eq!(tenants.versions(), (13, 12));
}

#[test]
fn a_fetch_starts_at_the_node_that_received_the_upload() {
    let mut tenants = Tenants::with_stores();
    for (number, session) in (0..).zip(STORES) {
        let upload = v1::RecordImageUploadRequest {
            user: "ada".into(),
            digest: digest(number),
            ..Default::default()
        };
        tenants
            .0
            .ask_as(Role::Node, &session.to_string(), Request::RecordImageUpload(upload))
            .unwrap();
        for (node_id, expected) in [(Vec::new(), session), (tenants.node_id(11), 11)] {
            let request = v1::IssueTicketRequest {
                image_digest: digest(number),
                node_id,
                ..Default::default()
            };
            let answer = tenants.0.ask_as(Role::Node, "n", Request::IssueTicket(request));
            let Ok(Answer::Ticket { node, .. }) = answer else { panic!("{answer:?}") };
            assert_eq!(node.name, expected.to_string());
        }
    }
}
