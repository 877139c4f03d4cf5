//! Shares: what their tokens open, and everything that ends them.
#![expect(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use towline_control_core::{Answer, Caller, Refusal, Request, Role, ShareKey};
use towline_proto::ids::{SandboxId, TokenId};
use towline_proto::limits::{SHARE_LIFE_DEFAULT, SHARE_LIFE_MAX, SHARES_MAX};
use towline_proto::reason::Reason;
use towline_proto::remedy::Remedy;
use towline_proto::v1::resource_spec::Kind;
use towline_proto::v1::{self, Desired, ResourceKind, TokenRole, Verb};

use crate::common::{World, assert_remedy, sandbox};
use crate::resources::{id, reason};
use crate::scoped_tokens::{issue, scope};

fn id_of(sandbox: &v1::Sandbox) -> SandboxId {
    sandbox.id.as_slice().try_into().unwrap()
}

fn creation(world: &mut World, by: &str, of: &v1::Sandbox, port: u32, ttl_s: u64) -> Request {
    let idempotency_key = world.key();
    let sandbox_id = of.id.clone();
    let request = v1::CreateShareRequest {
        idempotency_key,
        sandbox_id,
        port,
        public: false,
        ttl_s,
        keep_host: false,
    };
    let role = if by == "root" { Role::Operator } else { Role::User };
    Request::CreateShare { request, creator: Caller { role, name: by.into() }, issued_ms: 1000 }
}

impl World {
    pub(crate) fn share(
        &mut self,
        by: &str,
        of: &v1::Sandbox,
        port: u32,
        ttl_s: u64,
    ) -> Result<v1::Share, Refusal> {
        let request = creation(self, by, of, port, ttl_s);
        self.ask(by, request).map(|answer| match answer {
            Answer::Share(share) => share,
            other => panic!("not a share: {other:?}"),
        })
    }

    fn unshare(&mut self, by: &str, of: &v1::Sandbox, share: &v1::Share) -> Result<(), Refusal> {
        let request = v1::DeleteShareRequest {
            idempotency_key: self.key(),
            sandbox_id: of.id.clone(),
            id: share.id.clone(),
        };
        self.ask(by, Request::DeleteShare(request)).map(drop)
    }

    /// Returns the creators of the shares that the ingress honours.
    fn honoured(&mut self, of: &v1::Sandbox) -> Result<Vec<String>, Refusal> {
        let [quick, confirmed] = [false, true].map(|confirmed| {
            let read = Request::GetShared { sandbox: id_of(of), confirmed };
            self.ask_as(Role::Member, "", read).map(sandbox)
        });
        assert_eq!(quick, confirmed);
        Ok(quick?.shares.into_iter().map(|share| share.creator).collect())
    }
}

fn team() -> (World, v1::Sandbox) {
    let mut world = World::with_team();
    let sandbox = world.start_with_secret("ada").unwrap();
    (world, sandbox)
}

fn holder(world: &mut World, of: &v1::Sandbox, verb: Verb, ttl_s: u64) -> String {
    let scope = v1::TokenScope { sandbox_ids: vec![of.id.clone()], ..scope(&[verb], 0) };
    issue(world, "ada", scope, ttl_s).unwrap()
}

#[test]
fn a_token_opens_exactly_what_its_share_covers() {
    let key = ShareKey::new(b"secret");
    let shares = [(1, 80), (2, 81), (3, 0)].map(|(id, port)| v1::Share {
        id: vec![id; 16],
        port,
        ..Default::default()
    });
    let [own, other] = [1, 2].map(|id| v1::Sandbox {
        id: vec![id; 16],
        shares: shares.to_vec(),
        ..Default::default()
    });
    for share in &shares {
        let token = key.port_token(id_of(&own), share);
        let access = key.access_token(id_of(&own), share);
        for port in [80, 81, 82] {
            let expected = Some(share).filter(|share| [0, u32::from(port)].contains(&share.port));
            assert_eq!(key.share_for_port(&own, port, Some(&token), true), expected);
            assert_eq!(key.share_for_port(&other, port, Some(&token), true), None);
            assert_eq!(
                ShareKey::new(b"other").share_for_port(&own, port, Some(&token), true),
                None
            );
            for wrong in [None, Some(""), Some(&token[1..]), Some(&access)] {
                assert_eq!(key.share_for_port(&own, port, wrong, true), None);
            }
        }
        assert_eq!(
            key.share_for_access(&own, &access),
            Some(share).filter(|share| share.port == 0)
        );
        assert_eq!(
            (key.share_for_access(&own, &token), key.share_for_access(&other, &access)),
            (None, None)
        );
    }
}

#[test]
fn a_public_share_needs_the_ingress_to_allow_it_and_opens_no_commands() {
    let key = ShareKey::new(b"secret");
    let share = v1::Share { id: vec![1; 16], public: true, ..Default::default() };
    let sandbox =
        v1::Sandbox { id: vec![1; 16], shares: vec![share.clone()], ..Default::default() };
    assert_eq!(key.share_for_port(&sandbox, 80, None, true), Some(&share));
    assert_eq!(key.share_for_port(&sandbox, 80, None, false), None);
    assert_eq!(key.share_for_access(&sandbox, ""), None);
}

