//! Access to the objects of a node's checkpoints.

use std::io::Read as _;
use std::os::unix::fs::FileExt as _;

use towline_checkpoints::{Capture, Key, Lineage, Progress, Store};
use towline_proto::frame::FrameKind;
use towline_proto::v1::stream_open::Kind;
use towline_proto::v1::{
    CheckpointObjectOpen, Desired, FlushOpen, ImageExportOpen, Phase, PingOpen, StreamError,
    StreamErrorCode, StreamOpen, Ticket,
};

use crate::node_support::{TestNode, desired};

#[tokio::test(flavor = "multi_thread")]
async fn a_ticket_for_lineages_opens_their_objects_and_nothing_else() {
    let Some(mut node) = TestNode::new().await else { return };
    let store = Store::open(&node.data().join("checkpoints")).unwrap();
    let file = tempfile::tempfile().unwrap();
    let lineage = Lineage([1; 16]);
    file.write_all_at(&vec![7; 1 << 20], 0).unwrap();
    let range = 0..1 << 20;
    let attachments = &[];
    let capture =
        Capture { lineage, file: &file, range, parent: None, parent_file: None, attachments };
    let key = Key::try_from(&[2; 32][..]).unwrap();
    let manifest = store.write_part(&key, &capture, &Progress::default()).unwrap().part.manifest;
    let mut stored = Vec::new();
    store.open_object(lineage, manifest).unwrap().read_to_end(&mut stored).unwrap();
    drop(store);
    node.start();
    node.control.set_desired(vec![desired(1, 1, Desired::Running)]);
    node.control.until(1, 1, Phase::Running).await;
    let laptop = node.laptop().await;
    let first_frame = async |ticket: &Ticket, kind| {
        let ticket = node.control.signer.sign(ticket);
        let open = StreamOpen { ticket, kind: Some(kind), ..StreamOpen::default() };
        laptop.open(&open).await.reader.next().await.unwrap().unwrap()
    };
    let object = || {
        let lineage = lineage.0.to_vec();
        let digest = manifest.0.to_vec();
        Kind::CheckpointObject(CheckpointObjectOpen { lineage, digest, offset: 5 })
    };
    let of_sandbox = node.ticket(&laptop, 1);
    let of_images = Ticket { sandbox_id: vec![], ..of_sandbox.clone() };
    let of_lineage = |byte| Ticket {
        lineages: vec![vec![byte; 16]],
        purpose: "checkpoint".into(),
        ..of_images.clone()
    };
    let data = first_frame(&of_lineage(1), object()).await;
    assert!(data.is(FrameKind::ExportData) && data.body == stored[5..]);
    for (ticket, kind, code) in [
        (&of_lineage(2), object(), StreamErrorCode::Ticket),
        (&of_sandbox, object(), StreamErrorCode::Ticket),
        (&of_images, object(), StreamErrorCode::Ticket),
        (&of_lineage(1), Kind::ImageExport(ImageExportOpen::default()), StreamErrorCode::Ticket),
        (&of_lineage(1), Kind::Ping(PingOpen::default()), StreamErrorCode::Ticket),
        (&of_sandbox, Kind::Flush(FlushOpen {}), StreamErrorCode::Unsupported),
    ] {
        let refusal = first_frame(ticket, kind.clone()).await;
        assert!(refusal.is(FrameKind::Error), "{kind:?}");
        assert_eq!(refusal.decode::<StreamError>().unwrap().code(), code, "{kind:?}");
    }
}
