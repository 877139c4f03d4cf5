//! Pushes to fake registries that disconnect, misreport, lose uploads, require authentication and
//! redirect.
#![expect(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use std::collections::BTreeSet;
use std::error::Error as _;
use std::fs;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{Semaphore, watch};
use towline_images::fixture::{Layer, Layout};
use towline_images::registry::{
    Credentials, PrivateRegistries, PullError, PullRequest, Puller, PushError, PushRequest, Pushed,
    Pusher, RetryPolicy,
};
use towline_images::{Digest, Store, import};

use crate::fake_registry::storage::Storage;
use crate::fake_registry::{Fake, Received, Reply};

macro_rules! needs_mksquashfs {
    () => {
        if std::process::Command::new("mksquashfs").arg("-version").output().is_err() {
            eprintln!("SKIPPED: mksquashfs (squashfs-tools) is not installed");
            return;
        }
    };
}

mod vendors;

/// Returns two layers, the second large enough for a chunked upload.
fn layout() -> Layout {
    let mut noise = 7u32;
    let content: Vec<u8> = std::iter::repeat_with(|| {
        noise = noise.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        noise.to_be_bytes()[0]
    })
    .take(3 << 20)
    .collect();
    let lower = Layer::new().file("lower", 0o644, b"lower").finish();
    let upper = Layer::new().file("upper", 0o644, &content).finish();
    Layout::new(vec![lower, upper])
}

/// A node that has the image.
struct Node {
    cache: tempfile::TempDir,
    pusher: Pusher,
    digest: Digest,
    /// Sizes of the image's blobs, by digest.
    blobs: Vec<(String, usize)>,
    /// Whether large blobs are sent in chunks from the start.
    chunked: bool,
}

impl Node {
    fn new() -> Node {
        Node::of(&layout())
    }

    fn of(layout: &Layout) -> Node {
        let cache = tempfile::tempdir().unwrap();
        let store = Store::open(cache.path()).unwrap();
        let digest = import(&store, &layout.archive()[..], &mut |_| {}).unwrap().digest;
        let pace = RetryPolicy {
            tries: 4,
            first_pause: Duration::from_millis(1),
            longest_pause: Duration::from_secs(30),
            ..RetryPolicy::default()
        };
        let (files, manifest) = layout.files();
        let blobs = files.iter().filter_map(|(path, bytes)| {
            let hex = path.strip_prefix("blobs/sha256/")?;
            (hex != manifest.hex()).then(|| (format!("sha256:{hex}"), bytes.len()))
        });
        let blobs = blobs.collect();
        Node {
            cache,
            pusher: Pusher { store, private: PrivateRegistries::Any, pace },
            digest,
            blobs,
            chunked: false,
        }
    }

    fn chunked() -> Node {
        Node { chunked: true, ..Node::new() }
    }

    /// Returns a node that does not retry.
    fn without_retries() -> Node {
        let mut node = Node::new();
        node.pusher.pace.tries = 1;
        node
    }

    fn largest(&self) -> (String, usize) {
        self.blobs.iter().max_by_key(|(_, size)| *size).unwrap().clone()
    }

    fn bytes(&self) -> usize {
        self.blobs.iter().map(|(_, size)| size).sum()
    }

    async fn push(&self, reference: impl Into<String>) -> Result<Pushed, PushError> {
        self.push_as(reference, None, &[]).await
    }

    async fn push_as(
        &self,
        reference: impl Into<String>,
        credentials: Option<Credentials>,
        mount_from: &[&str],
    ) -> Result<Pushed, PushError> {
        let request = PushRequest {
            digest: self.digest,
            reference: reference.into(),
            credentials,
            insecure: false,
            mount_from: mount_from.iter().map(|name| (*name).to_owned()).collect(),
        };
        let progress = watch::Sender::new(None);
        match NonZeroU64::new(64 << 20).filter(|_| self.chunked) {
            Some(size) => self.pusher.push_with_chunk_size(request, &progress, size).await,
            None => self.pusher.push(request, &progress).await,
        }
    }

