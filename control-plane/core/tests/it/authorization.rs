//! The matrices of requests by role, and by a user's standing in a project.
#![expect(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use towline_control_core::{
    Caller, Refusal, RefusalKind, Request, Role, StorageRequest, SupplyChainRequest,
};
use towline_proto::ids::{SandboxId, TokenId};
use towline_proto::reason::Reason;
use towline_proto::v1::resource_spec::Kind;
use towline_proto::v1::{self, Desired, ResourceKind, TokenRole};

use crate::common::World;
use crate::membership::team::{in_project, spec_with_secret, ticket_for};
use crate::resources::id;

const ALL: &[Role] = &[Role::User, Role::Operator, Role::Node, Role::Member, Role::Stranger];
const PEOPLE: &[Role] = &[Role::User, Role::Operator];
const NODES: &[Role] = &[Role::Node];
const PEOPLE_AND_NODES: &[Role] = &[Role::User, Role::Operator, Role::Node];
const OPERATORS: &[Role] = &[Role::Operator];

/// Builds the rows, and a match that does not compile while a variant of the enum has no row.
macro_rules! matrix {
    ($kind:ident: $($variant:ident $(($($value:expr),*))? $({$($field:ident: $init:expr),*})? => $roles:expr,)*) => {{
        let _has_row = |request: &$kind| match request {
            $($kind::$variant { .. } => (),)*
        };
        vec![$(($kind::$variant $(($($value),*))? $({$($field: $init),*})?, $roles),)*]
    }};
}

fn empty<T: Default>() -> T {
    T::default()
}

fn ada() -> Caller {
    Caller { role: Role::User, name: "ada".into() }
}

