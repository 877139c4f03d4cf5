//! Pushes to registries and gateways that restrict the size or kind of upload requests.

use super::*;
use crate::fake_registry::vendors::Vendor;

const MIB: usize = 1 << 20;

/// Returns a node whose image has a layer of a little over 5 MiB.
fn node() -> Node {
    let mut layout = Layout::new(vec![Layer::new().file("f", 0o644, &vec![7; 5 * MIB]).finish()]);
    layout.compression = towline_images::fixture::Compression::Plain;
    Node::of(&layout)
}

#[tokio::test]
async fn a_blob_is_sent_in_one_request() {
    needs_mksquashfs!();
    let node = node();
    for vendor in [Vendor::Ghcr, Vendor::ArtifactRegistry, Vendor::Ecr] {
        let storage = Storage::default();
        let answers = storage.clone();
        let fake = Fake::start(move |seen| vendor.answer(&answers, seen)).await;
        node.push(format!("{}/x", fake.address)).await.unwrap();
        assert!(storage.manifest("x", "latest").is_some(), "{vendor:?}");
        assert_eq!((methods(&fake, "PATCH"), storage.bytes_received()), (0, node.bytes()));
    }
}

#[tokio::test]
async fn a_size_limit_leads_to_chunks_that_fit() {
    needs_mksquashfs!();
    let node = node();
    for vendor in [Vendor::Ghcr, Vendor::Ecr] {
        let storage = Storage::default();
        let answers = storage.clone();
        let fake = Fake::start(move |seen| {
            if seen.body.len() > MIB {
                Reply::new(413, "<html>Request Entity Too Large</html>")
            } else {
                vendor.answer(&answers, seen)
            }
        })
        .await;
        node.push(format!("{}/x", fake.address)).await.unwrap();
        assert!(storage.manifest("x", "latest").is_some(), "{vendor:?}");
        assert_eq!((storage.bytes_received(), storage.open()), (node.bytes(), 0), "{vendor:?}");
    }
    // A limit below the smallest chunk is reported.
    let answers = Storage::default();
    let fake = Fake::start(move |seen| {
        if seen.body.len() > 1000 { Reply::new(413, "") } else { answers.answer(seen) }
    })
    .await;
    let error = node.push(format!("{}/x", fake.address)).await.unwrap_err();
    assert!(matches!(error, PushError::Registry(PullError::Status { status: 413, .. })), "{error}");
}

#[tokio::test]
async fn interrupted_uploads_try_chunks_and_return_to_one_request() {
    needs_mksquashfs!();
    let node = node();
    for (vendor, whole) in [(Vendor::Ghcr, 3), (Vendor::ArtifactRegistry, 3), (Vendor::Ecr, 2)] {
        let storage = Storage::default();
        let answers = storage.clone();
        let times = counter();
        let fake = Fake::start_cutting(
            move |seen| if seen.cut { Reply::default() } else { vendor.answer(&answers, seen) },
            move |seen| (seen.method == "PUT" && times() < 2).then_some(MIB),
        )
        .await;
        node.push(format!("{}/x", fake.address)).await.unwrap();
        assert!(storage.manifest("x", "latest").is_some(), "{vendor:?}");
        let puts = fake.seen("digest=").into_iter().filter(|seen| seen.body.len() >= MIB);
        assert_eq!((puts.count(), methods(&fake, "PATCH")), (whole, 1), "{vendor:?}");
    }
}
