//! Nodes, tested through the real binary's sockets: operator labels, revocation lists, and the
//! refusal of a removed node.
#![allow(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use std::time::{Duration, SystemTime};

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use towline_proto::v1::{self, TokenRole, node_directive::Directive};
use towline_rpc::authority::CertificateAuthority;
use towline_rpc::identity::{Identity, LeafKey, Role};
use towline_rpc::{enroll, grpc};

use crate::common::{Server, TEST_TIMEOUT, key, register};

/// The session of `node-1`.
pub(crate) struct Session {
    directives: tonic::Streaming<v1::NodeDirective>,
    _reports: mpsc::Sender<v1::NodeReport>,
}

impl Session {
    pub(crate) async fn open(server: &Server) -> Self {
        let (reports, outgoing) = mpsc::channel(4);
        reports.send(register(1024)).await.unwrap();
        let mut uplink = grpc::node_uplink(grpc::connect_unix(&server.socket()).await.unwrap());
        let directives = uplink.session(ReceiverStream::new(outgoing)).await.unwrap().into_inner();
        let mut session = Self { directives, _reports: reports };
        session.next(|directive| matches!(directive, Directive::Registered(_)).then_some(())).await;
        session
    }

    /// Waits for a directive that `wanted` accepts.
    pub(crate) async fn next<T>(&mut self, wanted: impl Fn(Directive) -> Option<T>) -> T {
        let received = async {
            loop {
                let next =
                    self.directives.message().await.unwrap().expect("the session stays open");
                if let Some(found) = next.directive.and_then(&wanted) {
                    return found;
                }
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, received).await.expect("the directive arrives")
    }

    async fn revoked_names(&mut self) -> Vec<String> {
        let revocations = |directive: Directive| match directive {
            Directive::Revoked(received) => Some(received.revocations),
            _ => None,
        };
        self.next(revocations).await.into_iter().map(|one| one.name).collect()
    }
}

#[tokio::test]
async fn operator_label_survives_registration() {
    let server = Server::start().await;
    let mut admin = server.client().await;
    let _first = Session::open(&server).await;
    let request = v1::LabelNodeRequest {
        idempotency_key: key(),
        name: "node-1".into(),
        labels: vec!["zone=a".into()],
        ..Default::default()
    };
    let labelled = admin.label_node(request).await.unwrap().into_inner();
    assert_eq!(labelled.operator_labels, ["zone=a"]);
    let _second = Session::open(&server).await;
    let nodes = admin.list_nodes(v1::ListNodesRequest {}).await.unwrap().into_inner().nodes;
    assert!(nodes[0].epoch > labelled.epoch, "it has registered again");
    assert_eq!(nodes[0].operator_labels, ["zone=a"]);
}

#[tokio::test]
async fn nodes_receive_revocations() {
    let server = Server::start().await;
    let mut admin = server.client().await;
    let revoke = |name: &str| {
        let idempotency_key = key();
        let role = TokenRole::User.into();
        let name = name.to_owned();
        v1::RevokeAccessRequest { idempotency_key, role, name, force: true }
    };
    admin.revoke_access(revoke("ada")).await.unwrap();
    let mut node = Session::open(&server).await;
    assert_eq!(node.revoked_names().await, ["ada"], "when it registers");
    admin.revoke_access(revoke("bob")).await.unwrap();
    assert_eq!(node.revoked_names().await, ["ada", "bob"], "and whenever that changes");
}

#[tokio::test]
async fn removed_node_gets_rejoin_instructions() {
    let server = Server::start().await;
    let authority = CertificateAuthority::load(&server.data().join("ca")).unwrap();
    let ca = authority.certificate();
    let identity = Identity::new(ca.cluster(), Role::Node, "gone").unwrap();
    let own = LeafKey::generate().unwrap();
    let day = Duration::from_secs(24 * 3600);
    let csr = own.csr_pem().unwrap();
    let pem = own.to_pem();
    let past = SystemTime::now() - 3 * day;
    let former = authority.issue(&csr, &identity, past, day).unwrap();
    let refused = enroll::renew_expired(&server.endpoint(), ca, &pem, &former).await.unwrap_err();
    let text = refused.to_string();
    assert!(text.contains("`gone` was removed from the cluster"), "{text}");
    assert!(text.contains("new join token"), "{text}");
}