    async fn refused(&self, reference: impl Into<String>) -> String {
        chain(&self.push(reference).await.unwrap_err())
    }
}

fn chain(error: &PushError) -> String {
    let source = error.source().map(|source| format!(": {source}"));
    format!("{error}{}", source.unwrap_or_default())
}

fn alice(password: &str) -> Option<Credentials> {
    Some(Credentials::Basic { username: "alice".into(), password: password.into() })
}

/// Returns a closure that counts its calls.
fn counter() -> impl Fn() -> usize {
    let count = AtomicUsize::new(0);
    move || count.fetch_add(1, Ordering::Relaxed)
}

/// Starts a registry that accepts every push.
async fn start_registry() -> (Storage, Fake) {
    let storage = Storage::default();
    let answers = storage.clone();
    (storage, Fake::start(move |seen| answers.answer(seen)).await)
}

fn methods(fake: &Fake, method: &str) -> usize {
    fake.seen("").iter().filter(|seen| seen.method == method).count()
}

#[tokio::test]
async fn push_round_trips_and_uploads_each_blob_once() {
    needs_mksquashfs!();
    let (storage, fake) = start_registry().await;
    let node = Node::new();
    let name = format!("{}/a/x:1", fake.address);
    let pushed = node.push(&name).await.unwrap();
    let bytes_sent = node.bytes() as u64;
    let expected = Pushed {
        digest: node.digest,
        reference: name.clone(),
        bytes_sent,
        blobs_sent: 3,
        blobs_there: 0,
        blobs_mounted: 0,
    };
    assert_eq!(pushed, expected);
    assert_eq!(storage.bytes_received(), node.bytes(), "no byte is sent twice");
    assert_eq!(storage.open(), 0);
    let manifest = storage.manifest("a/x", "1").unwrap();
    assert_eq!(Digest::of(&manifest), node.digest, "the manifest is unmodified");
    let seen = fake.seen("");
    assert!(seen.last().unwrap().path.contains("/manifests/1"), "the manifest is sent last");

    // A second push only checks the blobs and sends the manifest.
    let again = node.push(&name).await.unwrap();
    assert_eq!((again.blobs_sent, again.blobs_there, again.bytes_sent), (0, 3, 0));
    assert_eq!(storage.bytes_received(), node.bytes());
    // Push by digest instead of by tag.
    node.push(format!("{}/a/x@{}", fake.address, node.digest)).await.unwrap();
    assert!(storage.manifest("a/x", &node.digest.to_string()).is_some());

    let cache = tempfile::tempdir().unwrap();
    let store = Store::open(cache.path()).unwrap();
    let turns = Arc::new(Semaphore::new(1));
    let pace = RetryPolicy::default();
    let puller = Puller { store, turns, private: PrivateRegistries::Any, pace };
    let request = PullRequest { reference: name, credentials: None, insecure: false };
    let pulled = puller.pull(request, &watch::Sender::new(None)).await.unwrap();
    assert_eq!(pulled.digest, node.digest);
}

#[tokio::test]
async fn push_uploads_only_the_new_layer_and_config() {
    needs_mksquashfs!();
    let (storage, fake) = start_registry().await;
    let node = Node::new();
    node.push(format!("{}/x", fake.address)).await.unwrap();
    let mut more = layout();
    more.layers.push(Layer::new().file("more", 0o644, b"more").finish());
    let more = Node::of(&more);
    let bytes_received = storage.bytes_received();
    let pushed = more.push(format!("{}/x:2", fake.address)).await.unwrap();
    assert_eq!((pushed.blobs_sent, pushed.blobs_there), (2, 2));
    assert_eq!(
        storage.bytes_received() - bytes_received,
        usize::try_from(pushed.bytes_sent).unwrap()
    );
}

