//! The metrics and health endpoints, over plain HTTP.
#![allow(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use crate::common::{FakeNode, Server, TEST_TIMEOUT, key, spec};
use towline_proto::v1::CreateSandboxRequest;

fn get(address: SocketAddr, path: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    write!(stream, "GET {path} HTTP/1.1\r\nHost: member\r\nConnection: close\r\n\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_and_health_are_served() {
    let free = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let mut server = Server::prepare();
    server.configure("127.0.0.1:0", &format!("metrics_listen = \"{free}\""));
    server.spawn();
    let mut client = server.client().await;
    let _node = FakeNode::start(server.socket(), 1 << 20);
    let request = CreateSandboxRequest { idempotency_key: key(), spec: Some(spec("one")) };
    let created = async {
        while client.create_sandbox(request.clone()).await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, created).await.expect("the node registers");

    let answer = tokio::task::spawn_blocking(move || get(free, "/healthz")).await.unwrap();
    assert!(answer.starts_with("HTTP/1.1 200") && answer.ends_with("ok\n"), "{answer}");
    let answer = tokio::task::spawn_blocking(move || get(free, "/metrics")).await.unwrap();
    for line in [
        "towline_leader 1",
        "towline_nodes{state=\"ready\"} 1",
        "towline_reserved{resource=\"memory_bytes\"} 134217728",
        "towline_request_seconds_count{outcome=\"done\"}",
        "towline_log_sync_seconds_count",
        "towline_checkpoints_overdue 0",
        "towline_storage_operations_total{operation=\"move\",outcome=\"failed\"} 0",
        "# EOF",
    ] {
        assert!(answer.contains(line), "no `{line}` in {answer}");
    }
    let synced = answer.lines().find_map(|it| it.strip_prefix("towline_log_sync_seconds_count "));
    assert!(synced.unwrap().parse::<u64>().unwrap() > 0);
}
