//! Two tenants in one store: naming the other's content by digest does not obtain it.
#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use std::sync::Arc;

use tokio::sync::{Semaphore, watch};
use towline_images::fixture::{Compression, Layer, Layout, archive_of};
use towline_images::registry::{PrivateRegistries, PullError, PullRequest, Puller, RetryPolicy};
use towline_images::{Digest, ImageError, Imported, Store, artifact, import};

use crate::fake_registry::{Fake, Image};

type Files = Vec<(String, Vec<u8>)>;

fn layer(content: &[u8]) -> Vec<u8> {
    Layer::new().file("file", 0o644, content).finish()
}

/// Returns an uncompressed image, so that a layer's blob digest equals its diff id.
fn private_image() -> Layout {
    Layout { compression: Compression::Plain, ..Layout::new(vec![layer(b"private")]) }
}

/// A store that holds Alice's image, with her handle and Bob's.
fn stores() -> Option<(tempfile::TempDir, Store, Store)> {
    if !crate::import::has_tools() {
        return None;
    }
    let cache = tempfile::tempdir().unwrap();
    let store = Store::open(cache.path()).unwrap();
    let alice = store.for_tenant("alice");
    let bob = store.for_tenant("bob");
    import_files(&alice, &private_image().files().0).unwrap();
    Some((cache, alice, bob))
}

fn import_files(store: &Store, files: &Files) -> Result<Imported, ImageError> {
    import(store, &archive_of(files)[..], &mut |_| {})
}

async fn pull(store: &Store, image: Image, version: &str) -> Result<Imported, PullError> {
    let fake = Fake::start(move |seen| image.answer(seen)).await;
    let store = store.clone();
    let turns = Arc::new(Semaphore::new(1));
    let pace = RetryPolicy { tries: 1, ..RetryPolicy::default() };
    let puller = Puller { store, turns, private: PrivateRegistries::Any, pace };
    let reference = format!("{}/x{version}", fake.address);
    let request = PullRequest { reference, credentials: None, insecure: false };
    puller.pull(request, &watch::Sender::new(None)).await
}

/// The private image with each of its blobs left out in turn.
fn incomplete_images() -> Vec<Image> {
    let whole = Image::new(&private_image());
    let blobs = whole.files.iter().filter(|(path, _)| path.starts_with("blobs/"));
    let without = |(missing, _): &(String, Vec<u8>)| {
        let mut image = whole.clone();
        image.files.retain(|(path, _)| path != missing);
        image
    };
    blobs.map(without).collect()
}

/// A complete image whose config claims the private layer's diff id for a layer with other content.
fn image_with_wrong_diff_id() -> Image {
    let private = layer(b"private");
    let other = layer(b"unknown");
    let (files, old_manifest) = private_image().files();
    let replace = |bytes: &[u8], from: Digest, to: Digest| {
        String::from_utf8_lossy(bytes).replace(&from.hex(), &to.hex()).into_bytes()
    };
    let path = |bytes: &[u8]| format!("blobs/sha256/{}", Digest::of(bytes).hex());
    let (_, manifest) = files.iter().find(|(_, bytes)| Digest::of(bytes) == old_manifest).unwrap();
    let manifest = replace(manifest, Digest::of(&private), Digest::of(&other));
    let digest = Digest::of(&manifest);
    let changed = files.into_iter().map(|(name, bytes)| match Digest::of(&bytes) {
        _ if name == "index.json" => (name, replace(&bytes, old_manifest, digest)),
        _ if bytes == private => (path(&other), other.clone()),
        found if found == old_manifest => (path(&manifest), manifest.clone()),
        _ => (name, bytes),
    });
    Image { files: changed.collect(), manifest: digest.to_string() }
}

#[test]
fn an_import_must_contain_the_blobs_that_its_tenant_has_not_supplied() {
    let Some((_cache, alice, bob)) = stores() else { return };
    for image in incomplete_images() {
        let refused = import_files(&bob, &image.files);
        assert!(matches!(refused, Err(ImageError::MissingBlob { .. })), "{refused:?}");
        import_files(&alice, &image.files).unwrap();
    }
    let (mut files, digest) = private_image().files();
    assert_eq!(files[0].1, layer(b"private"));
    files[0].1 = layer(b"unknown");
    let refused = import_files(&bob, &files);
    assert!(matches!(refused, Err(ImageError::WrongDigest { .. })), "{refused:?}");
    assert_eq!(import_files(&bob, &private_image().files().0).unwrap().digest, digest);
}

#[tokio::test]
async fn a_pull_must_download_the_blobs_that_its_tenant_has_not_supplied() {
    let version = format!("@{}", private_image().files().1);
    for image in incomplete_images() {
        let Some((_cache, alice, bob)) = stores() else { return };
        let refused = pull(&bob, image.clone(), &version).await;
        assert!(matches!(refused, Err(PullError::NotFound { .. })), "{refused:?}");
        pull(&alice, image, &version).await.unwrap();
        pull(&bob, Image::new(&private_image()), &version).await.unwrap();
    }
}

#[tokio::test]
async fn a_wrong_diff_id_does_not_select_another_tenants_layer_disk() {
    let Some((_cache, _alice, bob)) = stores() else { return };
    let image = image_with_wrong_diff_id();
    let refused = import_files(&bob, &image.files);
    assert!(matches!(refused, Err(ImageError::WrongDigest { .. })), "{refused:?}");
    let refused = pull(&bob, image, "").await;
    let is_wrong = matches!(refused, Err(PullError::Image(ImageError::WrongDigest { .. })));
    assert!(is_wrong, "{refused:?}");
    assert_eq!(bob.list().unwrap().len(), 1);
}

#[test]
fn an_artifact_from_another_node_cannot_refer_to_a_blob_that_it_has_not_sent() {
    let Some((_cache, _alice, bob)) = stores() else { return };
    let private = layer(b"private");
    let descriptor = |blob: &[u8]| {
        serde_json::json!({
            "mediaType": "application/octet-stream",
            "digest": Digest::of(blob).to_string(),
            "size": blob.len(),
        })
    };
    let manifest = serde_json::json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": descriptor(b"{}"),
        "layers": [descriptor(&private)],
    });
    let manifest = manifest.to_string().into_bytes();
    let root = Digest::of(&manifest);

    let mut files: Files = vec![("manifest".into(), manifest), ("config".into(), b"{}".to_vec())];
    let refusal = artifact::import(&bob, &root, &archive_of(&files)[..]);
    assert!(matches!(refusal, Err(ImageError::MissingBlob { .. })), "{refusal:?}");
    assert!(!artifact::has(&bob, &root));

    files.push(("layer".into(), private));
    artifact::import(&bob, &root, &archive_of(&files)[..]).unwrap();
}
