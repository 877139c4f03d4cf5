//! The real binary, tested through its sockets: sandboxes, identity, tickets, refusals and
//! restarts.
#![allow(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use std::time::{Duration, SystemTime};

use tonic::Code;
use towline_proto::ids::NodeId;
use towline_proto::reason::Reason;
use towline_proto::remedy::Remedy;
use towline_proto::v1::{self, Desired, Phase, TokenRole};
use towline_rpc::authority::CertificateAuthority;
use towline_rpc::enroll::{self, JoinToken};
use towline_rpc::grpc;
use towline_rpc::identity::{CertificateInfo, Identity, LeafKey, Role};
use towline_rpc::ticket::{TicketContext, TicketVerifier};
use towline_rpc::tls::{ALPN_H2, Trust, client_config};

use crate::common::{FakeNode, Server, TEST_TIMEOUT, by_id, key, list, set, spec, until};
use crate::errors::{reason_of, remedy_of};

const GIB: u64 = 1024;

fn create(name: &str) -> v1::CreateSandboxRequest {
    v1::CreateSandboxRequest { idempotency_key: key(), spec: Some(spec(name)) }
}

/// Waits until the node has registered.
pub(crate) async fn wait_for_node(
    client: &mut grpc::ControlPlaneClient<tonic::transport::Channel>,
) {
    let wait = async {
        while client
            .list_nodes(v1::ListNodesRequest {})
            .await
            .unwrap()
            .into_inner()
            .nodes
            .is_empty()
        {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, wait).await.expect("the node registers");
}

#[tokio::test]
async fn sandbox_lifecycle() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let refused = client.create_sandbox(create("a")).await.unwrap_err();
    assert!(refused.message().contains("no node yet"), "{refused}");
    let node = FakeNode::start(server.socket(), 64 * GIB);
    wait_for_node(&mut client).await;

    let request = create("");
    let created = client.create_sandbox(request.clone()).await.unwrap().into_inner();
    let again = client.create_sandbox(request.clone()).await.unwrap().into_inner();
    assert_eq!(created.id, again.id, "the same key is the same sandbox");
    let other = v1::CreateSandboxRequest { spec: Some(spec("b")), ..request };
    let refused = client.create_sandbox(other).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    let shape = created.spec.as_ref().unwrap().shape.unwrap();
    assert_eq!((shape.cpus, shape.processes_max), (4, 4096), "the shape is complete");
    assert!(created.spec.as_ref().unwrap().name.contains('-'), "a name was generated");

    let phase = |wanted: Phase| {
        move |s: &v1::Sandbox| {
            s.observed.as_ref().is_some_and(|o| o.phase() == wanted && o.generation == s.generation)
        }
    };
    until(&mut client, &created.id, phase(Phase::Running)).await;
    client.set_desired(set(&created.id, Desired::Stopped)).await.unwrap();
    until(&mut client, &created.id, phase(Phase::Stopped)).await;
    client.set_desired(set(&created.id, Desired::Running)).await.unwrap();
    let running = until(&mut client, &created.id, phase(Phase::Running)).await;
    assert_eq!(running.generation, 3);
    client.set_desired(set(&created.id, Desired::Deleted)).await.unwrap();
    // A watch that starts too late gets `NotFound`. An earlier one sees the removal.
    let gone = async {
        while client.get_sandbox(by_id(&created.id)).await.is_ok() {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, gone).await.expect("the record is removed");
    assert!(node.has.lock().unwrap().is_empty());
    let nodes = client.list_nodes(v1::ListNodesRequest {}).await.unwrap().into_inner().nodes;
    assert_eq!(nodes[0].reserved, Some(v1::Capacity::default()), "nothing stays reserved");
}

#[tokio::test]
async fn batch_creation_has_independent_outcomes() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let _node = FakeNode::start(server.socket(), 64 * GIB);
    wait_for_node(&mut client).await;
    let twice = create("a");
    let mut large = create("large");
    let shape = v1::Shape { memory_mib: 65 * GIB, ..Default::default() };
    large.spec.as_mut().unwrap().shape = Some(shape);
    let requests = vec![twice.clone(), create("b"), create("b"), large, twice];
    let many = v1::CreateSandboxesRequest { requests };
    let outcomes = client.create_sandboxes(many).await.unwrap().into_inner().outcomes;
    let text = |at: usize| match outcomes[at].outcome.clone().unwrap() {
        v1::create_outcome::Outcome::Sandbox(created) => format!("{:02x?}", created.id),
        v1::create_outcome::Outcome::Refusal(why) => why,
    };
    assert_eq!(outcomes.len(), 5);
    assert!(text(0) == text(4) && text(0) != text(1), "the same key is the same sandbox");
    assert!(text(2).contains("is taken by"), "{}", text(2));
    assert!(text(3).contains("no node has 65 GiB of memory"), "{}", text(3));
    assert_eq!(list(&mut client).await.len(), 2);
    let many = v1::CreateSandboxesRequest { requests: vec![create(""); 1001] };
    let refused = client.create_sandboxes(many).await.unwrap_err();
    assert!(refused.message().contains("at most 1000"), "{refused}");
}

