//! Pulls from registries and token services that behave as well-known ones do.

use super::*;

/// Starts a registry that requires the token `t0ken` from `realm`, and whose challenges name
/// `scope`.
async fn registry(realm: &Fake, scope: &'static str) -> Fake {
    let image = Image::new(&layout());
    let realm = realm.address.clone();
    Fake::start(move |seen| match seen.header("authorization") {
        Some("Bearer t0ken") => image.answer(seen),
        _ => Reply::new(401, "").with(
            "www-authenticate",
            format!(r#"Bearer realm="http://{realm}/token",scope="{scope}""#),
        ),
    })
    .await
}

fn token() -> Reply {
    Reply::new(200, r#"{"token":"t0ken"}"#)
}

#[tokio::test]
async fn a_redirect_to_another_registry_is_answered_anonymously() {
    needs_mksquashfs!();
    let times = counter();
    let tokens =
        Fake::start(move |_| if times() == 0 { Reply::new(401, "") } else { token() }).await;
    let target = registry(&tokens, "repository:renamed:pull").await;
    let moved = target.address.clone();
    let gateway = Fake::start(move |seen| match seen.header("authorization") {
        None => Reply::new(401, "").with("www-authenticate", "Basic realm=\"r\""),
        Some(_) => Reply::new(307, "").with("location", format!("http://{moved}{}", seen.path)),
    })
    .await;
    let node = Node::new();
    let name = format!("{}/x", gateway.address);
    let error = node.pull_as(&name, alice("s3cret")).await.unwrap_err();
    assert!(error.to_string().contains(&format!("name at {}", target.address)), "{error}");
    assert!(node.has(&node.pull_as(&name, alice("s3cret")).await.unwrap()));
    let asked = tokens.seen("scope=repository%3Arenamed%3Apull");
    assert_eq!(asked.len(), 2, "the token is reused");
    for seen in asked.iter().chain(&target.seen("")) {
        assert!(matches!(seen.header("authorization"), None | Some("Bearer t0ken")), "{seen:?}");
    }
}

#[tokio::test]
async fn the_placeholder_scope_of_the_first_challenge_is_ignored() {
    needs_mksquashfs!();
    let tokens = Fake::start(|_| token()).await;
    let fake = registry(&tokens, "repository:user/image:pull").await;
    Node::new().pull(format!("{}/x", fake.address)).await.unwrap();
    let asked: Vec<_> = tokens.seen("").into_iter().map(|seen| seen.path).collect();
    assert_eq!(asked, ["/token?scope=repository%3Ax%3Apull"]);
}

#[tokio::test]
async fn a_public_image_is_pulled_although_the_login_is_refused() {
    needs_mksquashfs!();
    let tokens = Fake::start(|seen| match seen.header("authorization") {
        Some(_) => Reply::new(401, ""),
        None => token(),
    })
    .await;
    let fake = registry(&tokens, "").await;
    let node = Node::new();

    let imported = node.pull_as(format!("{}/x", fake.address), alice("expired")).await.unwrap();

    assert!(node.has(&imported));
    assert!(tokens.seen("/token")[0].header("authorization").is_some(), "the login is tried first");
}

#[tokio::test]
async fn a_denial_quotes_the_token_service_and_names_each_cause() {
    for (body, said) in [
        (r#"{"errors":[{"message":"no such project"}]}"#, " (no such project)"),
        (r#"{"details":"incorrect username or password"}"#, " (incorrect username or password)"),
        (r#"{"error_description":"expired"}"#, " (expired)"),
        (r#"{"details":"s3cret is wrong"}"#, ""),
    ] {
        let tokens = Fake::start(move |_| Reply::new(403, body)).await;
        let fake = registry(&tokens, "").await;
        let error = Node::new().pull_as(format!("{}/x", fake.address), alice("s3cret")).await;
        let error = error.unwrap_err().to_string();
        assert!(error.contains(&format!("access{said}: the repository does not exist")), "{error}");
    }
}

#[tokio::test]
async fn a_token_service_may_limit_redirect_and_lack_oauth() {
    needs_mksquashfs!();
    let elsewhere = Fake::start(|_| token()).await;
    let times = counter();
    let other = elsewhere.address.clone();
    let tokens = Fake::start(move |seen| match (times(), &seen.method[..], &seen.path[..]) {
        (0, ..) => Reply::new(429, "").with("retry-after", "0"),
        (_, "POST", _) => Reply::new(404, ""),
        (_, _, "/moved") => Reply::new(302, "").with("location", format!("http://{other}/last")),
        _ => Reply::new(307, "").with("location", "/moved"),
    })
    .await;
    let fake = registry(&tokens, "").await;
    let identity = Some(Credentials::Identity("r3fresh".into()));
    Node::new().pull_as(format!("{}/x", fake.address), identity).await.unwrap();
    assert!(tokens.seen("/moved")[0].header("authorization").is_some());
    assert_eq!(elsewhere.seen("/last")[0].header("authorization"), None);

    let endless = Fake::start(|_| Reply::new(302, "").with("location", "/token")).await;
    let fake = registry(&endless, "").await;
    let error = Node::new().pull(format!("{}/x", fake.address)).await.unwrap_err();
    assert!(matches!(error, PullError::Protocol { .. }), "{error}");
}

#[tokio::test]
async fn a_signed_schema_1_manifest_is_reported_as_obsolete() {
    let payload = towline_images::Digest::of(br#"{"schemaVersion":1,"fsLayers":[]}"#).to_string();
    let signed = Reply::new(200, r#"{"schemaVersion":1,"fsLayers":[],"signatures":[]}"#)
        .with("docker-content-digest", &payload);
    let fake = Fake::start(move |_| signed.clone()).await;
    for version in [":old".to_owned(), format!("@{payload}")] {
        let error = Node::new().refused(format!("{}/x{version}", fake.address)).await;
        assert!(error.contains("schema 1"), "{error}");
    }
}

#[tokio::test]
async fn a_layer_may_hold_a_huge_file_of_zeros() {
    needs_mksquashfs!();
    let zeros = vec![0; usize::try_from(towline_images::limits::RATIO_FLOOR).unwrap() + (1 << 20)];
    let mut layout = Layout::new(vec![Layer::new().file("lastlog", 0o644, &zeros).finish()]);
    layout.compression = towline_images::fixture::Compression::Zstd;
    let image = Image::new(&layout);
    let fake = Fake::start(move |seen| image.answer(seen)).await;
    let node = Node::new();
    assert!(node.has(&node.pull(format!("{}/x", fake.address)).await.unwrap()));
    let used = std::process::Command::new("du").arg("-sm").arg(node._cache.path()).output();
    let used = String::from_utf8(used.unwrap().stdout).unwrap();
    assert!(used.starts_with("1\t"), "the zeros take no space: {used}");
}