#[test]
fn a_retry_and_a_second_connection_get_the_same_share() {
    let (mut world, sandbox) = team();
    let request = creation(&mut world, "ada", &sandbox, 80, 0);
    let first = world.ask("ada", request.clone()).unwrap();
    assert_eq!(world.ask("ada", request).unwrap(), first);
    let preview = world.share("ada", &sandbox, 80, 0).unwrap();
    assert_eq!(preview.expires_ms - preview.created_ms, SHARE_LIFE_DEFAULT.as_secs() * 1000);
    let access = world.share("ada", &sandbox, 0, 0).unwrap();
    assert_eq!((world.share("ada", &sandbox, 0, 0).unwrap(), access.expires_ms), (access, 0));
    assert!(world.share("root", &sandbox, 0, 0).unwrap().operator);
    assert_eq!(world.honoured(&sandbox).unwrap(), ["ada", "ada", "ada", "root"]);
    let events = world.audit_of("ada").into_iter().filter_map(|entry| entry.event);
    let by_operator =
        events.into_iter().find(|event| event.action == "sandbox.share" && event.actor == "root");
    assert!(by_operator.unwrap().detail.ends_with(" port=all public=false"));
}

#[test]
fn shares_are_bounded_and_expired_ones_leave_by_themselves() {
    let (mut world, sandbox) = team();
    for (port, ttl_s) in [(65_536, 0), (80, SHARE_LIFE_MAX.as_secs() + 1)] {
        assert_eq!(reason(world.share("ada", &sandbox, port, ttl_s)), Reason::InvalidArgument);
    }
    let lasting = world.share("ada", &sandbox, 0, 0).unwrap();
    for _ in 1..SHARES_MAX {
        world.share("ada", &sandbox, 80, 2).unwrap();
    }
    let remedy = Remedy::ListShares { sandbox: sandbox.spec.clone().unwrap().name };
    assert_remedy(&world.share("ada", &sandbox, 80, 2).unwrap_err(), &remedy);
    // The ingress does not wait for the log.
    world.now += 2000;
    assert_eq!(world.honoured(&sandbox).unwrap().len(), 1);
    world.pass(100);
    assert_eq!(world.current(&sandbox).shares, std::slice::from_ref(&lasting));
    assert_eq!(reason(world.unshare("bob", &sandbox, &lasting)), Reason::NotFound);
    world.unshare("ada", &sandbox, &lasting).unwrap();
    assert_remedy(&world.unshare("ada", &sandbox, &lasting).unwrap_err(), &remedy);
    world.set(&sandbox.id, Desired::Deleted).unwrap();
    assert_eq!(reason(world.honoured(&sandbox)), Reason::NotFound);
}

#[test]
fn a_holders_share_needs_the_verb_exec_and_ends_with_the_token() {
    let (mut world, sandbox) = team();
    let other = world.start_with_secret("ada").unwrap();
    let stopper = holder(&mut world, &sandbox, Verb::Stop, 0);
    let [brief, revoked] = [2, 0].map(|ttl_s| holder(&mut world, &sandbox, Verb::Exec, ttl_s));
    assert_eq!(reason(world.share(&stopper, &sandbox, 80, 0)), Reason::Forbidden);
    for stranger in [&brief, "bob"] {
        assert_eq!(reason(world.share(stranger, &other, 80, 0)), Reason::NotFound);
    }
    let shares = [&brief, &revoked].map(|holder| world.share(holder, &sandbox, 0, 0).unwrap());
    assert_eq!(reason(world.unshare(&stopper, &sandbox, &shares[0])), Reason::Forbidden);
    world.now += 2000;
    assert_eq!(world.honoured(&sandbox).unwrap(), [revoked.as_str()]);
    let token_id = revoked.parse::<TokenId>().unwrap().to_vec();
    let revoke = v1::RevokeTokenRequest { idempotency_key: world.key(), token_id };
    world.ask("ada", Request::RevokeScopedToken(revoke)).unwrap();
    assert_eq!(world.current(&sandbox).shares, []);
}

#[test]
fn a_revocation_or_a_transfer_ends_shares_for_good() {
    let (mut world, sandbox) = team();
    let holder = holder(&mut world, &sandbox, Verb::Exec, 0);
    for creator in ["ada", &holder, "root"] {
        world.share(creator, &sandbox, 80, 0).unwrap();
    }
    world.revoke(TokenRole::User, "ada", false).unwrap();
    world.log_in("ada", "web").unwrap();
    assert_eq!(world.honoured(&sandbox).unwrap(), ["root"]);
    world.transfer(v1::transfer::Object::SandboxId(sandbox.id.clone()), "ada", "bob").unwrap();
    assert_eq!(world.current(&sandbox).shares, []);
}

#[test]
fn a_share_has_only_the_rights_that_its_creator_has_now() {
    let (mut world, sandbox) = team();
    let assign = |world: &mut World, role: TokenRole| {
        let spec = Kind::User(v1::UserSpec { project: "web".into(), role: role.into() });
        world.write("root", &id(ResourceKind::User, "bob"), spec, None).unwrap();
    };
    assign(&mut world, TokenRole::Operator);
    for creator in ["ada", "bob"] {
        world.share(creator, &sandbox, 80, 0).unwrap();
    }
    world.add_user("ml", "ada").unwrap();
    assert_eq!(world.honoured(&sandbox).unwrap(), ["bob"]);
    assign(&mut world, TokenRole::User);
    world.add_user("web", "ada").unwrap();
    assert_eq!(world.honoured(&sandbox).unwrap(), ["ada"]);
}
