//! Forwarding, refusals and changes of the rules.

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Frame;
use serde_json::{Value, json};
use tokio::io::duplex;
use towline_intercept::{Destination, ServeError, refuse};

use crate::support::*;

#[tokio::test]
async fn bodies_and_trailers_stream_between_any_two_versions() {
    let pairs = [(H1, H1), (H1, H2), (H2, H1), (H2, H2)].map(|pair| (pair, Some(HOST)));
    for ((guest, server), tls) in pairs.into_iter().chain([((H1, H1), None), ((H2, H2), None)]) {
        let world = World::with_server(server, tls);
        let (mut client, _) = world.client(guest).await;
        let mut dials = Vec::new();
        for _ in 0..3 {
            let (upload, body) = feed();
            let headers = [("te", "trailers"), ("trailer", "sum")];
            let pending = client.send("POST", "/rpc?a=b", &headers, body).await;
            upload.send(data("ping")).unwrap();
            let mut call = world.call().await;
            assert_eq!(call.request.uri().path_and_query().unwrap(), "/rpc?a=b");
            assert_eq!(read(call.request.body_mut(), 4).await, "ping");
            upload.send(trailers("sum", "7")).unwrap();
            drop(upload);
            let rest = call.request.body_mut().collect().await.unwrap();
            assert_eq!(rest.trailers().unwrap()["sum"], "7");

            let download = call.respond(200, &[("trailer", "grpc-status")]);
            download.send(data("pong".repeat(50_000))).unwrap();
            download.send(trailers("grpc-status", "0")).unwrap();
            drop(download);
            let answer = answer(pending).await;
            assert!(answer.body == "pong".repeat(50_000), "{guest} to {server}");
            assert_eq!(answer.trailers["grpc-status"], "0");
            dials.push(world.dials());
        }
        assert_eq!(dials[0], dials[2], "{guest} to {server} reuses its connection");
    }
}

#[tokio::test]
async fn concurrent_streams_share_an_http2_server_and_fan_out_to_http1() {
    for (server, dials) in [(H2, 1), (H1, 2)] {
        let world = World::new(server);
        let (mut client, _) = world.client(H2).await;
        let cookies = [("cookie", "a=1"), ("cookie", "b=2")];
        let pending = [client.get("/a", &cookies).await, client.get("/b", &cookies).await];
        for call in [world.call().await, world.call().await] {
            assert_eq!(call.request.headers()["cookie"] == "a=1; b=2", server == H1);
            call.respond(200, &[]);
        }
        for pending in pending {
            assert_eq!(answer(pending).await.status, 200);
        }
        assert_eq!(world.dials(), dials);
    }
}

#[tokio::test]
async fn a_denial_names_the_rule_and_dials_nothing() {
    for protocol in [H1, H2] {
        let world = World::new(protocol);
        let (mut client, _) = world.client(protocol).await;
        let denied = answer(client.get("/admin/keys?q=1", &[]).await).await;
        assert_eq!((denied.status, world.dials()), (403, 0));
        let expected = json!({
            "error": "denied", "message": "denied by policy ci", "rule": "deny /admin",
            "origin": "policy ci", "command": "tow policy allow box api.forge.example",
            "host": HOST, "port": 443, "method": "GET", "path": "/admin/keys",
        });
        assert_eq!(serde_json::from_str::<Value>(&denied.body).unwrap(), expected);

        world.denied.send_replace("DELETE");
        let overridden = client.get("/a", &[("x-http-method-override", "delete")]).await;
        assert_eq!(answer(overridden).await.status, 403);

        let allowed = client.get("/a", &[("x-original-url", "/admin")]).await;
        let call = world.call().await;
        assert!(!call.request.headers().contains_key("x-original-url"));
        call.respond(200, &[]);
        assert_eq!(answer(allowed).await.status, 200);
    }
}

#[tokio::test]
async fn a_refused_connection_gets_one_403() {
    for (protocol, tls) in [(H1, Some(HOST)), (H2, Some(HOST)), (H1, None), (H2, None)] {
        let world = World::with_server(protocol, tls);
        let (guest, node) = duplex(1 << 16);
        let target = Destination { host: HOST.into(), port: 443 };
        let refused = tokio::spawn(refuse(node, target, world.transport(), denial()));
        let root = world.authority.certificate();
        let stream: Box<dyn Stream> = match tls {
            Some(name) => Box::new(handshake(guest, root, name, protocol).await.unwrap()),
            None => Box::new(guest),
        };
        let mut client = Client::new(stream, protocol, "https").await;
        let answer = answer(client.get("/", &[]).await).await;
        assert_eq!(answer.status, 403);
        assert!(answer.body.contains(&denial().command));
        assert!(!matches!(refused.await.unwrap(), Err(ServeError::Timeout)));
    }
}

