//! The keys and tickets of checkpoints, tested through the real binary's sockets.
#![allow(clippy::unwrap_used, reason = "a test's helpers fail the test")]

use prost::Message as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use towline_proto::v1::node_directive::Directive;
use towline_proto::v1::node_report::Report;
use towline_proto::v1::report_checkpoint_request::Outcome;
use towline_proto::v1::{self, TokenRole};
use towline_rpc::grpc;

use crate::common::{Server, key, register, spec};
use crate::service::enrolled;

/// Registers a node that supports checkpoints. Its session lasts as long as the result.
async fn open_session(server: &Server, name: &str, embedded: bool) -> impl Sized + use<> {
    let mut report = register(1024);
    if let Some(Report::Register(node)) = &mut report.report {
        name.clone_into(&mut node.name);
        node.embedded = embedded;
        node.features = vec![v1::NodeFeature::Checkpoints.into()];
    }
    let (reports, outgoing) = mpsc::channel(4);
    reports.send(report).await.unwrap();
    let mut uplink = grpc::node_uplink(grpc::connect_unix(&server.socket()).await.unwrap());
    let mut directives = uplink.session(ReceiverStream::new(outgoing)).await.unwrap().into_inner();
    let first = directives.message().await.unwrap().unwrap().directive;
    assert!(matches!(first, Some(Directive::Registered(_))), "{first:?}");
    (reports, directives)
}

#[tokio::test]
async fn a_key_belongs_to_one_lineage_and_a_ticket_opens_only_its_objects() {
    let server = Server::start().await;
    let mut admin = server.client().await;
    let (_, mut home) = enrolled(&server, TokenRole::Node, "home").await;
    let (_, mut peer) = enrolled(&server, TokenRole::Node, "peer").await;
    let _home = open_session(&server, "home", true).await;
    let mut orders = Vec::new();
    for name in ["one", "two"] {
        let create = v1::CreateSandboxRequest { idempotency_key: key(), spec: Some(spec(name)) };
        let sandbox_id = admin.create_sandbox(create).await.unwrap().into_inner().id;
        let order = v1::CreateCheckpointRequest {
            idempotency_key: key(),
            sandbox_id,
            name: name.into(),
            ..Default::default()
        };
        orders.push(admin.create_checkpoint(order).await.unwrap().into_inner());
    }
    let open =
        |number: usize| v1::OpenCheckpointRequest { checkpoint_id: orders[number].id.clone() };
    let first = home.open_checkpoint(open(0)).await.unwrap().into_inner().keys;
    let second = home.open_checkpoint(open(1)).await.unwrap().into_inner().keys;
    let lineage = orders[0].sandbox_id.clone();
    assert_eq!((first.len(), &first[0].lineage, first[0].key.len()), (1, &lineage, 32));
    assert_ne!(first[0].key, second[0].key);

    let _peer = open_session(&server, "peer", false).await;
    assert_eq!(peer.open_checkpoint(open(0)).await.unwrap_err().code(), Code::NotFound);
    let part = v1::CheckpointPart {
        lineage: lineage.clone(),
        manifest: vec![1; 32],
        ..Default::default()
    };
    let outcome =
        Some(Outcome::Taken(v1::CheckpointTaken { parts: vec![part], ..Default::default() }));
    let report =
        v1::ReportCheckpointRequest { checkpoint_id: orders[0].id.clone(), outcome, fetch_id: 0 };
    home.report_checkpoint(report).await.unwrap();
    let opened = peer.open_checkpoint(open(0)).await.unwrap().into_inner();
    assert!(opened.keys.is_empty(), "a copy needs no key");
    let [source] = &opened.sources[..] else { panic!("{opened:?}") };
    let signed = v1::SignedTicket::decode(&source.ticket[..]).unwrap();
    let ticket = v1::Ticket::decode(&signed.ticket[..]).unwrap();
    assert_eq!((&ticket.node_id, &ticket.lineages), (&orders[0].node_id, &vec![lineage]));
    assert_eq!((ticket.sandbox_id.len(), ticket.purpose.as_str()), (0, "checkpoint"));
}