#[tokio::test]
async fn gangs_quotas_and_offers() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let _node = FakeNode::start(server.socket(), 8 * GIB);
    wait_for_node(&mut client).await;
    let of = |count: usize| v1::CreateGangRequest {
        idempotency_key: create("").idempotency_key,
        specs: vec![create("").spec.unwrap(); count],
    };
    let created = client.create_gang(of(2)).await.unwrap().into_inner().sandboxes;
    assert_eq!(created.len(), 2);
    let refused = client.create_gang(of(200)).await.unwrap_err();
    assert!(refused.message().contains("of 200 fit together"), "{refused}");
    assert_eq!(list(&mut client).await.len(), 2);

    let quota = Some(v1::Amounts { sandboxes: Some(2), ..Default::default() });
    let idempotency_key = create("").idempotency_key;
    let project = "default".to_owned();
    let request = v1::SetQuotaRequest { idempotency_key, project, quota };
    client.set_quota(request).await.unwrap();
    let refused = client.create_sandbox(create("x")).await.unwrap_err();
    assert_eq!(reason_of(&refused), Reason::OverQuota);
    let projects = client.list_projects(v1::ListProjectsRequest {}).await.unwrap().into_inner();
    let default = &projects.projects[0];
    assert_eq!((default.name.as_str(), default.used.unwrap().sandboxes), ("default", Some(2)));

    let request = v1::ListOffersRequest { spec: create("").spec };
    let offers = client.list_offers(request).await.unwrap().into_inner().offers;
    assert_eq!((offers.len(), offers[0].nodes), (1, 1));
}

#[tokio::test]
async fn refusals_name_cause_and_remedy() {
    let server = Server::start().await;
    let mut client = server.client().await;
    let _node = FakeNode::start(server.socket(), 18 * GIB);
    wait_for_node(&mut client).await;
    let mut request = create("big");
    request.spec.as_mut().unwrap().shape.as_mut().unwrap().memory_mib = 64 * GIB;
    let refused = client.create_sandbox(request).await.unwrap_err();
    assert!(
        refused.message().contains("no node has 64 GiB of memory free; the largest has 18 GiB")
    );
    let mut request = create("net");
    request.spec.as_mut().unwrap().policy = "web".into();
    let refused = client.create_sandbox(request).await.unwrap_err();
    assert!(refused.message().contains("unknown policy `web`"), "{refused}");
    let mut request = create("img");
    let source = Some(v1::image_ref::Source::Oci("nosuch:1".into()));
    request.spec.as_mut().unwrap().image = Some(v1::ImageRef { source });
    let refused = client.create_sandbox(request).await.unwrap_err();
    assert_eq!(remedy_of(&refused), Some(Remedy::AddImage));
    client.create_sandbox(create("one")).await.unwrap();
    let refused = client.create_sandbox(create("one")).await.unwrap_err();
    assert_eq!(reason_of(&refused), Reason::AlreadyExists);
}

pub(crate) async fn enrolled(
    server: &Server,
    role: TokenRole,
    name: &str,
) -> (enroll::Enrolled, grpc::ControlPlaneClient<tonic::transport::Channel>) {
    let mut admin = server.client().await;
    let request = v1::CreateTokenRequest {
        idempotency_key: key(),
        role: role.into(),
        ttl_s: 600,
        uses_max: 1,
        name: name.into(),
        ..Default::default()
    };
    let first = admin.create_token(request.clone()).await.unwrap().into_inner();
    let second = admin.create_token(request).await.unwrap().into_inner();
    assert_eq!(first.token, second.token, "the same key is the same token");
    let token: JoinToken = first.token.parse().unwrap();
    let enrolled = enroll::enroll(&server.endpoint(), &token, name).await.unwrap();
    let spent = enroll::enroll(&server.endpoint(), &token, "eve").await.unwrap_err();
    assert!(format!("{spent:?}").contains("used up"), "{spent:?}");
    let store = enrolled.store().unwrap();
    let trust = Trust::Ca(enrolled.ca.clone());
    let tls = client_config(Some(&store), trust, Role::Member, &[ALPN_H2]).unwrap();
    let channel = grpc::connect(&server.endpoint(), tls).await.unwrap();
    (enrolled, grpc::control_plane(channel))
}