#[tokio::test]
async fn interrupted_transfer_resumes() {
    needs_mksquashfs!();
    let storage = Storage::default();
    let answers = storage.clone();
    let times = counter();
    let cut_at = 1 << 20;
    let fake = Fake::start_cutting(
        move |seen| answers.answer(seen),
        move |seen| (seen.method == "PATCH" && times() < 2).then_some(cut_at),
    )
    .await;
    let node = Node::chunked();
    let (_, size) = node.largest();
    node.push(format!("{}/x", fake.address)).await.unwrap();
    let patches: Vec<_> = fake.seen("").into_iter().filter(|s| s.method == "PATCH").collect();
    let ranges: Vec<_> = patches.iter().map(|seen| seen.header("content-range")).collect();
    let last = size - 1;
    let expected = [0, cut_at, 2 * cut_at].map(|from| format!("{from}-{last}"));
    assert_eq!(ranges, expected.each_ref().map(|range| Some(&range[..])));
    assert_eq!(storage.bytes_received(), node.bytes(), "no byte is sent twice");

    // When the retries run out, the error names the layer and no manifest is sent.
    let storage = Storage::default();
    let answers = storage.clone();
    let fake = Fake::start_cutting(
        move |seen| answers.answer(seen),
        move |seen| (seen.method == "PATCH").then_some(1000),
    )
    .await;
    let error = node.refused(format!("{}/x", fake.address)).await;
    assert!(error.contains("of layer 2 of 2"), "{error}");
    assert!(storage.manifest("x", "latest").is_none());
    assert_eq!(methods(&fake, "PATCH"), 4, "one request per allowed attempt");
}

#[tokio::test]
async fn any_request_may_fail_once() {
    needs_mksquashfs!();
    let node = Node::new();
    // Count the requests of a successful push.
    let (_, fake) = start_registry().await;
    node.push(format!("{}/x", fake.address)).await.unwrap();
    let count = fake.seen("").len();
    assert!(count >= 11, "{count}");
    for nth in 0..count {
        for kind in ["refused", "lost before", "lost after"] {
            let storage = Storage::default();
            let answers = storage.clone();
            let times = counter();
            let fake = Fake::start(move |seen| match (times() == nth, kind) {
                (true, "refused") => Reply::new(500, ""),
                (true, "lost before") => Reply::default(),
                (true, _) => {
                    answers.answer(seen);
                    Reply::default()
                }
                (false, _) => answers.answer(seen),
            })
            .await;
            let pushed = node.push(format!("{}/x", fake.address)).await;
            let pushed = pushed.unwrap_or_else(|e| panic!("{nth} {kind}: {}", chain(&e)));
            assert_eq!(pushed.digest, node.digest);
            assert!(storage.manifest("x", "latest").is_some(), "{nth} {kind}");
            let requests = fake.seen("").len();
            assert!(requests <= count + 5, "{nth} {kind}: {requests} for {count}");
            assert!(storage.bytes_received() <= 2 * node.bytes(), "{nth} {kind}");
        }
    }
}

#[tokio::test]
async fn partly_accepted_chunk_is_continued() {
    needs_mksquashfs!();
    let storage = Storage::default();
    let answers = storage.clone();
    let most = 700_000;
    let fake = Fake::start(move |seen| {
        let mut seen = seen.clone();
        if seen.method == "PATCH" {
            seen.body.truncate(most);
        }
        answers.answer(&seen)
    })
    .await;
    let node = Node::chunked();
    node.push(format!("{}/x", fake.address)).await.unwrap();
    assert_eq!(methods(&fake, "PATCH"), node.largest().1.div_ceil(most));
    assert_eq!(storage.bytes_received(), node.bytes());

    // A push to a registry that accepts no bytes fails.
    let answers = Storage::default();
    let fake = Fake::start(move |seen| match &seen.method[..] {
        "PATCH" => answers.answer(&Received { body: Vec::new(), ..seen.clone() }),
        _ => answers.answer(seen),
    })
    .await;
    let error = node.refused(format!("{}/x", fake.address)).await;
    assert!(error.contains("ended the transfer of layer 2 of 2 after 0 of"), "{error}");
    assert_eq!(methods(&fake, "PATCH"), 4);
}

