//! The places that receive a value, and those that do not.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http_body_util::BodyExt;
use towline_intercept::{Event, Secret, Secrets};

use crate::support::*;

fn basic(password: &str) -> String {
    format!("Basic {}", STANDARD.encode(format!("git:{password}")))
}

#[tokio::test]
async fn headers_and_the_query_get_the_value_but_not_the_path_or_the_body() {
    for protocol in [H1, H2] {
        let world = World::new(protocol);
        let (mut client, _) = world.client(protocol).await;
        let (upload, body) = feed();
        upload.send(data(PLACEHOLDER)).unwrap();
        drop(upload);
        let path = format!("/{PLACEHOLDER}?k={PLACEHOLDER}&b");
        let twice = [PLACEHOLDER; 2].join(",");
        let headers = [("authorization", &*basic(PLACEHOLDER)), ("x-keys", &*twice)];
        let _pending = client.send("POST", &path, &headers, body).await;
        let (head, body) = world.call().await.request.into_parts();
        assert_eq!(head.headers["authorization"], basic(VALUE));
        assert_eq!(head.headers["x-keys"], [VALUE; 2].join(","));
        assert_eq!(head.uri.query(), Some("k=sk-Real%2FValue%2B0123456789&b"));
        assert_eq!(head.uri.path(), format!("/{PLACEHOLDER}"));
        assert_eq!(body.collect().await.unwrap().to_bytes(), PLACEHOLDER);
        assert!(world.saw(&Event::SecretUsed { name: "TOKEN".into() }));
    }
}

#[tokio::test]
async fn the_configured_header_follows_a_rotation_on_an_open_connection() {
    let world = World::new(H1);
    let (mut client, _) = world.client(H1).await;
    for value in [VALUE, "a-rotated-value"] {
        let header = "Authorization: Bearer {}".into();
        world.set_secrets(vec![Secret { header, ..secret(Some(value)) }]);
        let pending = client.get("/", &[("authorization", "mine"), ("authorization", "too")]).await;
        let call = world.call().await;
        let sent: Vec<_> = call.request.headers().get_all("authorization").iter().collect();
        assert_eq!(sent, [&format!("Bearer {value}")]);
        call.respond(200, &[]);
        answer(pending).await;
    }
    assert_eq!(world.dials(), 1);
}

#[tokio::test]
async fn a_placeholder_is_inert_and_reported_anywhere_else() {
    for (host, port, tls) in [("other.example", 443, true), (HOST, 8443, true), (HOST, 443, false)]
    {
        let world = World::with_server(H1, tls.then_some(HOST));
        let hosts = vec![(host.into(), Some(port))];
        let header = "X-Key: {}".into();
        world.set_secrets(vec![Secret { hosts, header, ..secret(Some(VALUE)) }]);
        let (mut client, _) = world.client(H1).await;
        let _pending = client.get("/", &[("authorization", &basic(PLACEHOLDER))]).await;
        let call = world.call().await;
        assert_eq!(call.request.headers()["authorization"], basic(PLACEHOLDER));
        assert!(!call.request.headers().contains_key("x-key"));
        assert!(world.saw(&Event::SecretMisplaced { name: "TOKEN".into() }));
    }
}

#[tokio::test]
async fn a_value_that_is_missing_or_unfit_for_a_header_gives_503() {
    for value in [None, Some("two\r\nlines: x")] {
        let world = World::new(H1);
        world.set_secrets(vec![secret(value)]);
        let (mut client, _) = world.client(H1).await;
        let answer = answer(client.get("/", &[("x-key", PLACEHOLDER)]).await).await;
        assert_eq!(answer.status, 503);
        assert!(!answer.body.contains("lines:"));
        assert!(world.has_no_call().await);
    }
}

#[test]
fn secrets_show_only_their_names() {
    let secrets = Secrets::new(vec![secret(Some(VALUE))]);
    assert_eq!(format!("{secrets:?}"), r#"[Secret { name: "TOKEN", .. }]"#);
    assert_eq!(secrets.mentioned_in(format!("AUTH {PLACEHOLDER}").as_bytes()), ["TOKEN"]);
    assert!(secrets.mentioned_in(b"AUTH x").is_empty());
}
