//! Secrets, tested through the real binary: a value reaches the node, and nothing else.
#![allow(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use std::path::Path;

use prost::Message as _;
use towline_proto::v1::{self, node_directive::Directive, resource_spec::Kind};

use crate::common::{Server, key, spec};
use crate::nodes::Session;

fn put(value: &str) -> v1::PutResourceRequest {
    let kind = v1::ResourceKind::Secret.into();
    let hosts = vec!["api.example".into()];
    let value = value.into();
    let secret = Kind::Secret(v1::SecretSpec { hosts, value, ..Default::default() });
    v1::PutResourceRequest {
        idempotency_key: key(),
        id: Some(v1::ResourceId { kind, name: "TOKEN".into(), project: String::new() }),
        spec: Some(v1::ResourceSpec { kind: Some(secret) }),
        expect_version: None,
    }
}

async fn next_value(node: &mut Session) -> String {
    let secret = |directive| match directive {
        Directive::Access(mut access) => access.secrets.pop()?.spec,
        _ => None,
    };
    let secret = node.next(secret).await;
    assert!(secret.sealed.is_empty());
    String::from_utf8(secret.value).unwrap()
}

fn occurs_in(dir: &Path, text: &str) -> bool {
    std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).any(|path| {
        let contains = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).contains(text);
        if path.is_dir() { occurs_in(&path, text) } else { std::fs::read(path).is_ok_and(contains) }
    })
}

#[tokio::test]
async fn a_value_reaches_only_the_node_and_survives_a_key_rotation_a_restart_and_a_recovery() {
    let mut server = Server::start().await;
    let mut admin = server.client().await;
    let mut node = Session::open(&server).await;
    let request = put("horse-one");
    let first = admin.put_resource(request.clone()).await.unwrap().into_inner();
    assert!(!String::from_utf8_lossy(&first.encode_to_vec()).contains("horse"));
    assert_eq!(admin.put_resource(request).await.unwrap().into_inner(), first, "a retry");
    for bad in ["", "horse\nstaple"] {
        let refused = admin.put_resource(put(bad)).await.unwrap_err();
        assert_eq!(refused.code(), tonic::Code::InvalidArgument);
        assert!(!refused.message().contains("horse"), "{refused}");
    }

    let spec = Some(v1::SandboxSpec { secrets: vec!["TOKEN".into()], ..spec("a") });
    admin.create_sandbox(v1::CreateSandboxRequest { idempotency_key: key(), spec }).await.unwrap();
    assert_eq!(next_value(&mut node).await, "horse-one");
    let second = admin.put_resource(put("horse-two")).await.unwrap().into_inner();
    assert_ne!(second.version, first.version);
    assert_eq!(next_value(&mut node).await, "horse-two");

    admin.rotate_keys(v1::RotateKeysRequest::default()).await.unwrap();
    server.kill();
    assert!(occurs_in(&server.data(), "api.example"), "the search finds the plain fields");
    assert!(!occurs_in(&server.data(), "horse"));
    server.spawn();
    let listed =
        v1::ListResourcesRequest { kind: v1::ResourceKind::Secret.into(), ..Default::default() };
    let listed = server.client().await.list_resources(listed).await.unwrap().into_inner();
    assert_eq!(listed.resources[0].version, second.version);
    assert_eq!(next_value(&mut Session::open(&server).await).await, "horse-two");

    // A backup without keys cannot be opened until they are added.
    let data = server.data();
    let backup = server.dir.path().join("backup");
    let succeeds = |server: &Server, args: &[&str]| {
        server.command().args(args).output().unwrap().status.success()
    };
    assert!(succeeds(&server, &["backup", "--without-keys", backup.to_str().unwrap()]));
    server.kill();
    let token_key = std::fs::read_to_string(data.join("token.key")).unwrap();
    assert!(!occurs_in(&backup, token_key.trim()) && !occurs_in(&backup, "PRIVATE KEY"));
    let lost = data.with_file_name("lost");
    std::fs::rename(&data, &lost).unwrap();
    std::fs::rename(&backup, &data).unwrap();
    assert!(!succeeds(&server, &["recover", "--others-are-gone"]));
    for name in ["ca", "ticket.key", "token.key"] {
        std::fs::rename(lost.join(name), data.join(name)).unwrap();
    }
    assert!(succeeds(&server, &["recover", "--others-are-gone"]));
    server.spawn();
    server.client().await.list_nodes(v1::ListNodesRequest {}).await.unwrap();
    assert_eq!(next_value(&mut Session::open(&server).await).await, "horse-two");
}