#[tokio::test]
async fn users_see_their_own_and_get_tickets_for_it() {
    let server = Server::start().await;
    let mut admin = server.client().await;
    let _node = FakeNode::start(server.socket(), 64 * GIB);
    wait_for_node(&mut admin).await;
    let (ada, mut ada_client) = enrolled(&server, TokenRole::User, "ada").await;
    let (_, mut bob_client) = enrolled(&server, TokenRole::User, "bob").await;
    let created = ada_client.create_sandbox(create("hers")).await.unwrap().into_inner();
    assert_eq!(created.owner, "ada");
    let code = |status: tonic::Status| status.code();
    assert_eq!(
        bob_client.get_sandbox(by_id(&created.id)).await.map_err(code).err(),
        Some(Code::NotFound)
    );
    let stop = set(&created.id, Desired::Stopped);
    assert_eq!(bob_client.set_desired(stop).await.map_err(code).err(), Some(Code::NotFound));
    assert!(list(&mut bob_client).await.is_empty());
    assert_eq!(list(&mut ada_client).await.len(), 1);
    assert_eq!(list(&mut admin).await.len(), 1);
    let token = v1::CreateTokenRequest { idempotency_key: key(), ..Default::default() };
    assert_eq!(
        bob_client.create_token(token).await.map_err(code).err(),
        Some(Code::Unauthenticated)
    );

    let ask = v1::IssueTicketRequest { sandbox_id: created.id.clone(), ..Default::default() };
    assert!(bob_client.issue_ticket(ask.clone()).await.is_err());
    assert!(admin.issue_ticket(ask.clone()).await.is_err(), "no certificate to bind it to");
    let ticket = ada_client.issue_ticket(ask).await.unwrap().into_inner();
    assert_eq!(ticket.link_endpoint, "127.0.0.1:7");
    let key_file = std::fs::read_to_string(server.data().join("ticket.key")).unwrap();
    let bytes: Vec<u8> = (0..key_file.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&key_file[at..at + 2], 16).unwrap())
        .collect();
    let signer = towline_rpc::ticket::TicketSigner::from_pkcs8(&bytes).unwrap();
    let spki = towline_rpc::identity::spki_sha256(&ada.certificate_pem).unwrap();
    let context = TicketContext {
        cluster_id: ada.identity.cluster(),
        node_id: NodeId::try_from(ticket.node_id.as_slice()).unwrap(),
        client_spki_sha256: &spki,
        now_unix_s: ticket.expires_unix_s - 1,
    };
    let checked = TicketVerifier::new(&[signer.public_key()]).verify(&ticket.ticket, &context);
    assert_eq!(checked.unwrap().epoch, 1);
}

#[tokio::test]
async fn revoked_user_is_refused_until_enrolled_again() {
    let server = Server::start().await;
    let mut admin = server.client().await;
    let (ada, mut client) = enrolled(&server, TokenRole::User, "ada").await;
    let (_, mut bob) = enrolled(&server, TokenRole::User, "bob").await;
    let csr_pem = LeafKey::from_pem(&ada.key_pem).unwrap().csr_pem().unwrap();
    let renewal = v1::RenewCertificateRequest { csr_pem };
    client.renew_certificate(renewal.clone()).await.unwrap();
    let all = v1::WatchRequest { after_revision: 0 };
    let mut watched = client.watch(all).await.unwrap().into_inner();

    let role = TokenRole::User.into();
    let name = "ada".to_owned();
    let request = v1::RevokeAccessRequest { idempotency_key: key(), role, name, force: false };
    admin.revoke_access(request).await.unwrap();
    let list_all = v1::ListSandboxesRequest::default();
    let refused = client.list_sandboxes(list_all.clone()).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unauthenticated);
    assert_eq!(reason_of(&refused), Reason::NotLoggedIn);
    assert_eq!(remedy_of(&refused), Some(Remedy::CreateUserToken { user: "ada".into() }));
    let refused = client.renew_certificate(renewal).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unauthenticated, "{refused}");
    let end = async {
        loop {
            match watched.message().await {
                Ok(Some(_)) => {}
                Ok(None) => panic!("the watch ended without an error"),
                Err(status) => return status,
            }
        }
    };
    let end = tokio::time::timeout(TEST_TIMEOUT, end).await.expect("the watch ends");
    assert_eq!((end.code(), reason_of(&end)), (Code::Unauthenticated, Reason::NotLoggedIn));
    assert!(list(&mut bob).await.is_empty(), "other users are unaffected");

    let (_, mut again) = enrolled(&server, TokenRole::User, "ada").await;
    assert!(list(&mut again).await.is_empty());
    let refused = client.list_sandboxes(list_all).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unauthenticated, "the old certificate stays refused");
}

