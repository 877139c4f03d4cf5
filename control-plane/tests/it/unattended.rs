//! Real members that start from static configuration: founding, lost disks, secrets, health checks
//! and rotated keys.
#![allow(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use std::collections::BTreeSet;
use std::time::Duration;

use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;
use tonic_reflection::pb::v1::{
    ServerReflectionRequest, server_reflection_request::MessageRequest,
};
use towline_proto::v1::{self, KeyPhase, MemberRole};
use towline_rpc::enroll::{self, EnrollError, Enrolled};
use towline_rpc::grpc;
use towline_rpc::identity::Role;
use towline_rpc::status::RpcError;
use towline_rpc::tls::{ALPN_H2, Trust, client_config};

use crate::common::{Server, TEST_TIMEOUT};

const ROLES: [&str; 3] = ["member", "node", "operator"];

fn secret(word: &str) -> String {
    format!("{word}-{}", "0123456789".repeat(4))
}

/// Returns an address for a member, on a loopback IP address that no other test process uses.
fn address(index: usize, port: u16) -> String {
    let [.., high, low] = std::process::id().to_be_bytes();
    format!("127.{high}.{low}.{}:{port}", index + 2)
}

fn addresses(size: usize) -> Vec<String> {
    (0..size).map(|index| address(index, 7420)).collect()
}

fn configure(index: usize, size: usize) -> Server {
    let server = Server::named(&format!("m{index}"));
    let members = addresses(size);
    let metrics = address(index, 7421);
    let mut more = format!("initial_members = {members:?}\nmetrics_listen = {metrics:?}\n");
    for role in ROLES {
        let path = server.dir.path().join(role);
        std::fs::write(&path, secret(role)).unwrap();
        more.push_str(&format!("{role}_secret_file = {path:?}\n"));
    }
    server.configure(&members[index], &more);
    server
}

async fn eventually<T>(what: &str, mut probe: impl AsyncFnMut() -> Option<T>) -> T {
    let wait = async {
        loop {
            match probe().await {
                Some(value) => return value,
                None => tokio::time::sleep(Duration::from_millis(100)).await,
            }
        }
    };
    let done = tokio::time::timeout(TEST_TIMEOUT, wait).await;
    done.unwrap_or_else(|_| panic!("timed out waiting for {what}"))
}

/// Waits until a member's `/readyz` has this status, and a body that contains `text`.
async fn until_readyz(index: usize, status: u16, text: &str) {
    eventually(&format!("{status} {text} from m{index}"), async || {
        let mut stream = tokio::net::TcpStream::connect(address(index, 7421)).await.ok()?;
        let request = b"GET /readyz HTTP/1.1\r\nHost: member\r\nConnection: close\r\n\r\n";
        stream.write_all(request).await.ok()?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.ok()?;
        (answer.starts_with(&format!("HTTP/1.1 {status}")) && answer.contains(text)).then_some(())
    })
    .await;
}

/// Waits until exactly these servers are voters. Returns their Raft ids, in order.
async fn until_voters(servers: &[Server]) -> Vec<u64> {
    eventually("all members to vote", async || {
        for server in servers {
            let Ok(channel) = grpc::connect_unix(&server.socket()).await else { continue };
            let listed = grpc::control_plane(channel).list_members(v1::ListMembersRequest {}).await;
            let Ok(listed) = listed else { continue };
            let members = listed.into_inner().members;
            let id = |server: &Server| {
                let voters =
                    members.iter().filter(|it| it.role() == MemberRole::Voter && it.answers);
                let mut records = voters.filter_map(|member| member.record.as_ref());
                records.find(|record| record.name == server.name).map(|record| record.id)
            };
            return servers
                .iter()
                .map(id)
                .collect::<Option<Vec<_>>>()
                .filter(|ids| ids.len() == members.len());
        }
        None
    })
    .await
}

async fn enroll(size: usize, word: &str, name: &str) -> Result<Enrolled, EnrollError> {
    let members = addresses(size);
    let token = secret(word).parse().unwrap();
    Ok(enroll::enroll_at_leader(&members, &token, name).await?.1)
}

async fn is_refused(word: &str) -> bool {
    let result = enroll(1, word, "somebody").await;
    matches!(result, Err(EnrollError::Refused(RpcError::Unauthenticated(_))))
}

fn lose_disk(server: &mut Server) {
    server.kill();
    std::fs::remove_dir_all(server.data()).unwrap();
    server.spawn();
}

