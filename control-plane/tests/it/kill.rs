//! Sends SIGKILL to the real binary at varying moments of a create, stop and remove workload.
//! Afterwards every acknowledged change must exist exactly once. `TOWLINE_KILLS` sets the number of
//! kills.
#![allow(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use tonic::transport::Channel;
use tonic::{Code, Status};
use towline_proto::v1::{self, Desired};
use towline_rpc::grpc::ControlPlaneClient;

use crate::common::{FakeNode, Server, TEST_TIMEOUT, client, key, list, set, spec};

const CLIENTS: usize = 8;

/// The state acknowledged to one client, by sandbox name.
type Acknowledged = BTreeMap<String, (Vec<u8>, Desired)>;

/// Retries a call with the same idempotency key until it succeeds.
async fn retry<F, T>(socket: &Path, mut call: impl FnMut(ControlPlaneClient<Channel>) -> F) -> T
where
    F: Future<Output = Result<tonic::Response<T>, Status>>,
{
    let retry = async {
        loop {
            match call(client(socket.to_owned()).await).await {
                Ok(answer) => return answer.into_inner(),
                Err(status) => {
                    let broken = !matches!(
                        status.code(),
                        Code::InvalidArgument | Code::NotFound | Code::FailedPrecondition
                    );
                    assert!(broken, "a repeated request was refused: {status}");
                }
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, retry).await.expect("a repeated request is answered")
}

async fn load(
    socket: PathBuf,
    me: usize,
    stop: Arc<AtomicBool>,
    done: Arc<AtomicUsize>,
) -> Acknowledged {
    let mut acknowledged = Acknowledged::new();
    for n in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let name = format!("c{me}-{n}");
        let create = v1::CreateSandboxRequest { idempotency_key: key(), spec: Some(spec(&name)) };
        let created = retry(&socket, |mut c| {
            let create = create.clone();
            async move { c.create_sandbox(create).await }
        })
        .await;
        acknowledged.insert(name.clone(), (created.id.clone(), Desired::Running));
        done.fetch_add(1, Ordering::Relaxed);
        for desired in [Desired::Stopped, Desired::Deleted].into_iter().take(n % 3) {
            let change = set(&created.id, desired);
            let changed = retry(&socket, |mut c| {
                let change = change.clone();
                async move { c.set_desired(change).await }
            })
            .await;
            assert_eq!(changed.desired(), desired);
            acknowledged.insert(name.clone(), (created.id.clone(), desired));
            done.fetch_add(1, Ordering::Relaxed);
        }
    }
    acknowledged
}

/// Waits until the workload has completed `by` more changes.
async fn progress(done: &AtomicUsize, by: usize) {
    let target = done.load(Ordering::Relaxed) + by;
    let wait = async {
        while done.load(Ordering::Relaxed) < target {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, wait).await.expect("the workload continues after a restart");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_changes_survive_kills_exactly_once() {
    let kills: usize =
        std::env::var("TOWLINE_KILLS").ok().and_then(|n| n.parse().ok()).unwrap_or(5);
    let mut server = Server::start().await;
    let node = FakeNode::start(server.socket(), 1 << 40);
    let mut first = server.client().await;
    let present = async {
        while first.list_nodes(v1::ListNodesRequest {}).await.unwrap().into_inner().nodes.is_empty()
        {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, present).await.expect("the node registers");
    let stop = Arc::new(AtomicBool::new(false));
    let done = Arc::new(AtomicUsize::new(0));
    let clients: Vec<_> = (0..CLIENTS)
        .map(|me| tokio::spawn(load(server.socket(), me, Arc::clone(&stop), Arc::clone(&done))))
        .collect();
    for kill in 0..kills {
        // Vary the number of changes, so that kills hit different points of a batch.
        progress(&done, 7 + (kill * 13) % 40).await;
        server.kill();
        server.spawn();
    }
    progress(&done, 20).await;
    stop.store(true, Ordering::Relaxed);
    let mut acknowledged = Acknowledged::new();
    for client in clients {
        acknowledged.extend(client.await.unwrap());
    }
    server.kill();
    server.spawn();
    check(&mut server.client().await, &acknowledged, &node).await;
}

async fn check(
    client: &mut ControlPlaneClient<Channel>,
    acknowledged: &Acknowledged,
    node: &FakeNode,
) {
    let settled = async {
        loop {
            let found = list(client).await;
            if found.iter().all(|sandbox| sandbox.desired() != Desired::Deleted) {
                return found;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let found = tokio::time::timeout(TEST_TIMEOUT, settled).await.expect("deletions complete");
    let mut names = BTreeMap::new();
    for sandbox in &found {
        let name = sandbox.spec.as_ref().unwrap().name.clone();
        let twice = names.insert(name.clone(), (sandbox.id.clone(), sandbox.desired()));
        assert!(twice.is_none(), "{name} exists twice");
    }
    let mut wanted = acknowledged.clone();
    wanted.retain(|_, (_, desired)| *desired != Desired::Deleted);
    assert_eq!(names, wanted, "the state matches the acknowledged changes");
    assert!(wanted.len() > 5, "the workload made progress");
    let on_node = async {
        loop {
            let present: Vec<_> = node.has.lock().unwrap().keys().cloned().collect();
            if present.len() == wanted.len() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, on_node).await.expect("the node converges");
}
