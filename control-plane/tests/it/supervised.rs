//! Members under a supervisor such as Kubernetes: behind one address, and with a volume that a group shares.
#![allow(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use std::process::Command;
use std::time::{Duration, Instant};

use tonic::transport::Channel;
use tonic::{Code, Status};
use tower::ServiceExt as _;
use towline_proto::v1::{self, TokenRole};
use towline_rpc::enroll::{self, Enrolled};
use towline_rpc::grpc;
use towline_rpc::identity::Role;
use towline_rpc::status::RpcError;
use towline_rpc::tls::{ALPN_H2, Trust, client_config};

use crate::common::{Server, key};
use crate::members::Group;

async fn connect(endpoint: &str, user: &Enrolled) -> Channel {
    let trust = Trust::Ca(user.ca.clone());
    let tls = client_config(Some(&user.store().unwrap()), trust, Role::Member, &[ALPN_H2]);
    grpc::connect(endpoint, tls.unwrap()).await.unwrap()
}

async fn list_tokens(endpoint: &str, user: &Enrolled) -> Result<(), RpcError> {
    let mut client = grpc::control_plane(connect(endpoint, user).await);
    Ok(client.list_tokens(v1::ListTokensRequest {}).await.map(drop)?)
}

#[tokio::test]
async fn a_follower_forwards_with_the_rights_of_the_caller() {
    let group = Group::start(&["m2"]).await;
    let advertised = group.members[1 - group.leader().await].endpoint();
    let front = advertised.replace("127.0.0.1", "localhost");
    let log_in = async |role, name| {
        let token = group.token(role, name).await.parse().unwrap();
        enroll::enroll(&front, &token, name).await.unwrap()
    };
    let operator = log_in(TokenRole::Operator, "operator").await;
    let user = log_in(TokenRole::User, "user").await;

    list_tokens(&front, &operator).await.unwrap();
    assert!(matches!(list_tokens(&front, &user).await, Err(RpcError::Unauthenticated(_))));
    let direct = list_tokens(&advertised, &operator).await;
    assert!(matches!(direct, Err(RpcError::Elsewhere { ask: Some(_), .. })), "{direct:?}");

    let mut watcher = grpc::control_plane(connect(&front, &user).await);
    let mut events = watcher.watch(v1::WatchRequest::default()).await.unwrap().into_inner();
    let role = TokenRole::User.into();
    let revoke =
        v1::RevokeAccessRequest { idempotency_key: key(), role, name: "user".into(), force: false };
    let mut client = grpc::control_plane(connect(&front, &operator).await);
    // The leader refuses newer commands until it has recorded the version of the member that joined.
    let deadline = Instant::now() + Duration::from_secs(30);
    while let Err(status) = client.revoke_access(revoke.clone()).await {
        assert!(status.code() == Code::FailedPrecondition && Instant::now() < deadline, "{status}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let ended = loop {
        match events.message().await {
            Ok(event) => assert!(event.is_some()),
            Err(status) => break status,
        }
    };
    assert_eq!(ended.code(), Code::Unauthenticated, "{ended}");
}

#[tokio::test]
async fn only_a_member_can_name_another_caller() {
    let server = Server::start().await;
    let (operator, _) = crate::service::enrolled(&server, TokenRole::Operator, "operator").await;
    let request =
        tonic::codegen::http::Request::post("/towline.v1.ForwardedControlPlane/ListTokens")
            .header("towline-origin", format!(r#"{{"identity":"{}"}}"#, operator.identity))
            .body(tonic::body::Body::empty());
    let response = connect(&server.endpoint(), &operator).await.oneshot(request.unwrap()).await;
    let status = Status::from_header_map(response.unwrap().headers()).unwrap();
    assert_eq!(status.code(), Code::PermissionDenied, "{status}");
}

#[tokio::test]
async fn a_member_makes_its_keys_and_its_log_private_again() {
    let mut server = Server::start().await;
    server.terminate();
    assert!(
        Command::new("chmod").args(["-R", "g+rwX"]).arg(server.data()).status().unwrap().success()
    );
    server.spawn();
    drop(server.client().await);
    let secret = ["(", "-name", "*.key", "-o", "-path", "*/log/*", ")", "-perm", "/077"];
    let open = Command::new("find").arg(server.data()).args(secret).output().unwrap();
    assert_eq!(
        (open.status.code(), String::from_utf8(open.stdout).unwrap().as_str()),
        (Some(0), "")
    );
}