#[tokio::test]
async fn invalid_requests_never_reach_the_server() {
    let world = World::new(H1);
    let host = format!("Host: {HOST}\r\n");
    let post = |headers: &str| format!("POST / HTTP/1.1\r\n{host}{headers}\r\n\r\n0\r\n\r\n");
    let get = |target: &str, host: &str| format!("GET {target} HTTP/1.1\r\n{host}\r\n");
    for (status, request) in [
        (421, get("/", "Host: other.example\r\n")),
        (421, get("/", &format!("Host: {HOST}:8443\r\n"))),
        (421, get("/", &format!("Host: other.example@{HOST}\r\n"))),
        (421, get("https://other.example/", &host)),
        (421, get(&format!("https://{HOST}/"), "Host: other.example\r\n")),
        (421, get(&format!("http://{HOST}/"), &host)),
        (405, format!("CONNECT {HOST}:443 HTTP/1.1\r\n{host}\r\n")),
        (400, get("/", "")),
        (400, get("/", &host.repeat(2))),
        (400, post("Content-Length: 5\r\nTransfer-Encoding: chunked")),
        (400, post("Transfer-Encoding: chunked\r\nContent-Length: 5")),
        (400, post("Content-Length: 5\r\nContent-Length: 0")),
        (400, post("Transfer-Encoding: gzip, chunked")),
        (400, post("Transfer-Encoding : chunked")),
        (400, post("X: a\r\n Transfer-Encoding: chunked")),
        (431, post(&format!("X: {}", "a".repeat(70_000)))),
        (431, post(&["X: a"; 300].join("\r\n"))),
    ] {
        let response = world.raw(&request).await;
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{request:.200}: {response}");
    }
    let (mut client, _) = world.client(H2).await;
    assert_eq!(answer(client.get("https://other.example/", &[]).await).await.status, 421);
    assert_eq!(answer(client.get("/", &[("host", "other.example")]).await).await.status, 421);
    assert_eq!(world.dials(), 0);

    let valid =
        get(&format!("https://{HOST}/a"), "Host: API.forge.example.:443\r\nConnection: close\r\n");
    let serve = async { drop(world.call().await.respond(204, &[])) };
    assert!(tokio::join!(world.raw(&valid), serve).0.starts_with("HTTP/1.1 204"));
}

#[tokio::test]
async fn a_change_ends_only_the_requests_that_it_revokes() {
    for (protocol, removes_secret) in [(H1, false), (H2, false), (H1, true)] {
        let world = World::new(protocol);
        let (mut client, served) = world.client(protocol).await;
        let finished = client.get("/old", &[]).await;
        world.call().await.respond(200, &[]);
        answer(finished).await;
        let pending = client.get("/events", &[("x-key", PLACEHOLDER)]).await;
        let events = world.call().await.respond(200, &[]);
        let mut body = pending.await.unwrap().unwrap().into_body();

        world.denied.send_replace("/old");
        world.set_secrets(vec![secret(Some("a rotated value"))]);
        events.send(data("one\n")).unwrap();
        assert_eq!(read(&mut body, 4).await, "one\n");

        if removes_secret {
            world.set_secrets(Vec::new());
        } else {
            world.denied.send_replace("/events");
        }
        assert!(matches!(served.await.unwrap(), Err(ServeError::Revoked)));
        assert!(body.collect().await.is_err());
        events.closed().await;
    }
}

#[tokio::test]
async fn a_server_that_closes_is_dialled_again() {
    let world = World::new(H1);
    let (mut client, _) = world.client(H1).await;
    for dials in 1..=2 {
        let pending = client.get("/", &[]).await;
        world.call().await.respond(200, &[("connection", "close")]);
        assert_eq!((answer(pending).await.status, world.dials()), (200, dials));
    }
    let pending = client.get("/", &[]).await;
    drop(world.call().await);
    assert_eq!(answer(pending).await.status, 502);
}

#[tokio::test]
async fn a_request_after_goaway_takes_a_new_connection() {
    let world = World::new(H2);
    let (mut client, _) = world.client(H2).await;
    let pending = client.get("/events", &[]).await;
    let events = world.call().await.respond(200, &[]);
    let mut body = pending.await.unwrap().unwrap().into_body();
    world.retire.notify_one();
    // The proxy has read GOAWAY once later data has passed.
    for _ in 0..3 {
        events.send(data("one\n")).unwrap();
        assert_eq!(read(&mut body, 4).await, "one\n");
    }
    let serve = async { drop(world.call().await.respond(200, &[])) };
    let (answer, ()) = tokio::join!(answer(client.get("/", &[]).await), serve);
    assert_eq!((answer.status, world.dials()), (200, 2));
}

#[tokio::test]
async fn a_denied_upload_is_read_to_its_end() {
    for protocol in [H1, H2] {
        let world = World::new(protocol);
        let (mut client, _) = world.client(protocol).await;
        let (upload, body) = feed();
        let pending = client.send("PUT", "/admin", &[], body).await;
        let bulk = Bytes::from(vec![0; 4 << 20]);
        let done = Bytes::from(vec![0; 1]);
        upload.send(Frame::data(bulk)).unwrap();
        upload.send(Frame::data(done.clone())).unwrap();
        drop(upload);
        assert_eq!(answer(pending).await.status, 403);
        assert!(done.is_unique(), "{protocol} has sent the last frame");
    }
}
