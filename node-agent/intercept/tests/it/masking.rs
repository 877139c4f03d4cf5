//! Values that a server sends back.

use std::io::Write;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use flate2::Compression;
use flate2::write::{GzEncoder, ZlibEncoder};
use http_body_util::BodyExt;
use towline_intercept::Event;

use crate::support::*;

/// Returns the guest's view of a response.
async fn echo(
    protocol: &'static str,
    status: u16,
    headers: &[(&str, &str)],
    body: &[u8],
) -> Answer {
    let world = World::new(protocol);
    let (mut client, _) = world.client(protocol).await;
    let pending = client.get("/", &[("range", "bytes=0-3"), ("accept-encoding", "br")]).await;
    let call = world.call().await;
    assert_eq!(call.request.headers()["accept-encoding"], "identity");
    assert!(!call.request.headers().contains_key("range"));
    call.respond(status, headers).send(data(body)).unwrap();
    answer(pending).await
}

#[tokio::test]
async fn every_form_of_a_value_is_masked_at_the_same_length() {
    let mut forms = vec![
        VALUE.to_owned(),
        "sk-Real%2FValue%2B0123456789".into(),
        "sk-Real%2fValue%2b0123456789".into(),
        r"sk-Real\/Value+0123456789".into(),
        r"sk&#045;Real&sol;Value\\u002B012345678%2539".into(),
    ];
    for user in ["a:", "ab:", "abc:"] {
        forms.extend([STANDARD, URL_SAFE].map(|engine| engine.encode(format!("{user}{VALUE}!"))));
    }
    let body = forms.join(" ");
    let length = body.len().to_string();
    let headers = [("content-length", &*length), ("x-echo", &*body)];
    for protocol in [H1, H2] {
        let answer = echo(protocol, 200, &headers, body.as_bytes()).await;
        assert_eq!(answer.headers["content-length"], length);
        assert_eq!(answer.headers["x-echo"], answer.body);
        assert_eq!(answer.body.len(), body.len());
        assert!(answer.body.split(' ').all(|form| form.contains(MASKED)), "{}", answer.body);
    }
}

#[tokio::test]
async fn a_value_is_masked_across_chunks_and_in_trailers() {
    let world = World::new(H2);
    let (mut client, _) = world.client(H2).await;
    let pending = client.get("/", &[]).await;
    let body = world.call().await.respond(200, &[]);
    let padding = "-".repeat(100);
    for at in 0..VALUE.len() {
        body.send(data(format!("{padding}{}", &VALUE[..at]))).unwrap();
        body.send(data(format!("{}{padding}", &VALUE[at..]))).unwrap();
    }
    VALUE.bytes().chain(*b"sk-Real").for_each(|byte| body.send(data([byte])).unwrap());
    body.send(trailers("grpc-message", VALUE)).unwrap();
    let answer = answer(pending).await;
    let expected = format!("{padding}{MASKED}{padding}").repeat(VALUE.len());
    assert_eq!(answer.body, format!("{expected}{MASKED}sk-Real"));
    assert_eq!(answer.trailers["grpc-message"], MASKED);
    assert!(world.saw(&Event::SecretMasked { name: "TOKEN".into() }));
}

#[tokio::test]
async fn a_stream_passes_while_it_is_open_except_for_the_start_of_a_value() {
    for protocol in [H1, H2] {
        let world = World::new(protocol);
        let (mut client, _) = world.client(protocol).await;
        let pending = client.get("/", &[]).await;
        let events = world.call().await.respond(200, &[]);
        let mut body = pending.await.unwrap().unwrap().into_body();
        for (sent, received) in [
            ("data: sk-Real\n\n", "data: sk-Real\n\n"),
            ("a message that ends in s", "a message that ends in s"),
            (&format!("key: {}", &VALUE[..10]), "key: "),
            (&format!("{}.", &VALUE[10..]), &format!("{MASKED}.")),
        ] {
            events.send(data(sent)).unwrap();
            assert_eq!(read(&mut body, received.len()).await, received);
        }
    }
}

#[tokio::test]
async fn a_compressed_response_with_a_value_is_decompressed() {
    let text = format!("{0}{VALUE}{0}", "a".repeat(300_000));
    let mut gzip = GzEncoder::new(Vec::new(), Compression::default());
    let mut zlib = ZlibEncoder::new(Vec::new(), Compression::default());
    gzip.write_all(text.as_bytes()).unwrap();
    zlib.write_all(text.as_bytes()).unwrap();
    for (coding, body) in [("gzip", gzip.finish().unwrap()), ("deflate", zlib.finish().unwrap())] {
        let headers = [("content-encoding", coding), ("content-length", &body.len().to_string())];
        let answer = echo(H1, 200, &headers, &body).await;
        assert!(answer.body == text.replace(VALUE, MASKED));
        assert!(!answer.headers.contains_key("content-encoding"));
    }
}