#[tokio::test]
async fn discarded_upload_restarts() {
    needs_mksquashfs!();
    let node = Node::chunked();
    for status in [404, 416] {
        let storage = Storage::default();
        let answers = storage.clone();
        let times = counter();
        let fake = Fake::start(move |seen| {
            if seen.method == "PATCH" && times() == 0 {
                answers.discard_uploads();
                return Reply::new(status, "");
            }
            answers.answer(seen)
        })
        .await;
        node.push(format!("{}/x", fake.address)).await.unwrap();
        assert!(storage.manifest("x", "latest").is_some());
        assert_eq!(methods(&fake, "PATCH"), 2, "{status}");
    }
    // A range that is always rejected is not retried forever.
    let answers = Storage::default();
    let fake = Fake::start(move |seen| match &seen.method[..] {
        "PATCH" => Reply::new(416, r#"{"errors":[{"message":"range invalid"}]}"#),
        _ => answers.answer(seen),
    })
    .await;
    let error = node.refused(format!("{}/x", fake.address)).await;
    assert!(error.contains("returned HTTP 416") && error.contains("(range invalid)"), "{error}");
    assert_eq!(methods(&fake, "PATCH"), 2);
}

#[tokio::test]
async fn rate_limits_are_retried_up_to_the_maximum_backoff() {
    needs_mksquashfs!();
    let storage = Storage::default();
    let answers = storage.clone();
    let times = counter();
    let fake = Fake::start(move |seen| match times() % 3 {
        0 => Reply::new(429, "").with("retry-after", "0"),
        _ => answers.answer(seen),
    })
    .await;
    let node = Node::new();
    node.push(format!("{}/x", fake.address)).await.unwrap();
    assert!(storage.manifest("x", "latest").is_some());

    let answers = Storage::default();
    let body = r#"{"errors":[{"message":"too many pushes"}]}"#;
    let fake = Fake::start(move |seen| match &seen.method[..] {
        "POST" => Reply::new(429, body).with("retry-after", "21600"),
        _ => answers.answer(seen),
    })
    .await;
    let error = node.refused(format!("{}/x", fake.address)).await;
    assert!(error.contains("retry in 21600 s") && error.contains("too many pushes"), "{error}");
}

#[tokio::test]
async fn manifest_digest_mismatch_is_an_error() {
    needs_mksquashfs!();
    let node = Node::new();
    let answers = Storage::default();
    let other = Digest::of(b"other").to_string();
    let said = other.clone();
    let fake = Fake::start(move |seen| {
        let mut reply = answers.answer(seen);
        if seen.method == "PUT" && seen.path.contains("/manifests/") {
            reply.headers = vec![("docker-content-digest".into(), said.clone())];
        }
        reply
    })
    .await;
    let error = node.push(format!("{}/x", fake.address)).await.unwrap_err();
    assert!(matches!(error, PushError::OtherDigest { .. }), "{error}");
    assert!(error.to_string().contains(&other), "{error}");

    let error = node.push(format!("{}/x@{other}", fake.address)).await.unwrap_err();
    assert!(matches!(error, PushError::NamedByDigest { .. }), "{error}");
}

#[tokio::test]
async fn errors_quote_the_registrys_message() {
    needs_mksquashfs!();
    let node = Node { chunked: true, ..Node::without_retries() };
    let said = r#"{"errors":[{"code":"DENIED","message":"no way"}]}"#;
    for (on, status, expected) in [
        ("POST", 403, "requires a login to push to x (no way): run `docker login 127.0.0.1"),
        ("PUT", 403, "requires a login to push to x (no way)"),
        ("POST", 404, "no writable repository x (no way)"),
        ("POST", 405, "returned HTTP 405 for layer"),
        ("POST", 200, "unexpected status 200"),
        ("PATCH", 413, "returned HTTP 413 for layer 2 of 2 (no way)"),
        ("POST", 307, "returned HTTP 307"),
        ("HEAD", 500, "returned HTTP 500"),
    ] {
        let storage = Storage::default();
        let answers = storage.clone();
        let fake = Fake::start(move |seen| {
            if seen.method != on {
                answers.answer(seen)
            } else if on == "HEAD" {
                Reply::new(status, "")
            } else {
                Reply::new(status, said).with("location", "/elsewhere")
            }
        })
        .await;
        let error = node.refused(format!("{}/x", fake.address)).await;
        assert!(error.contains(expected), "{on} {status}: {error}");
        assert!(storage.manifest("x", "latest").is_none());
    }
    let answers = Storage::default();
    let fake = Fake::start(move |seen| {
        if seen.method == "POST" {
            Reply::new(403, said)
        } else if seen.header("authorization").is_none() {
            Reply::new(401, "").with("www-authenticate", "Basic realm=\"r\"")
        } else {
            answers.answer(seen)
        }
    })
    .await;
    let error = node.push_as(format!("{}/x", fake.address), alice("s3cret"), &[]).await;
    let error = chain(&error.unwrap_err());
    assert!(error.contains("denied push access to x"), "{error}");
    assert!(error.contains("(no way)") && !error.contains("s3cret"), "{error}");
}

#[tokio::test]
async fn expired_token_is_renewed_with_push_scope() {
    needs_mksquashfs!();
    let times = counter();
    let tokens = Fake::start(move |seen| match seen.header("authorization") {
        // alice:s3cret
        Some("Basic YWxpY2U6czNjcmV0") => Reply::new(200, format!(r#"{{"token":"t{}"}}"#, times())),
        _ => Reply::new(401, ""),
    })
    .await;
    let storage = Storage::default();
    let answers = storage.clone();
    let realm = tokens.address.clone();
    let fake = Fake::start(move |seen| {
        // Each successive kind of request requires a new token.
        let wanted = match (&seen.method[..], seen.path.contains("/manifests/")) {
            ("PUT", true) => "Bearer t2",
            ("PATCH" | "PUT", _) => "Bearer t1",
            _ => "Bearer t",
        };
        if seen.header("authorization").is_some_and(|shown| shown.starts_with(wanted)) {
            return answers.answer(seen);
        }
        // Like Docker's registry, name only the request's scope, and none for `/v2/`.
        let scope = if seen.path == "/v2/" { "" } else { r#",scope="repository:x:pull""# };
        let challenge = format!(r#"Bearer realm="http://{realm}/token",service="reg"{scope}"#);
        Reply::new(401, "").with("www-authenticate", challenge)
    })
    .await;
    let node = Node::new();
    let name = format!("{}/x", fake.address);
    let base = format!("{}/base:1", fake.address);
    let pushed = node.push_as(&name, alice("s3cret"), &[&base]).await.unwrap();
    assert_eq!(pushed.blobs_sent, 3);
    assert!(storage.manifest("x", "latest").is_some());
    let asked = tokens.seen("/token");
    assert!(asked.len() <= 4, "{} tokens", asked.len());
    for seen in &asked {
        assert!(seen.path.contains("scope=repository%3Ax%3Apull%2Cpush"), "{}", seen.path);
        assert!(seen.path.contains("scope=repository%3Abase%3Apull"), "{}", seen.path);
    }
    let error = chain(&node.push_as(&name, alice("wrong"), &[]).await.unwrap_err());
    assert!(error.contains("denied push access") && !error.contains("wrong"), "{error}");
}

#[tokio::test]
async fn token_request_falls_back_to_the_required_scope() {
    needs_mksquashfs!();
    let tokens = Fake::start(|seen| {
        if seen.path.contains("base") {
            Reply::new(403, "")
        } else {
            Reply::new(200, r#"{"token":"t"}"#)
        }
    })
    .await;
    let storage = Storage::default();
    let answers = storage.clone();
    let realm = tokens.address.clone();
    let fake = Fake::start(move |seen| match seen.header("authorization") {
        Some("Bearer t") if !seen.path.contains("from=") => answers.answer(seen),
        _ => Reply::new(401, "")
            .with("www-authenticate", format!(r#"Bearer realm="http://{realm}/token""#)),
    })
    .await;
    let node = Node::new();
    let base = format!("{}/base:1", fake.address);
    let pushed = node.push_as(format!("{}/x", fake.address), None, &[&base]).await.unwrap();
    assert_eq!((pushed.blobs_sent, pushed.blobs_mounted), (3, 0));
    assert!(storage.manifest("x", "latest").is_some());
}

#[tokio::test]
async fn layers_are_mounted_from_other_repositories() {
    needs_mksquashfs!();
    let (storage, fake) = start_registry().await;
    let node = Node::new();
    let (files, _) = layout().files();
    let (largest, size) = node.largest();
    let path = format!("blobs/{}", largest.replace(':', "/"));
    let bytes = &files.iter().find(|(name, _)| *name == path).unwrap().1;
    storage.put("two", bytes);
    let names = ["one:1", "two:1", "three:1"].map(|name| format!("{}/{name}", fake.address));
    let names: Vec<_> = names.iter().map(|name| &name[..]).chain(["other.io/two:1"]).collect();
    let name = format!("{}/x", fake.address);
    let pushed = node.push_as(&name, None, &names).await.unwrap();
    assert_eq!((pushed.blobs_mounted, pushed.blobs_sent), (1, 2));
    assert_eq!(storage.bytes_received(), node.bytes() - size, "the mounted blob was not uploaded");
    assert_eq!(storage.open(), 0, "uploads opened by failed mounts are cancelled");
    let asked = fake.seen("from=");
    assert!(asked.iter().all(|seen| !seen.path.contains("other")), "{asked:?}");
    assert!(asked.len() <= 9, "{}", asked.len());
    let froms: BTreeSet<_> =
        asked.iter().filter(|seen| seen.path.contains(&largest)).map(|seen| &seen.path).collect();
    assert!(froms.len() <= 2, "mounting stops at the first success: {froms:?}");
}

#[tokio::test]
async fn upload_to_another_origin_omits_credentials() {
    needs_mksquashfs!();
    let storage = Storage::default();
    let answers = storage.clone();
    let store = Fake::start(move |seen| {
        let path = seen.path.replace("/store/", "/v2/");
        let mut reply = answers.answer(&Received { path, ..seen.clone() });
        for (name, value) in &mut reply.headers {
            if name == "location" {
                *value = value.replace("/v2/", "/store/");
            }
        }
        reply
    })
    .await;
    let answers = storage.clone();
    let elsewhere = store.address.clone();
    let fake = Fake::start(move |seen| {
        if seen.header("authorization").is_none() {
            return Reply::new(401, "").with("www-authenticate", "Basic realm=\"r\"");
        }
        let mut reply = answers.answer(seen);
        for (name, value) in &mut reply.headers {
            if name == "location" {
                *value = format!("http://eve:hers@{elsewhere}{}", value.replace("/v2/", "/store/"));
            }
        }
        reply
    })
    .await;
    let node = Node::new();
    let name = format!("{}/x", fake.address);
    node.push_as(&name, alice("s3cret"), &[]).await.unwrap();
    assert!(storage.manifest("x", "latest").is_some());
    let stored = store.seen("/store/");
    assert!(stored.len() >= 3, "{}", stored.len());
    assert!(stored.iter().all(|seen| seen.header("authorization").is_none()), "{stored:?}");
    assert!(fake.seen("digest=").is_empty());
}

#[tokio::test]
async fn upload_locations_obey_the_address_policy() {
    if !towline_test_support::is_offline() {
        return;
    }
    needs_mksquashfs!();
    for (location, expected) in [
        ("http://169.254.169.254/latest/meta-data", "link-local"),
        ("file:///etc/passwd", "upload location is not an https URL"),
        ("http://", "upload location is not a valid URL"),
        ("", "has no Location header"),
    ] {
        let answers = Storage::default();
        let fake = Fake::start(move |seen| match &seen.method[..] {
            "POST" if location.is_empty() => Reply::new(202, ""),
            "POST" => Reply::new(202, "").with("location", location),
            _ => answers.answer(seen),
        })
        .await;
        let error = Node::without_retries().refused(format!("{}/x", fake.address)).await;
        assert!(error.contains(expected), "{location}: {error}");
    }
}

#[tokio::test]
async fn corrupt_blob_upload_never_completes() {
    needs_mksquashfs!();
    let node = Node::new();
    for (name, size) in &node.blobs {
        let path = node.cache.path().join("images/blobs/sha256").join(&name["sha256:".len()..]);
        let good = fs::read(&path).unwrap();
        for at in [0, size - 1] {
            let storage = Storage::default();
            let answers = storage.clone();
            let fake = Fake::start(move |seen| answers.answer(seen)).await;
            let mut bad = good.clone();
            bad[at] ^= 1;
            fs::write(&path, &bad).unwrap();
            let error = node.refused(format!("{}/x", fake.address)).await;
            assert!(error.contains("is damaged on this node"), "{name} {at}: {error}");
            assert!(error.contains(path.to_str().unwrap()), "{error}");
            assert!(storage.manifest("x", "latest").is_none());
            let put = fake.seen("digest=");
            assert!(put.iter().all(|seen| !seen.path.contains(&name["sha256:".len()..])));
        }
        fs::write(&path, &good[1..]).unwrap();
        let (storage, fake) = start_registry().await;
        let error = node.refused(format!("{}/x", fake.address)).await;
        assert!(error.contains("is damaged on this node"), "{error}");
        fs::remove_file(&path).unwrap();
        let error = node.refused(format!("{}/x", fake.address)).await;
        assert!(error.contains("is missing on this node"), "{error}");
        assert!(fake.seen("").is_empty() && storage.blobs() == 0, "no request is sent");
        fs::write(&path, &good).unwrap();
    }
    let (_, fake) = start_registry().await;
    node.push(format!("{}/x", fake.address)).await.unwrap();
}

#[tokio::test]
async fn unanswered_upload_times_out() {
    needs_mksquashfs!();
    let answers = Storage::default();
    let fake = Fake::start(move |seen| match &seen.method[..] {
        "PUT" => Reply { stall: Some(0), ..Reply::default() },
        _ => answers.answer(seen),
    })
    .await;
    let mut node = Node::without_retries();
    node.pusher.pace.read = Duration::from_millis(200);
    node.pusher.pace.window = Duration::from_millis(200);
    node.pusher.pace.settle = Duration::from_millis(200);
    let error = node.refused(format!("{}/x", fake.address)).await;
    assert!(error.contains("is too slow: no response to the upload"), "{error}");
}

#[tokio::test]
async fn shared_node_reaches_only_listed_private_registries() {
    needs_mksquashfs!();
    let (_, fake) = start_registry().await;
    let mut node = Node::new();
    node.pusher.private = PrivateRegistries::Only(Vec::new());
    let name = format!("{}/x", fake.address);
    let error = node.refused(&name).await;
    assert!(error.contains("loopback") && error.contains("private_registries"), "{error}");
    assert!(fake.seen("").is_empty(), "no request is sent");
    node.pusher.private = PrivateRegistries::Only(vec![fake.address.clone()]);
    node.push(&name).await.unwrap();
}
