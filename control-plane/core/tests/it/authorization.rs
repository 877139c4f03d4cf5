//! The role-by-request matrix.

use towline_control_core::{Refusal, RefusalKind, Request, Role, SupplyChainRequest};
use towline_proto::ids::TokenId;
use towline_proto::reason::Reason;
use towline_proto::v1;

use crate::common::World;

const ALL: &[Role] = &[Role::User, Role::Operator, Role::Node, Role::Member, Role::Stranger];
const PEOPLE: &[Role] = &[Role::User, Role::Operator];
const OPERATORS: &[Role] = &[Role::Operator];

/// Builds the rows, and a match that does not compile while a variant of `Request` has no row.
macro_rules! matrix {
    ($($variant:ident $(($($value:expr),*))? $({$($field:ident: $init:expr),*})? => $roles:expr,)*) => {{
        let _has_row = |request: &Request| match request {
            $(Request::$variant { .. } => (),)*
        };
        vec![$((Request::$variant $(($($value),*))? $({$($field: $init),*})?, $roles),)*]
    }};
}

fn empty<T: Default>() -> T {
    T::default()
}

fn rows() -> Vec<(Request, &'static [Role])> {
    let token = TokenId::from_parts(1, [1; 10]);
    let mut rows = matrix! {
        UseToken { used: empty(), key_sha256: empty(), is_back: false } => ALL,
        CreateSandbox(empty()) => PEOPLE,
        CreateGang(empty()) => PEOPLE,
        CreateRunSet(empty()) => PEOPLE,
        GetRunSet(empty()) => PEOPLE,
        ListRunSets(empty()) => PEOPLE,
        CancelRunSet(empty()) => PEOPLE,
        DeleteRunSet(empty()) => PEOPLE,
        SetDesired(empty()) => PEOPLE,
        ForkSandbox(empty()) => PEOPLE,
        SetExpiry(empty()) => PEOPLE,
        ResizeSandbox(empty()) => PEOPLE,
        GetSandbox(empty()) => PEOPLE,
        ListSandboxes(empty()) => PEOPLE,
        IssueTicket(empty()) => PEOPLE,
        PutImage(empty()) => PEOPLE,
        ListImages => PEOPLE,
        DeleteImage(empty()) => PEOPLE,
        ListAllImages => OPERATORS,
        SupplyChain(SupplyChainRequest::ListKeys(None)) => PEOPLE,
        RecordImageUpload(empty()) => [Role::Node].as_slice(),
        AuthorizeImageRead(empty()) => [Role::Node].as_slice(),
        ListNodes => PEOPLE,
        GetNode(empty()) => PEOPLE,
        ExplainPlacement(empty()) => PEOPLE,
        ListOffers(empty()) => PEOPLE,
        ListProjects => PEOPLE,
        GetOwnProject => PEOPLE,
        SetAllowance(empty()) => PEOPLE,
        ClusterStatus => PEOPLE,
        ListMembers => PEOPLE,
        GetResource(empty()) => PEOPLE,
        ListResources(empty()) => PEOPLE,
        PutResource(empty()) => OPERATORS,
        DeleteResource(empty()) => OPERATORS,
        CordonNode(empty()) => OPERATORS,
        LabelNode(empty()) => OPERATORS,
        DeclareNodeLost(empty()) => OPERATORS,
        RemoveNode(empty()) => OPERATORS,
        DrainNodes(empty()) => OPERATORS,
        DrainSelf(empty()) => [Role::Node].as_slice(),
        SetKeyRing(empty()) => OPERATORS,
        SetQuota(empty()) => OPERATORS,
        ChangeMember(empty()) => OPERATORS,
        CreateToken { request: empty(), id: token, secret_sha256: empty() } => OPERATORS,
        RevokeToken(empty()) => OPERATORS,
        ListTokens => OPERATORS,
        CreateScopedToken { request: empty(), id: token, secret_sha256: empty() } => PEOPLE,
        RevokeScopedToken(empty()) => PEOPLE,
        ListScopedTokens => PEOPLE,
        ListAccess => OPERATORS,
        RevokeAccess(empty()) => OPERATORS,
        CreateSession { request: empty(), operator: false, issued_ms: 0 } => PEOPLE,
        DeleteSession(empty()) => PEOPLE,
        GetSession(empty()) => [Role::Member].as_slice(),
        GetInventory => PEOPLE,
        ListAudit(empty()) => PEOPLE,
        ConfigureAudit(empty()) => OPERATORS,
        RecordAudit(empty()) => [Role::Member].as_slice(),
        SignOn { request: empty(), id: token, secret_sha256: empty() } => [Role::Member].as_slice(),
        AddMember { name: empty(), request: empty() } => [Role::Member].as_slice(),
    };
    let fetch = v1::IssueTicketRequest { image_digest: "sha256:0".into(), ..empty() };
    rows.push((Request::IssueTicket(fetch), &[Role::Node]));
    rows.push((
        Request::ListAudit(v1::ListAuditRequest { checkpoint: true, ..empty() }),
        OPERATORS,
    ));
    let id = |kind: v1::ResourceKind| v1::ResourceId { kind: kind.into(), ..empty() };
    rows.push((Request::GetResource(id(v1::ResourceKind::Token)), OPERATORS));
    for kind in (1..).map_while(|number| v1::ResourceKind::try_from(number).ok()) {
        use v1::ResourceKind::{Image, Policy, Sandbox, Secret};
        let is_tenants = matches!(kind, Image | Sandbox | Policy | Secret);
        let roles = if is_tenants { PEOPLE } else { OPERATORS };
        let put = v1::PutResourceRequest { id: Some(id(kind)), ..empty() };
        let delete = v1::DeleteResourceRequest { id: Some(id(kind)), ..empty() };
        rows.extend([(Request::PutResource(put), roles), (Request::DeleteResource(delete), roles)]);
    }
    rows
}

#[test]
fn each_role_may_make_exactly_its_requests() {
    let mut world = World::new();
    for (request, permitted) in rows() {
        for role in ALL {
            let refusal = world.ask_as(*role, "ada", request.clone()).err();
            // A permitted lookup of an unknown session is denied too, for another reason.
            let is_for_role =
                |it: &Refusal| it.reason == Reason::Forbidden || *role == Role::Stranger;
            let denied = refusal
                .as_ref()
                .is_some_and(|it| it.kind == RefusalKind::Denied && is_for_role(it));
            assert_eq!(denied, !permitted.contains(role), "{role:?}, {request:?}: {refusal:?}");
            let misrouted = refusal.is_some_and(|it| it.message.contains("routed as a read"));
            assert!(!misrouted, "{request:?}");
        }
    }
}