#[tokio::test]
async fn expired_certificate_is_renewable_for_a_month() {
    let server = Server::start().await;
    let mut admin = server.client().await;
    let authority = CertificateAuthority::load(&server.data().join("ca")).unwrap();
    let ca = authority.certificate();
    let ada = Identity::new(ca.cluster(), Role::User, "ada").unwrap();
    let key_of_ada = LeafKey::generate().unwrap();
    let day = Duration::from_secs(24 * 3600);
    let csr = key_of_ada.csr_pem().unwrap();
    let pem = key_of_ada.to_pem();
    let over_for =
        |days: u32| authority.issue(&csr, &ada, SystemTime::now() - (days + 1) * day, day).unwrap();
    let endpoint = server.endpoint();
    let (renewed, _) = enroll::renew_expired(&endpoint, ca, &pem, &over_for(3)).await.unwrap();
    let info = CertificateInfo::from_pem(&renewed).unwrap();
    assert!(info.identity == ada && info.not_after > SystemTime::now());

    let other = LeafKey::generate().unwrap().to_pem();
    enroll::renew_expired(&endpoint, ca, &other, &over_for(3)).await.expect_err("another's key");
    let refused = enroll::renew_expired(&endpoint, ca, &pem, &over_for(40)).await.unwrap_err();
    assert!(refused.to_string().contains("join again with a token"), "{refused}");
    let role = TokenRole::User.into();
    let name = "ada".to_owned();
    let revoke = v1::RevokeAccessRequest { idempotency_key: key(), role, name, force: true };
    admin.revoke_access(revoke).await.unwrap();
    enroll::renew_expired(&endpoint, ca, &pem, &over_for(3))
        .await
        .expect_err("the user is revoked");
}

#[tokio::test]
async fn node_with_expired_certificate_rejoins_by_its_key() {
    let server = Server::start().await;
    let mut admin = server.client().await;
    let _node = FakeNode::start(server.socket(), 64 * GIB);
    wait_for_node(&mut admin).await;
    let request = v1::CreateTokenRequest {
        idempotency_key: key(),
        role: TokenRole::Node.into(),
        ttl_s: 600,
        uses_max: 2,
        ..Default::default()
    };
    let token = admin.create_token(request).await.unwrap().into_inner().token;
    let token: JoinToken = token.parse().unwrap();
    let refused = enroll::enroll(&server.endpoint(), &token, "node-1").await.unwrap_err();
    assert!(refused.to_string().contains("node `node-1` already exists"), "{refused}");

    let ca = CertificateAuthority::load(&server.data().join("ca")).unwrap();
    let identity = Identity::new(ca.certificate().cluster(), Role::Node, "node-1").unwrap();
    let own = LeafKey::generate().unwrap();
    let hour = Duration::from_secs(3600);
    let past = SystemTime::now() - 48 * hour;
    let former = ca.issue(&own.csr_pem().unwrap(), &identity, past, hour).unwrap();
    let back = enroll::enroll_with(&server.endpoint(), &token, "node-1", &own, &former).await;
    assert_eq!(back.unwrap().identity, identity);
}

#[tokio::test]
async fn data_dir_is_locked_and_sigterm_exits_cleanly() {
    let mut server = Server::start().await;
    let second = server.command().output().unwrap();
    assert!(!second.status.success());
    let text = String::from_utf8_lossy(&second.stderr).into_owned();
    assert!(text.contains("is in use by another control plane"), "{text}");
    let mut client = server.client().await;
    let _node = FakeNode::start(server.socket(), 64 * GIB);
    wait_for_node(&mut client).await;
    let created = client.create_sandbox(create("kept")).await.unwrap().into_inner();
    assert!(server.terminate().success());
    server.spawn();
    let mut client = server.client().await;
    let found = client.get_sandbox(by_id(&created.id)).await.unwrap().into_inner();
    assert_eq!(found.spec.unwrap().name, "kept");
}