fn rows() -> Vec<(Request, &'static [Role])> {
    let token = TokenId::from_parts(1, [1; 10]);
    let mut rows = matrix! {
        Request:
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
        RenameFolder(empty()) => PEOPLE,
        ResizeSandbox(empty()) => PEOPLE,
        PlanSandboxChange(empty()) => PEOPLE,
        ChangeSandbox(empty()) => PEOPLE,
        SleepSandbox(empty()) => PEOPLE,
        WakeSandbox(empty()) => PEOPLE,
        StopForRestart(empty()) => PEOPLE,
        BootSandbox(empty()) => PEOPLE,
        SetIdleTimeout(empty()) => PEOPLE,
        CreateShare { request: empty(), creator: ada(), issued_ms: 0 } => PEOPLE,
        DeleteShare(empty()) => PEOPLE,
        GetShared { sandbox: SandboxId::from_bytes([1; 16]), confirmed: false }
            => [Role::Member].as_slice(),
        GetSandbox(empty()) => PEOPLE,
        ListSandboxes(empty()) => PEOPLE,
        IssueTicket(empty()) => PEOPLE,
        PutImage(empty()) => PEOPLE,
        ListImages => PEOPLE,
        DeleteImage(empty()) => PEOPLE,
        ListAllImages => OPERATORS,
        SupplyChain(SupplyChainRequest::ListKeys(None)) => PEOPLE,
        Storage(StorageRequest::ListDisks) => PEOPLE,
        RecordImageUpload(empty()) => [Role::Node].as_slice(),
        AuthorizeImageRead(empty()) => [Role::Node].as_slice(),
        ReviewImages(empty()) => [Role::Node].as_slice(),
        ListNodes => PEOPLE,
        GetNode(empty()) => PEOPLE,
        ExplainPlacement(empty()) => PEOPLE,
        ListOffers(empty()) => PEOPLE,
        ListProjects => PEOPLE,
        GetOwnProject => PEOPLE,
        SelectProject(empty()) => PEOPLE,
        ListResourcesIn(empty(), empty()) => PEOPLE,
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
        TransferOwnership(empty()) => OPERATORS,
        CreateSession { request: empty(), operator: false, issued_ms: 0 } => PEOPLE,
        DeleteSession(empty()) => PEOPLE,
        GetSession(empty()) => [Role::Member].as_slice(),
        GetStoredSession(empty()) => [Role::Member].as_slice(),
        GetInventory => PEOPLE,
        ListAudit(empty()) => PEOPLE,
        ConfigureAudit(empty()) => OPERATORS,
        RecordAudit(empty()) => [Role::Member].as_slice(),
        SignOn { request: empty(), id: token, secret_sha256: empty() } => [Role::Member].as_slice(),
        AddMember { name: empty(), request: empty() } => [Role::Member].as_slice(),
    };
    let storage = matrix! {
        StorageRequest:
        CreateCheckpoint(empty()) => PEOPLE,
        GetCheckpoint(empty()) => PEOPLE,
        ListCheckpoints(empty()) => PEOPLE,
        DeleteCheckpoint(empty()) => PEOPLE,
        Restore(empty()) => PEOPLE,
        Move(empty()) => PEOPLE,
        SetTransit(empty()) => PEOPLE,
        CreateDisk(empty()) => PEOPLE,
        ListDisks => PEOPLE,
        DeleteDisk(empty()) => PEOPLE,
        Report(empty()) => NODES,
        Open(empty()) => NODES,
        ListBucketRoots(empty()) => NODES,
    };
    rows.extend(storage.into_iter().map(|(request, roles)| (Request::Storage(request), roles)));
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

/// The roles of requests whose answer also depends on the caller's project, so that
/// `supply_chain.rs` tests the rest.
fn supply_chain_rows() -> Vec<(Request, &'static [Role])> {
    let rows = matrix! {
        SupplyChainRequest:
        ListKeys(None) => PEOPLE,
        KeyFor(empty(), empty()) => NODES,
        AddFirstKey(empty()) => PEOPLE_AND_NODES,
        RotateKey(empty(), empty()) => PEOPLE,
        SetAttestations(empty()) => NODES,
        GetImage(empty()) => PEOPLE_AND_NODES,
        ListImages(empty()) => PEOPLE,
        GetDatabase => PEOPLE_AND_NODES,
        SetDatabase(empty()) => OPERATORS,
        ReportScan(empty()) => NODES,
        SetRefresh(empty()) => OPERATORS,
        ReportRefresh(empty()) => NODES,
    };
    rows.into_iter().map(|(request, roles)| (Request::SupplyChain(request), roles)).collect()
}

#[test]
fn no_other_role_may_make_a_request_of_the_supply_chain() {
    let mut world = World::new();
    for (request, permitted) in supply_chain_rows() {
        for role in ALL.iter().filter(|role| !permitted.contains(role)) {
            let refusal = world.ask_as(*role, "ada", request.clone()).unwrap_err();
            assert_eq!(refusal.kind, RefusalKind::Denied, "{role:?}, {request:?}");
        }
    }
}

/// Returns the name of a request's variant, such as `Move` for `Storage(Move(..))`.
fn variant(request: &Request) -> String {
    let text = format!("{request:?}");
    let mut words = text.split(|character: char| !character.is_alphabetic());
    words.find(|word| !["Storage", "SupplyChain"].contains(word)).unwrap().to_owned()
}

/// The calls of the schema that have another name in the core, or that the member authorizes with
/// another request before it answers them itself.
const SERVED_AS: &[(&str, &str)] = &[
    ("CreateSandboxes", "CreateSandbox"),
    ("Enroll", "UseToken"),
    ("GetClusterHealth", "ListMembers"),
    ("GetClusterStatus", "ClusterStatus"),
    ("GetImageTrust", "GetImage"),
    ("GetKeyStatus", "ListTokens"),
    ("GetScanDatabase", "GetDatabase"),
    ("GetUsageHistory", "GetInventory"),
    ("ListImageTrust", "ListImages"),
    ("ListNodeHealth", "GetInventory"),
    ("ListSigningKeys", "ListKeys"),
    ("ListUsage", "ListSandboxes"),
    ("MoveSandbox", "Move"),
    ("OpenCheckpoint", "Open"),
    ("ReportCheckpoint", "Report"),
    ("ReportDatabaseRefresh", "ReportRefresh"),
    ("RestoreSandbox", "Restore"),
    ("RotateKeys", "SetKeyRing"),
    ("RotateSigningKey", "RotateKey"),
    ("SetDatabaseRefresh", "SetRefresh"),
    ("SetScanDatabase", "SetDatabase"),
    ("SignStatement", "KeyFor"),
];

/// The calls that the member authorizes by the caller's certificate alone.
const WITHOUT_REQUEST: &[&str] =
    &["GetHttpUrl", "GetIngress", "GetMemberHealth", "RenewCertificate", "Watch", "WatchSandbox"];

#[test]
fn each_call_of_the_schema_has_a_row() {
    let schema = include_str!("../../../../proto/schema/towline/v1/control.proto");
    let calls =
        schema.lines().filter_map(|line| line.trim().strip_prefix("rpc ")?.split('(').next());
    let all = rows().into_iter().chain(supply_chain_rows());
    let known: Vec<String> = all.map(|(request, _)| variant(&request)).collect();
    let has_row = |call: &&str| {
        let served_as = SERVED_AS.iter().find(|(name, _)| name == call);
        WITHOUT_REQUEST.contains(call)
            || known.iter().any(|row| row == served_as.map_or(*call, |(_, row)| row))
    };
    assert_eq!(calls.filter(|call| !has_row(call)).collect::<Vec<_>>(), [""; 0]);
}

/// A request's debug output shows the fields of the schema, so this finds a new one by itself.
#[test]
fn each_request_that_names_a_sandbox_is_tried_by_a_former_member() {
    const ID_OF_SOMETHING_ELSE: &[&str] = &[
        "UseToken",
        "GetRunSet",
        "CancelRunSet",
        "DeleteRunSet",
        "DeleteCheckpoint",
        "DeleteDisk",
        // Its id only narrows a listing.
        "ListCheckpoints",
        // `previews.rs` tests it, because it needs a share.
        "DeleteShare",
    ];
    let (mut world, sandbox) = Standing::Member.world();
    let tried = requests_about(&mut world, &sandbox);
    let tried: Vec<String> = tried.iter().map(|(request, _)| variant(request)).collect();
    let has_id = |request: &Request| {
        let text = format!("{request:?}");
        [" id: []", " sandbox_id: []"].iter().any(|field| text.contains(field))
    };
    let by_users = rows().into_iter().filter(|(_, roles)| roles.contains(&Role::User));
    let names =
        by_users.filter(|(request, _)| has_id(request)).map(|(request, _)| variant(&request));
    let missing =
        names.filter(|name| !tried.contains(name) && !ID_OF_SOMETHING_ELSE.contains(&&**name));
    assert_eq!(missing.collect::<Vec<_>>(), [""; 0]);
}

/// The change to the user `ada` since she created a sandbox in project `web`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Standing {
    Member,
    Moved,
    Revoked,
    /// Revoked, and let back in.
    Readmitted,
    /// Removed, after her sandbox went to `bob`.
    Removed,
    /// Removed likewise. Another person has the name now, in another project.
    Recreated,
}

