//! A snapshot transfer to a new member over connections that keep breaking. It completes because
//! each connection resumes where the previous one ended.
#![allow(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::common::{FakeNode, Server, TEST_TIMEOUT, key, spec};
use tokio::io::{AsyncReadExt, copy};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use towline_proto::v1::{self, TokenRole};

/// Interval between checks of an awaited condition.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Bytes towards the new member after which a connection breaks.
const BREAKS_AFTER: u64 = 2 << 20;
/// The size of the state, which is several times `BREAKS_AFTER`.
const SANDBOXES: usize = 7;
const VARIABLES: usize = 10;
const VARIABLE_BYTES: usize = 100_000;

/// Proxies connections to the address in the file `endpoint`, and counts those that it breaks.
async fn breaking_proxy(listener: TcpListener, endpoint: PathBuf, broken: Arc<AtomicUsize>) {
    let mut connections = JoinSet::new();
    while let Ok((near, _)) = listener.accept().await {
        let Ok(endpoint) = std::fs::read_to_string(&endpoint) else { continue };
        let Ok(far) = TcpStream::connect(endpoint.trim()).await else { continue };
        let broken = Arc::clone(&broken);
        connections.spawn(async move {
            let (near_reads, mut near_writes) = near.into_split();
            let (mut far_reads, mut far_writes) = far.into_split();
            let mut upstream = near_reads.take(BREAKS_AFTER);
            tokio::select! {
                carried = copy(&mut upstream, &mut far_writes) => {
                    let broke = carried.is_ok_and(|bytes| bytes == BREAKS_AFTER);
                    broken.fetch_add(usize::from(broke), Ordering::Relaxed);
                }
                _ = copy(&mut far_reads, &mut near_writes) => {}
            }
        });
    }
}

/// Returns a member with a large state and a compacted log.
async fn large_member() -> Server {
    let mut server = Server::start().await;
    server.configure(&server.endpoint(), "");
    let node = FakeNode::start(server.socket(), 1 << 20);
    let mut client = server.client().await;
    let create = async {
        for number in 0..SANDBOXES {
            let variable = |n| format!("FILL{n}={}", "x".repeat(VARIABLE_BYTES)).into_bytes();
            let env = (0..VARIABLES).map(variable).collect();
            let spec = v1::SandboxSpec { env, ..spec(&format!("s-{number}")) };
            let request = v1::CreateSandboxRequest { idempotency_key: key(), spec: Some(spec) };
            while client.create_sandbox(request.clone()).await.is_err() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, create).await.expect("the node registers");
    drop(node);
    server.kill();
    let recovered = server.command().args(["recover", "--others-are-gone"]).output().unwrap();
    assert!(recovered.status.success(), "{}", String::from_utf8_lossy(&recovered.stderr));
    server.spawn();
    server
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_arrives_over_connections_that_break() {
    let first = large_member().await;
    let mut client = first.client().await;
    let token = v1::CreateTokenRequest {
        idempotency_key: key(),
        role: TokenRole::Member.into(),
        ttl_s: 600,
        uses_max: 1,
        name: "m2".into(),
        ..Default::default()
    };
    let token = client.create_token(token).await.unwrap().into_inner().token;

    let mut second = Server::named("m2");
    let token_file = second.dir.path().join("token");
    std::fs::write(&token_file, token).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let way = listener.local_addr().unwrap();
    let member = first.endpoint();
    let more = format!(
        "join = [{member:?}]\ntoken_file = {token_file:?}\nadvertise = \"{way}\"\n\
         stays_learner = true"
    );
    second.configure("127.0.0.1:0", &more);
    let broken = Arc::new(AtomicUsize::new(0));
    let mut ways = JoinSet::new();
    ways.spawn(breaking_proxy(listener, second.data().join("endpoint"), Arc::clone(&broken)));
    second.spawn();

    let wait = async {
        loop {
            let members = client.list_members(v1::ListMembersRequest {}).await.unwrap();
            let mut members = members.into_inner().members.into_iter();
            let is_second = |member: &v1::Member| {
                member.record.as_ref().is_some_and(|record| record.name == "m2")
            };
            if members.find(is_second).is_some_and(|it| it.answers && it.behind == 0) {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, wait).await.expect("the new member gets all of the state");
    assert!(broken.load(Ordering::Relaxed) > 1, "the transfer was not interrupted");
}