#[tokio::test]
async fn damaged_log_is_refused_with_instructions() {
    let mut server = Server::start().await;
    let mut client = server.client().await;
    let _node = FakeNode::start(server.socket(), 64 * GIB);
    wait_for_node(&mut client).await;
    for n in 0..5 {
        client.create_sandbox(create(&format!("s{n}"))).await.unwrap();
    }
    server.kill();
    let log = server.data().join("log/wal-0000000000000001");
    let mut bytes = std::fs::read(&log).unwrap();
    bytes[100] ^= 1;
    std::fs::write(&log, bytes).unwrap();
    let output = server.command().output().unwrap();
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success());
    assert!(
        text.contains("is damaged at byte") && text.contains("restore") | text.contains("Restore"),
        "{text}"
    );
}

/// Runs an offline subcommand. Returns whether it succeeded, its stdout and its stderr.
fn run_offline(server: &Server, what: &[&str]) -> (bool, String, String) {
    let output = server.command().args(what).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.success(), text(output.stdout), text(output.stderr))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_of_a_running_member_becomes_a_member() {
    let mut server = Server::start().await;
    let mut client = server.client().await;
    let _node = FakeNode::start(server.socket(), 64 * GIB);
    wait_for_node(&mut client).await;
    let created = client.create_sandbox(create("kept")).await.unwrap().into_inner();
    let backup = server.dir.path().join("backup");
    let to = ["backup", backup.to_str().unwrap()];
    let (ok, text, why) = run_offline(&server, &to);
    assert!(ok && text.contains("1 sandboxes"), "{text}{why}");
    let (ok, _, why) = run_offline(&server, &to);
    assert!(!ok && why.contains("exists already"), "{why}");

    server.kill();
    std::fs::remove_dir_all(server.data()).unwrap();
    std::fs::rename(&backup, server.data()).unwrap();
    let (ok, _, why) = run_offline(&server, &[]);
    assert!(!ok && why.contains("is a backup"), "{why}");
    let (ok, _, why) = run_offline(&server, &["recover"]);
    assert!(!ok && why.contains("--others-are-gone"), "{why}");
    let (ok, done, why) = run_offline(&server, &["recover", "--others-are-gone", "--json"]);
    assert!(ok, "{why}");
    let done: serde_json::Value = serde_json::from_str(&done).unwrap();
    assert_eq!((&done["member"], &done["sandboxes"]), (&2.into(), &1.into()));
    server.spawn();
    let mut client = server.client().await;
    let back = client.get_sandbox(by_id(&created.id)).await.unwrap().into_inner();
    assert_eq!((back.spec, back.created_ms), (created.spec, created.created_ms));
    assert!(back.generation > created.generation);
}

#[tokio::test]
async fn a_stopped_members_log_is_checked_and_printed_and_not_changed() {
    let mut server = Server::start().await;
    let mut client = server.client().await;
    let _node = FakeNode::start(server.socket(), 64 * GIB);
    wait_for_node(&mut client).await;
    let mut secret = spec("a");
    secret.env = vec![b"TOKEN=s3cret".to_vec()];
    let create = v1::CreateSandboxRequest { idempotency_key: key(), spec: Some(secret) };
    client.create_sandbox(create).await.unwrap();
    let (ok, _, text) = run_offline(&server, &["verify"]);
    assert!(!ok && text.contains("in use"), "{text}");
    server.kill();

    let log = server.data().join("log/wal-0000000000000001");
    let before = std::fs::read(&log).unwrap();
    let (ok, seen, text) = run_offline(&server, &["verify", "--json"]);
    assert!(ok, "{text}");
    let seen: serde_json::Value = serde_json::from_str(&seen).unwrap();
    assert_eq!((&seen["sandboxes"], &seen["nodes"]), (&1.into(), &1.into()));
    let (ok, entries, text) = run_offline(&server, &["dump"]);
    assert!(ok, "{text}");
    assert!(entries.contains("CreateSandbox") && !entries.contains("s3cret"), "{entries}");
    assert_eq!(std::fs::read(&log).unwrap(), before, "the log is unmodified");

    // A flipped bit in acknowledged data is reported with its position.
    let mut rotten = before;
    rotten[100] ^= 1;
    std::fs::write(&log, rotten).unwrap();
    let (ok, _, text) = run_offline(&server, &["verify"]);
    assert!(!ok && text.contains("wal-0000000000000001` is damaged at byte"), "{text}");
}
