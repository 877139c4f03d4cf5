//! WebSockets through the proxy.

use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use towline_intercept::ServeError;

use crate::support::*;

const UPGRADE: [(&str, &str); 2] = [("connection", "Upgrade"), ("upgrade", "websocket")];

fn frame(first: u8, payload: &str) -> Vec<u8> {
    let length = u16::try_from(payload.len()).unwrap().to_be_bytes();
    let header = match length {
        [0, short @ ..126] => vec![first, short],
        [high, low] => vec![first, 126, high, low],
    };
    [&header, payload.as_bytes()].concat()
}

async fn next(stream: &mut impl Stream) -> (u8, String) {
    let first = stream.read_u8().await.unwrap();
    let length = match stream.read_u8().await.unwrap() {
        126 => stream.read_u16().await.unwrap().into(),
        127 => usize::try_from(stream.read_u64().await.unwrap()).unwrap(),
        short => short.into(),
    };
    let mut payload = vec![0; length];
    stream.read_exact(&mut payload).await.unwrap();
    (first, String::from_utf8(payload).unwrap())
}

#[tokio::test]
async fn messages_pass_masked_until_the_rules_change() {
    let world = World::new(H1);
    let (mut client, served) = world.client(H1).await;
    let extra = [("sec-websocket-extensions", "permessage-deflate"), ("x-key", PLACEHOLDER)];
    let pending = client.get("/socket", &[UPGRADE, extra].concat()).await;
    let mut call = world.call().await;
    assert_eq!(call.request.headers()["x-key"], VALUE);
    assert!(!call.request.headers().contains_key("sec-websocket-extensions"));
    let server = hyper::upgrade::on(&mut call.request);
    call.respond(101, &UPGRADE);
    let mut server = TokioIo::new(server.await.unwrap());
    let response = pending.await.unwrap().unwrap();
    let mut guest = TokioIo::new(hyper::upgrade::on(response).await.unwrap());

    guest.write_all(&frame(0x81, "hello")).await.unwrap();
    assert_eq!(next(&mut server).await, (0x81, "hello".into()));

    let long = "-".repeat(40_000);
    let frames = [
        frame(0x81, &format!("{VALUE} sk-Real")),
        frame(0x01, &format!("{long}{}", &VALUE[..9])),
        frame(0x89, VALUE),
        frame(0x00, &VALUE[9..12]),
        frame(0x80, &VALUE[12..]),
    ];
    server.write_all(&frames.concat()).await.unwrap();
    assert_eq!(next(&mut guest).await, (0x81, format!("{MASKED} sk-Real")));
    let start = next(&mut guest).await;
    let ping = next(&mut guest).await;
    let middle = next(&mut guest).await;
    let end = next(&mut guest).await;
    assert_eq!(ping, (0x89, MASKED.into()));
    assert_eq!([start.0, middle.0, end.0], [0x01, 0x00, 0x80]);
    assert!([start.1, middle.1, end.1].concat() == long + MASKED);

    world.denied.send_replace("/socket");
    assert!(matches!(served.await.unwrap(), Err(ServeError::Revoked)));
    assert!(guest.read_u8().await.is_err() && server.read_u8().await.is_err());
}

#[tokio::test]
async fn no_other_upgrade_opens_a_tunnel() {
    let world = World::new(H1);
    let (mut client, _) = world.client(H1).await;
    let h2c = [("connection", "Upgrade"), ("upgrade", "h2c")];
    let pending = client.get("/", &h2c).await;
    let call = world.call().await;
    assert!(!call.request.headers().contains_key("upgrade"));
    call.respond(101, &h2c);
    assert_eq!(answer(pending).await.status, 502);
}

#[tokio::test]
async fn a_very_large_frame_is_split_and_masked() {
    let world = World::new(H1);
    let (mut client, _) = world.client(H1).await;
    let pending = client.get("/socket", &UPGRADE).await;
    let mut call = world.call().await;
    let server = hyper::upgrade::on(&mut call.request);
    call.respond(101, &UPGRADE);
    let mut server = TokioIo::new(server.await.unwrap());
    let response = pending.await.unwrap().unwrap();
    let mut guest = TokioIo::new(hyper::upgrade::on(response).await.unwrap());

    let message = format!("{VALUE}.").repeat(24_000);
    let sent =
        [&[0x81, 127][..], &(message.len() as u64).to_be_bytes(), message.as_bytes()].concat();
    let send = async {
        server.write_all(&sent).await.unwrap();
        server.flush().await.unwrap();
    };
    let receive =
        async { [next(&mut guest).await, next(&mut guest).await, next(&mut guest).await] };
    let ((), frames) = tokio::join!(send, receive);
    assert_eq!(frames.each_ref().map(|(first, _)| *first), [0x01, 0x00, 0x80]);
    assert!(frames.map(|(_, text)| text).concat() == message.replace(VALUE, MASKED));
}