/// Calls `RotateKeys` on whichever member leads, until the phase is `goal`.
async fn reach(servers: &[Server], goal: KeyPhase) {
    let request = v1::RotateKeysRequest { retire: goal == KeyPhase::Stable, force: true };
    eventually("the key phase", async || {
        for server in servers {
            if let Ok(status) = server.client().await.rotate_keys(request).await {
                let status = status.into_inner();
                return (status.phase() == goal && status.pending_members.is_empty()).then_some(());
            }
        }
        None
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_found_one_cluster_and_keep_it_when_disks_are_lost() {
    let mut servers: Vec<Server> = (0..3).map(|index| configure(index, 3)).collect();
    servers[2].spawn();
    servers[0].spawn();
    until_readyz(0, 503, &format!("waiting for {}", address(1, 7420))).await;
    assert!(servers[0].terminate().success(), "a waiting member stops on SIGTERM");
    servers[1].spawn();
    servers[0].spawn();
    let founding_ids = until_voters(&servers).await;
    let before = enroll(3, "operator", "ada").await.unwrap();
    let cluster = before.identity.cluster();

    // The founder rejoins under a new id, and receives keys that were rotated twice.
    for goal in [KeyPhase::Rotated, KeyPhase::Stable, KeyPhase::Rotated] {
        reach(&servers, goal).await;
    }
    lose_disk(&mut servers[0]);
    until_readyz(0, 200, "ok").await;
    let ids = until_voters(&servers).await;
    assert!(!founding_ids.contains(&ids[0]) && ids[1..] == founding_ids[1..], "{ids:?}");
    let after = enroll(3, "operator", "ada").await.unwrap();
    assert_eq!((after.identity.cluster(), after.ca.generation()), (cluster, 6));
    for (enrolled, is_trusted) in [(&before, false), (&after, true)] {
        let store = enrolled.store().unwrap();
        let trust = Trust::Ca(after.ca.clone());
        let tls = client_config(Some(&store), trust, Role::Member, &[ALPN_H2]).unwrap();
        let channel = grpc::connect_lazy(&address(0, 7420), tls).unwrap();
        assert_eq!(enroll::renew(channel, &enrolled.key_pem).await.is_ok(), is_trusted);
    }
    for file in std::fs::read_dir(servers[1].data().join("log")).unwrap() {
        let bytes = std::fs::read(file.unwrap().path()).unwrap_or_default();
        assert!(!bytes.windows(11).any(|window| window == b"PRIVATE KEY"));
    }

    // Two empty members found nothing, neither while the third is down nor while it is up.
    servers[2].kill();
    servers[..2].iter_mut().for_each(lose_disk);
    until_readyz(0, 503, &format!("waiting for {}", address(2, 7420))).await;
    servers[2].spawn();
    until_readyz(2, 503, "no leader").await;
    assert!(servers[..2].iter().all(|server| !server.data().join("member.toml").exists()));
    servers[2].kill();
    let recovered = servers[2].command().args(["recover", "--others-are-gone"]).output().unwrap();
    assert!(recovered.status.success(), "{recovered:?}");
    servers[2].spawn();
    let last_ids = until_voters(&servers).await;
    assert_eq!(ids.iter().chain(&last_ids).collect::<BTreeSet<_>>().len(), 6);
    assert_eq!(enroll(3, "operator", "ada").await.unwrap().identity.cluster(), cluster);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_secret_grants_its_role_until_it_is_removed() {
    let mut server = configure(0, 1);
    let node_file = server.dir.path().join("node");
    for (text, expected) in [("short".to_owned(), "line 1"), (secret("member"), "same secret")] {
        std::fs::write(&node_file, text).unwrap();
        let error = String::from_utf8(server.command().output().unwrap().stderr).unwrap();
        assert!(error.contains("node_secret_file") && error.contains(expected), "{error}");
    }
    std::fs::write(&node_file, secret("node")).unwrap();
    server.spawn();
    until_readyz(0, 200, "ok").await;
    for (word, role) in
        [("operator", Role::Operator), ("operator", Role::Operator), ("node", Role::Node)]
    {
        assert_eq!(enroll(1, word, "ada").await.unwrap().identity.role(), role);
    }
    assert!(is_refused("next").await);
    std::fs::write(&node_file, format!("{}\n{}\n", secret("node"), secret("next"))).unwrap();
    assert!(!is_refused("node").await && !is_refused("next").await);
    std::fs::write(&node_file, secret("next")).unwrap();
    assert!(is_refused("node").await && !is_refused("next").await);

    let idempotency_key = crate::common::key();
    let role = v1::TokenRole::Node.into();
    let revoke =
        v1::RevokeAccessRequest { idempotency_key, role, name: "somebody".into(), force: true };
    server.client().await.revoke_access(revoke).await.unwrap();
    assert!(is_refused("next").await, "the secret does not readmit a revoked node");
}

#[tokio::test(flavor = "multi_thread")]
async fn health_and_reflection_need_no_certificate() {
    let mut server = configure(0, 1);
    server.spawn();
    until_readyz(0, 200, "ok").await;
    let ca = enroll(1, "operator", "ada").await.unwrap().ca;
    let tls = client_config(None, Trust::Ca(ca), Role::Member, &[ALPN_H2]).unwrap();
    let channel = grpc::connect(&address(0, 7420), tls).await.unwrap();
    let mut health = HealthClient::new(channel.clone());
    for service in ["", "towline.v1.ControlPlane"] {
        eventually("SERVING", async || {
            let answer = health.check(HealthCheckRequest { service: service.into() }).await;
            (answer.unwrap().get_ref().status() == ServingStatus::Serving).then_some(())
        })
        .await;
    }

    let requests = [
        MessageRequest::ListServices(String::new()),
        MessageRequest::FileContainingSymbol("towline.v1.ControlPlane".into()),
    ];
    let request = |it| ServerReflectionRequest { host: String::new(), message_request: Some(it) };
    let mut reflection = ServerReflectionClient::new(channel);
    let answers =
        reflection.server_reflection_info(tokio_stream::iter(requests.map(request))).await;
    let mut answers = answers.unwrap().into_inner();
    let mut next = async || answers.message().await.unwrap().unwrap().message_response.unwrap();
    let MessageResponse::ListServicesResponse(listed) = next().await else { panic!("not a list") };
    for name in ["towline.v1.ControlPlane", "grpc.health.v1.Health"] {
        assert!(listed.service.iter().any(|service| service.name == name), "{listed:?}");
    }
    let MessageResponse::FileDescriptorResponse(file) = next().await else { panic!("not a file") };
    assert!(String::from_utf8_lossy(&file.encode_to_vec()).contains("CreateSandboxRequest"));
}