impl Standing {
    const ALL: [Self; 6] = [
        Self::Member,
        Self::Moved,
        Self::Revoked,
        Self::Readmitted,
        Self::Removed,
        Self::Recreated,
    ];

    fn world(self) -> (World, v1::Sandbox) {
        let mut world = World::with_team();
        let sandbox = world.start_with_secret("ada").unwrap();
        match self {
            Self::Member => {}
            Self::Moved => world.add_user("ml", "ada").unwrap(),
            Self::Revoked | Self::Readmitted => {
                world.revoke(TokenRole::User, "ada", false).unwrap();
            }
            Self::Removed | Self::Recreated => {
                let object = v1::transfer::Object::SandboxId(sandbox.id.clone());
                world.transfer(object, "ada", "bob").unwrap();
                world.remove_user("ada").unwrap();
            }
        }
        match self {
            Self::Readmitted => world.log_in("ada", "web").unwrap(),
            Self::Recreated => world.log_in("ada", "ml").unwrap(),
            _ => {}
        }
        (world, sandbox)
    }

    fn is_logged_out(self) -> bool {
        matches!(self, Self::Revoked | Self::Removed)
    }
}

#[test]
fn each_standing_may_make_a_users_requests_or_none() {
    for standing in Standing::ALL {
        let (mut world, _) = standing.world();
        for (request, permitted) in rows() {
            let refusal = world.ask("ada", request.clone()).err();
            let denied =
                refusal.as_ref().is_some_and(|refusal| refusal.kind == RefusalKind::Denied);
            let is_permitted = permitted.contains(&Role::User) && !standing.is_logged_out();
            assert_eq!(denied, !is_permitted, "{standing:?}, {request:?}: {refusal:?}");
        }
    }
}