#[tokio::test]
async fn a_large_compressed_response_is_cut_off_before_a_value() {
    let compressed = gzip([noise(1 << 20), VALUE.into()].concat());
    for protocol in [H1, H2] {
        let world = World::new(protocol);
        let (mut client, _) = world.client(protocol).await;
        let pending = client.get("/", &[]).await;
        let body = world.call().await.respond(200, &[("content-encoding", "gzip")]);
        body.send(data(&compressed)).unwrap();
        drop(body);
        let response = pending.await.unwrap().unwrap();
        assert!(response.into_body().collect().await.is_err());
        assert!(world.saw(&Event::SecretMasked { name: "TOKEN".into() }));
    }
}

#[tokio::test]
async fn compressed_streams_pass_while_they_are_open() {
    for kind in ["text/event-stream; charset=utf-8", "application/x-ndjson"] {
        let world = World::new(H1);
        let (mut client, _) = world.client(H1).await;
        let pending = client.get("/", &[]).await;
        let headers = [("content-encoding", "gzip"), ("content-type", kind)];
        let events = world.call().await.respond(200, &headers);
        let mut body = pending.await.unwrap().unwrap().into_body();
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        let mut send = |text: &str| {
            encoder.write_all(text.as_bytes()).unwrap();
            encoder.flush().unwrap();
            let compressed = std::mem::take(encoder.get_mut());
            events.send(data(&compressed)).unwrap();
            compressed
        };
        let compressed = send("one\n");
        if kind.starts_with("text") {
            send(&format!("{VALUE}\n"));
            assert_eq!(read(&mut body, 5 + MASKED.len()).await, format!("one\n{MASKED}\n"));
        } else {
            assert_eq!(read_bytes(&mut body, compressed.len()).await, compressed);
        }
    }
}

#[tokio::test]
async fn a_url_in_a_header_gets_the_placeholder_and_can_be_followed() {
    let encoded = "sk-Real%2fValue%2B0123456789";
    let base64 = STANDARD.encode(VALUE);
    for (name, template) in [
        ("location", "/next?key={}&page=2"),
        ("location", "https://other.example/?a={}&b={}"),
        ("link", r#"</?key={}&page=2>; rel="next", </?key={}>; rel="first""#),
        ("content-location", "?key={}"),
        ("refresh", "0; url=/?key={}"),
        ("operation-location", "/jobs/1?key={}"),
        ("x-next-page", "https://api.forge.example/?key={}"),
    ] {
        for spelling in [VALUE, encoded, &encoded.replace('%', "%25")] {
            let answer = echo(H1, 302, &[(name, &template.replace("{}", spelling))], b"").await;
            assert_eq!(answer.headers[name], template.replace("{}", PLACEHOLDER));
        }
        // The placeholder would not become this text again.
        let answer = echo(H1, 302, &[(name, &template.replace("{}", &base64))], b"").await;
        assert_eq!(answer.headers[name], template.replace("{}", &"*".repeat(base64.len())));
    }
}

#[tokio::test]
async fn a_response_that_cannot_be_masked_is_withheld() {
    for (status, header) in [
        (200, ("content-encoding", "br")),
        (200, ("content-encoding", "gzip")),
        (200, ("content-encoding", "gzip, gzip")),
        (200, ("grpc-encoding", "gzip")),
        (206, ("content-range", "bytes 0-6/24")),
    ] {
        let answer = echo(H2, status, &[header], b"sk-Real").await;
        assert_eq!(answer.status, 502);
        assert!(answer.body.contains("withheld") && !answer.body.contains("sk-Real"));
    }
}

#[tokio::test]
async fn a_host_without_secrets_keeps_ranges_and_compression() {
    let world = World::new(H1);
    world.set_secrets(Vec::new());
    let (mut client, _) = world.client(H1).await;
    let pending = client.get("/", &[("range", "bytes=0-3"), ("accept-encoding", "br")]).await;
    let call = world.call().await;
    assert_eq!(call.request.headers()["range"], "bytes=0-3");
    assert_eq!(call.request.headers()["accept-encoding"], "br");
    call.respond(206, &[("content-encoding", "br")]).send(data("part")).unwrap();
    let answer = answer(pending).await;
    assert_eq!((answer.status, &*answer.body), (206, "part"));
}
