//! Machine-readable error details over real gRPC. Released status codes do not change.
#![allow(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use tonic::transport::Channel;
use tonic::{Code, Status};
use towline_proto::reason::Reason;
use towline_proto::remedy::Remedy;
use towline_proto::v1::{self, TokenRole};
use towline_rpc::details::ErrorDetails;
use towline_rpc::grpc::{self, ControlPlaneClient};
use towline_rpc::identity::Role;
use towline_rpc::tls::{ALPN_H2, Trust, client_config};

use crate::common::{FakeNode, Server, key, spec};
use crate::service::{enrolled, wait_for_node};

pub(crate) fn reason_of(status: &Status) -> Reason {
    ErrorDetails::from_status(status).unwrap_or_else(|| panic!("no details in {status}")).reason
}

pub(crate) fn remedy_of(status: &Status) -> Option<Remedy> {
    Remedy::from_metadata(&ErrorDetails::from_status(status)?.metadata)
}

#[track_caller]
fn assert_error(status: &Status, code: Code, reason: Reason) {
    assert_eq!((status.code(), reason_of(status)), (code, reason), "{status}");
    let message = status.message();
    assert!(!message.contains("`tow ") && !message.contains(" --"), "CLI advice in: {message}");
}

async fn create(
    client: &mut ControlPlaneClient<Channel>,
    name: &str,
    memory_mib: u64,
) -> Result<(), Status> {
    let mut spec = spec(name);
    spec.shape.as_mut().unwrap().memory_mib = memory_mib;
    let request = v1::CreateSandboxRequest { idempotency_key: key(), spec: Some(spec) };
    client.create_sandbox(request).await.map(drop)
}

#[tokio::test]
async fn name_conflict_capacity_and_quota_share_a_code_but_not_a_reason() {
    let server = Server::start().await;
    let mut admin = server.client().await;
    let _node = FakeNode::start(server.socket(), 1024);
    wait_for_node(&mut admin).await;
    create(&mut admin, "one", 128).await.unwrap();

    let exists = create(&mut admin, "one", 128).await.unwrap_err();
    assert_error(&exists, Code::FailedPrecondition, Reason::AlreadyExists);

    let too_large = create(&mut admin, "two", 2048).await.unwrap_err();
    assert_error(&too_large, Code::FailedPrecondition, Reason::NoCapacity);

    let quota = Some(v1::Amounts { sandboxes: Some(1), ..Default::default() });
    let request = v1::SetQuotaRequest { idempotency_key: key(), project: "default".into(), quota };
    admin.set_quota(request).await.unwrap();
    let over_quota = create(&mut admin, "two", 128).await.unwrap_err();
    assert_error(&over_quota, Code::FailedPrecondition, Reason::OverQuota);
    assert_eq!(remedy_of(&over_quota), Some(Remedy::RaiseQuota { project: "default".into() }));
}

#[tokio::test]
async fn forbidden_and_not_logged_in_share_a_code_but_not_a_reason() {
    let server = Server::start().await;
    let (ada, mut user) = enrolled(&server, TokenRole::User, "ada").await;
    let forbidden = user.list_tokens(v1::ListTokensRequest {}).await.unwrap_err();
    assert_error(&forbidden, Code::Unauthenticated, Reason::Forbidden);

    let tls = client_config(None, Trust::Ca(ada.ca), Role::Member, &[ALPN_H2]).unwrap();
    let mut anonymous = grpc::control_plane(grpc::connect(&server.endpoint(), tls).await.unwrap());
    let refused = anonymous.list_tokens(v1::ListTokensRequest {}).await.unwrap_err();
    assert_error(&refused, Code::Unauthenticated, Reason::NotLoggedIn);
    assert_eq!(remedy_of(&refused), Some(Remedy::LogIn));
    let refused = anonymous.watch(v1::WatchRequest::default()).await.unwrap_err();
    assert_error(&refused, Code::PermissionDenied, Reason::NotLoggedIn);
}

#[tokio::test]
async fn errors_from_outside_the_core_have_details() {
    let server = Server::start().await;
    let mut admin = server.client().await;
    let no_csr = admin.enroll(v1::EnrollRequest::default()).await.unwrap_err();
    assert_error(&no_csr, Code::InvalidArgument, Reason::InvalidArgument);
    let no_certificate = admin.issue_ticket(v1::IssueTicketRequest::default()).await.unwrap_err();
    assert_error(&no_certificate, Code::FailedPrecondition, Reason::FailedPrecondition);
}

#[tokio::test]
async fn a_long_message_and_its_details_fit_the_response_headers() {
    let server = Server::start().await;
    let mut admin = server.client().await;
    let name = "ü".repeat(10_000);
    let request = v1::CordonNodeRequest { idempotency_key: key(), name, cordoned: true };
    let refused = admin.cordon_node(request).await.unwrap_err();
    assert_error(&refused, Code::NotFound, Reason::NotFound);
    assert_eq!(remedy_of(&refused), Some(Remedy::ListNodes));
}