/// Returns requests about a sandbox and its project, each with the reason for which a user who has
/// moved away is refused.
fn requests_about(world: &mut World, sandbox: &v1::Sandbox) -> Vec<(Request, Option<Reason>)> {
    const FORBIDDEN: Option<Reason> = Some(Reason::Forbidden);
    let key = world.key();
    let set = |desired: Desired| {
        let id = sandbox.id.clone();
        Request::SetDesired(v1::SetDesiredRequest {
            idempotency_key: key.clone(),
            id,
            desired: desired.into(),
            ..empty()
        })
    };
    let fork = v1::ForkSandboxRequest {
        idempotency_key: key.clone(),
        id: sandbox.id.clone(),
        count: 1,
        ..empty()
    };
    let resize = v1::ResizeSandboxRequest {
        idempotency_key: key.clone(),
        id: sandbox.id.clone(),
        cpus: 2,
        ..empty()
    };
    let allow = v1::SetAllowanceRequest {
        idempotency_key: key.clone(),
        id: sandbox.id.clone(),
        pattern: "a.example".into(),
        ..empty()
    };
    let wake = v1::WakeSandboxRequest { idempotency_key: key.clone(), id: sandbox.id.clone() };
    let request = v1::CreateShareRequest {
        idempotency_key: key.clone(),
        sandbox_id: sandbox.id.clone(),
        ..empty()
    };
    let share = Request::CreateShare { request, creator: ada(), issued_ms: 0 };
    let service = v1::ServiceSpec {
        owner_id: sandbox.id.clone(),
        name: "db".into(),
        ports: vec![1],
        ..empty()
    };
    let service = v1::SandboxSpec { service: Some(service), ..spec_with_secret() };
    let create = v1::CreateSandboxRequest { idempotency_key: key.clone(), spec: Some(service) };
    let items = vec![v1::RunSetItem { argv: vec![b"work".to_vec()], ..empty() }];
    let fan = Some(v1::RunSetSpec {
        name: "fan".into(),
        source_id: sandbox.id.clone(),
        items,
        ..empty()
    });
    let fan = v1::CreateRunSetRequest { idempotency_key: key.clone(), spec: fan };
    let scope = Some(v1::TokenScope { sandbox_ids: vec![sandbox.id.clone()], ..empty() });
    let request = v1::CreateScopedTokenRequest { idempotency_key: key.clone(), scope, ..empty() };
    let token = Request::CreateScopedToken {
        request,
        id: TokenId::from_parts(1, [1; 10]),
        secret_sha256: empty(),
    };
    let path = format!("web/{}", sandbox.spec.as_ref().unwrap().name);
    let resource = id(ResourceKind::Sandbox, &path);
    let mut put = |desired: Desired| {
        let settings =
            v1::SandboxSettings { desired: desired.into(), cpus: 1, memory_mib: 128, timeout_s: 0 };
        world.put_request(&resource, Kind::Sandbox(settings), None)
    };
    let secret = in_project(ResourceKind::Secret, "web", "KEY");
    let mut rows = vec![
        (Request::GetResource(resource.clone()), None),
        (set(Desired::Stopped), None),
        (set(Desired::Deleted), None),
        (put(Desired::Stopped), None),
        (set(Desired::Running), FORBIDDEN),
        (set(Desired::Paused), FORBIDDEN),
        (put(Desired::Running), FORBIDDEN),
        (Request::ForkSandbox(fork), FORBIDDEN),
        (Request::ResizeSandbox(resize), FORBIDDEN),
        (Request::SetAllowance(allow), FORBIDDEN),
        (Request::CreateSandbox(create), FORBIDDEN),
        (Request::CreateRunSet(fan), FORBIDDEN),
        (token, FORBIDDEN),
        (Request::WakeSandbox(wake), FORBIDDEN),
        (share, FORBIDDEN),
        (Request::GetResource(secret), Some(Reason::NotFound)),
    ];
    macro_rules! about {
        ($message:ident { $id:ident $(, $field:ident: $value:expr)* }) => {{
            let mut message = v1::$message { idempotency_key: key.clone(), ..empty() };
            message.$id = sandbox.id.clone();
            $(message.$field = $value;)*
            message
        }};
    }
    let leave = v1::TransitAction::Leave.into();
    let longer = v1::SandboxSettings {
        desired: Desired::Stopped.into(),
        cpus: 1,
        memory_mib: 128,
        timeout_s: 60,
    };
    rows.extend([
        (world.put_request(&resource, Kind::Sandbox(longer), None), FORBIDDEN),
        (Request::SetExpiry(about!(SetExpiryRequest { id })), FORBIDDEN),
        (Request::SetIdleTimeout(about!(SetIdleTimeoutRequest { id })), FORBIDDEN),
        (Request::PlanSandboxChange(about!(ChangeSandboxRequest { id })), FORBIDDEN),
        (Request::ChangeSandbox(about!(ChangeSandboxRequest { id })), FORBIDDEN),
        (Request::StopForRestart(about!(RestartStepRequest { id })), FORBIDDEN),
        (Request::BootSandbox(about!(RestartStepRequest { id })), FORBIDDEN),
        (Request::SleepSandbox(about!(SleepSandboxRequest { id })), None),
    ]);
    let storage = [
        (
            StorageRequest::CreateCheckpoint(about!(CreateCheckpointRequest { sandbox_id })),
            FORBIDDEN,
        ),
        (StorageRequest::Restore(about!(RestoreSandboxRequest { id })), FORBIDDEN),
        (StorageRequest::Move(about!(MoveSandboxRequest { id })), FORBIDDEN),
        (StorageRequest::Move(about!(MoveSandboxRequest { id, cancel: true })), None),
        (StorageRequest::SetTransit(about!(SetTransitRequest { id, action: leave })), FORBIDDEN),
    ];
    rows.extend(storage.map(|(request, reason)| (Request::Storage(request), reason)));
    let open = ["sync", "cp", "diff", "inspect", "logs", "events"];
    let closed = ["", "exec", "attach", "port", "mcp", "save", "kill", "other"];
    rows.extend(open.map(|purpose| (ticket_for(sandbox, purpose), None)));
    rows.extend(closed.map(|purpose| (ticket_for(sandbox, purpose), FORBIDDEN)));
    rows
}

#[test]
fn each_standing_has_exactly_its_access_to_a_sandbox() {
    let (mut world, sandbox) = Standing::Member.world();
    let count = requests_about(&mut world, &sandbox).len();
    for (standing, row) in
        Standing::ALL.into_iter().flat_map(|standing| (0..count).map(move |row| (standing, row)))
    {
        let (mut world, sandbox) = standing.world();
        let (request, after_a_move) = requests_about(&mut world, &sandbox).swap_remove(row);
        let refusal = world.ask("ada", request.clone()).err();
        let reason = refusal.as_ref().map(|refusal| refusal.reason);
        let is_expected = match standing {
            // This node runs no jobs, and a running sandbox cannot be resized.
            Standing::Member | Standing::Readmitted => {
                !matches!(reason, Some(Reason::Forbidden | Reason::NotFound | Reason::NotLoggedIn))
            }
            Standing::Moved => reason == after_a_move,
            Standing::Revoked | Standing::Removed => reason == Some(Reason::NotLoggedIn),
            Standing::Recreated => reason == Some(Reason::NotFound),
        };
        assert!(is_expected, "{standing:?}, {request:?}: {refusal:?}");
    }
}
