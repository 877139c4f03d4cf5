//! A member without data never founds a second cluster by starting.
#![allow(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use std::process::Stdio;

use towline_proto::v1;

use crate::common::{Server, TEST_TIMEOUT};

/// A peer that is down. Nothing can listen on port 0.
const PEER_DOWN: &str = "join = [\"127.0.0.1:0\"]";

/// Starts a member that must refuse to serve, and returns its error.
async fn refusal(server: &Server) -> String {
    let mut child = server.command().stderr(Stdio::piped()).spawn().unwrap();
    let deadline = tokio::time::Instant::now() + TEST_TIMEOUT;
    while child.try_wait().unwrap().is_none() {
        let serves = std::os::unix::net::UnixStream::connect(server.socket()).is_ok();
        if serves || tokio::time::Instant::now() > deadline {
            child.kill().unwrap();
            child.wait().unwrap();
            panic!("the member did not refuse to start");
        }
        tokio::time::sleep(TEST_TIMEOUT / 3000).await;
    }
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    String::from_utf8(output.stderr).unwrap()
}

fn init(server: &Server) -> Result<serde_json::Value, String> {
    let output = server.command().args(["init", "--json"]).output().unwrap();
    if output.status.success() {
        Ok(serde_json::from_slice(&output.stdout).unwrap())
    } else {
        Err(String::from_utf8(output.stderr).unwrap())
    }
}

async fn cluster_id(server: &Server) -> String {
    let mut client = server.client().await;
    let status = async {
        loop {
            let answer = client.get_cluster_status(v1::GetClusterStatusRequest {}).await;
            match answer.map(|status| status.into_inner().cluster_id) {
                Ok(id) if !id.is_empty() => return id,
                _ => tokio::time::sleep(TEST_TIMEOUT / 3000).await,
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, status).await.unwrap()
}

#[tokio::test]
async fn token_file_without_join_starts_only_a_member_that_has_data() {
    let mut server = Server::start().await;
    let founded = cluster_id(&server).await;
    server.kill();
    server.configure("127.0.0.1:0", &format!("token_file = {:?}", server.dir.path().join("token")));
    server.spawn();
    assert_eq!(cluster_id(&server).await, founded);
    server.kill();

    std::fs::remove_dir_all(server.data()).unwrap();
    let error = refusal(&server).await;
    assert!(error.contains("token_file is set but `join` is not"), "{error}");
    assert!(init(&server).unwrap_err().contains("set up to join"));
    assert!(!server.data().join("member.toml").exists());
}

#[tokio::test]
async fn a_member_that_names_its_peers_founds_a_cluster_only_by_init() {
    let mut server = Server::named("m1");
    server.configure("127.0.0.1:0", PEER_DOWN);
    assert!(refusal(&server).await.contains("--config FILE init"));
    let founded = init(&server).unwrap();
    server.spawn();
    assert_eq!(founded["cluster_id"], cluster_id(&server).await);
    server.kill();
    assert!(init(&server).unwrap_err().contains("already holds a member"));

    // The disk is lost, first while the peer is down, then while it is running.
    std::fs::remove_dir_all(server.data()).unwrap();
    assert!(refusal(&server).await.contains("tow member remove m1"));
    let peer = Server::start().await;
    server.configure("127.0.0.1:0", &format!("join = [\"127.0.0.1:0\", {:?}]", peer.endpoint()));
    assert!(refusal(&server).await.contains("tow member remove m1"));
    let error = init(&server).unwrap_err();
    assert!(error.contains(&format!("`{}` is running", peer.endpoint())), "{error}");
    assert!(!server.data().join("member.toml").exists());
}

#[tokio::test]
async fn a_member_that_lost_only_its_log_does_not_start() {
    let mut server = Server::start().await;
    server.kill();
    std::fs::remove_dir_all(server.data().join("log")).unwrap();
    let error = refusal(&server).await;
    assert!(error.contains("its log is gone"), "{error}");
}
