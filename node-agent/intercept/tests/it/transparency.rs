//! Compares exchanges through the proxy with the same exchanges without it.

use std::sync::Arc;

use bytes::Bytes;
use http::HeaderMap;
use http_body_util::BodyExt;
use hyper::body::{Frame, Incoming};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::support::*;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Route {
    Direct,
    /// Through the proxy, to a host that has only HTTP rules.
    Inspected,
    /// Through the proxy, to a secret's host.
    Masked,
}

async fn connect(route: Route, world: &Arc<World>, protocol: &str) -> Box<dyn Stream> {
    if route == Route::Inspected {
        world.set_secrets(Vec::new());
    }
    match route {
        Route::Direct => world.open_directly().await,
        Route::Inspected | Route::Masked => world.open(protocol).await.0,
    }
}

/// The headers that describe one connection, or one moment.
const INCIDENTAL: [&str; 5] = ["connection", "date", "host", "te", "transfer-encoding"];

#[derive(Clone, Default)]
struct Message {
    headers: Vec<(&'static str, String)>,
    chunks: Vec<Vec<u8>>,
    has_trailer: bool,
}

impl Message {
    fn new(headers: &[(&'static str, &str)], chunks: &[&[u8]]) -> Self {
        Self {
            headers: headers.iter().map(|(name, value)| (*name, (*value).into())).collect(),
            chunks: chunks.iter().map(|chunk| chunk.to_vec()).collect(),
            has_trailer: false,
        }
    }

    fn with_length(mut self) -> Self {
        self.headers.push(("content-length", self.chunks.concat().len().to_string()));
        self
    }

    fn with_trailer(mut self) -> Self {
        self.headers.push(("trailer", "sum".into()));
        Self { has_trailer: true, ..self }
    }

    fn headers(&self) -> Vec<(&str, &str)> {
        self.headers.iter().map(|(name, value)| (*name, value.as_str())).collect()
    }

    fn body(&self) -> Feed {
        if self.chunks.is_empty() {
            return Feed(None);
        }
        let (writer, body) = feed();
        self.chunks.iter().for_each(|chunk| writer.send(data(chunk)).unwrap());
        if self.has_trailer {
            writer.send(trailers("sum", "7")).unwrap();
        }
        body
    }
}

/// A message as it arrived.
#[derive(Debug, PartialEq)]
struct Received {
    line: String,
    headers: HeaderMap,
    body: Bytes,
    trailers: Option<HeaderMap>,
}

async fn receive(line: String, mut headers: HeaderMap, body: &mut Incoming) -> Received {
    for name in INCIDENTAL {
        headers.remove(name);
    }
    let body = body.collect().await.unwrap();
    // HTTP/1 has to state that a body is empty.
    if headers.get("content-length").is_some_and(|length| length == "0") {
        headers.remove("content-length");
    }
    Received { line, headers, trailers: body.trailers().cloned(), body: body.to_bytes() }
}

/// A method, a request, a status and a response.
type Exchange = (&'static str, Message, u16, Message);

fn exchanges() -> Vec<Exchange> {
    let large = noise(300_000);
    let stored = gzip(&large);
    let small = gzip("hello");
    let none = Message::default;
    let coded = [("content-encoding", "gzip"), ("etag", "\"1\"")];
    let cookies = [("set-cookie", "a=1"), ("set-cookie", "b=%2F"), ("x-empty", "")];
    let escapes = Message::new(&cookies, &[br"\u003d %2", b"5 &amp; sk-Real\\"]);
    vec![
        ("GET", none(), 200, escapes.clone()),
        ("GET", none(), 200, escapes.clone().with_length()),
        ("GET", none(), 200, escapes.clone().with_trailer()),
        ("GET", none(), 200, Message::new(&[], &[&large]).with_length()),
        ("GET", none(), 200, Message::new(&coded, &[&stored]).with_length()),
        ("GET", none(), 200, Message::new(&coded, &[&small, &small]).with_trailer()),
        ("GET", none(), 200, Message::new(&coded, &[b""])),
        ("HEAD", none(), 200, Message::new(&[coded[0], ("content-length", "99")], &[])),
        ("GET", Message::new(&[("if-none-match", "\"1\"")], &[]), 304, Message::new(&coded, &[])),
        ("DELETE", none(), 204, none()),
        ("OPTIONS", none(), 200, Message::new(&[("allow", "GET")], &[])),
        ("GET", none(), 308, Message::new(&[("location", "/b?c=%2F")], &[])),
        ("PUT", Message::new(&coded, &[&stored]).with_length(), 201, none()),
        ("POST", escapes.clone().with_trailer(), 500, escapes),
    ]
}

/// Runs exchanges on one connection, and returns what the server and the client received.
async fn play(
    route: Route,
    guest: &'static str,
    server: &'static str,
    exchanges: &[Exchange],
) -> Vec<Received> {
    let world = World::new(server);
    let mut client = Client::new(connect(route, &world, guest).await, guest, "https").await;
    let mut received = Vec::new();
    for (method, request, status, response) in exchanges {
        let mut headers = request.headers();
        headers.extend([("te", "trailers"), ("accept-encoding", "identity")]);
        let pending = client.send(method, "/a%2Fb?c=d+e&f", &headers, request.body()).await;
        let Call { request, reply } = world.call().await;
        let (head, mut body) = request.into_parts();
        let line = format!("{} {}", head.method, head.uri.path_and_query().unwrap());
        received.push(receive(line, head.headers, &mut body).await);

        let mut builder = http::Response::builder().status(*status);
        for (name, value) in response.headers() {
            builder = builder.header(name, value);
        }
        assert!(reply.send(builder.body(response.body()).unwrap()).is_ok());
        let (head, mut body) = pending.await.unwrap().unwrap().into_parts();
        received.push(receive(head.status.to_string(), head.headers, &mut body).await);
    }
    received
}

async fn compare(routes: &[Route], exchanges: &[Exchange]) {
    for server in [H1, H2] {
        let expected = play(Route::Direct, server, server, exchanges).await;
        for (route, guest) in routes.iter().flat_map(|route| [(*route, H1), (*route, H2)]) {
            for (found, expected) in
                play(route, guest, server, exchanges).await.iter().zip(&expected)
            {
                let context = format!("{route:?}, {guest} to {server}, {}", expected.line);
                assert_eq!(found.headers, expected.headers, "{context}");
                assert!(found == expected, "{context}");
            }
        }
    }
}

#[tokio::test]
async fn messages_arrive_as_they_do_without_the_proxy() {
    compare(&[Route::Inspected, Route::Masked], &exchanges()).await;
}

/// A secret's host is not asked for ranges, which `masking` tests.
#[tokio::test]
async fn ranges_arrive_as_they_do_without_the_proxy() {
    let request = Message::new(&[("range", "bytes=2-3"), ("if-range", "\"1\"")], &[]);
    let part =
        Message::new(&[("content-range", "bytes 2-3/9"), ("accept-ranges", "bytes")], &[b"cd"]);
    let refusal = Message::new(&[("content-range", "bytes */1")], &[]);
    let exchanges = [("GET", request.clone(), 206, part), ("GET", request, 416, refusal)];
    compare(&[Route::Inspected], &exchanges).await;
}

/// A step of an HTTP/1.1 conversation. The next one starts only when it has arrived.
#[derive(Clone, Copy)]
enum Step<'a> {
    /// The head of a request or response, without the empty line.
    RequestHead(&'a str),
    ResponseHead(&'a str),
    Up(&'a [u8]),
    Down(&'a [u8]),
    ServerCloses,
}
use Step::{Down, RequestHead, ResponseHead, ServerCloses, Up};

/// Returns the first line of a head, and its sorted headers in lower case.
async fn read_head(stream: &mut impl Stream) -> Vec<String> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.unwrap());
    }
    let mut lines: Vec<String> = str::from_utf8(&head).unwrap().lines().map(Into::into).collect();
    lines[1..].iter_mut().for_each(|line| line.make_ascii_lowercase());
    lines[1..].sort();
    lines
}

async fn write(stream: &mut impl Stream, bytes: &[u8]) {
    stream.write_all(bytes).await.unwrap();
    stream.flush().await.unwrap();
}

/// Plays a conversation, and returns the heads that arrived. All other bytes must be unchanged.
async fn converse(route: Route, steps: &[Step<'_>]) -> Vec<Vec<String>> {
    let world = World::new(H1);
    let mut connections = world.script_server();
    let mut client = connect(route, &world, H1).await;
    let mut server = None;
    let mut heads = Vec::new();
    for step in steps {
        if let RequestHead(head) = step {
            let head = format!("{head}\r\nHost: {HOST}\r\nAccept-Encoding: identity\r\n\r\n");
            write(&mut client, head.as_bytes()).await;
        }
        if server.is_none() {
            server = connections.recv().await;
        }
        let server = server.as_mut().unwrap();
        let (from, to, bytes) = match *step {
            RequestHead(_) => {
                heads.push(read_head(server).await);
                continue;
            }
            ResponseHead(head) => {
                write(server, format!("{head}\r\n\r\n").as_bytes()).await;
                heads.push(read_head(&mut client).await);
                continue;
            }
            ServerCloses => {
                server.shutdown().await.unwrap();
                assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
                continue;
            }
            Up(bytes) => (&mut client, server, bytes),
            Down(bytes) => (server, &mut client, bytes),
        };
        let mut arrived = vec![0; bytes.len()];
        tokio::join!(write(from, bytes), to.read_exact(&mut arrived)).1.unwrap();
        assert!(arrived == bytes, "{route:?}: {}", String::from_utf8_lossy(&arrived));
    }
    heads
}

#[tokio::test]
async fn conversations_proceed_as_they_do_without_the_proxy() {
    let upload = RequestHead("PUT / HTTP/1.1\r\nContent-Length: 4\r\nExpect: 100-continue");
    let get = RequestHead("GET / HTTP/1.1");
    let created = ResponseHead("HTTP/1.1 201 Created\r\nContent-Length: 0");
    let proceed = ResponseHead("HTTP/1.1 100 Continue");
    let hints = ResponseHead("HTTP/1.1 103 Early Hints\r\nLink: </style.css>; rel=preload");
    let moved = "HTTP/1.1 307 Temporary Redirect\r\nLocation: /b\r\nContent-Length: 0";
    let refused = "HTTP/1.1 403 Quota exceeded\r\nConnection: close\r\nContent-Length: 2";
    let events = "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked";
    let upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Protocol: chat";
    let large_frame = [&[0x82, 127][..], &100_000_u64.to_be_bytes(), &noise(100_000)].concat();
    let conversations: [&[Step<'_>]; 8] = [
        &[upload, proceed, Up(b"data"), created, upload, hints, proceed, Up(b"data"), created],
        // The server ignores the expectation, and the client stops waiting.
        &[upload, Up(b"data"), created, get, created],
        &[upload, ResponseHead(moved), Up(b"data"), get, created],
        &[upload, ResponseHead(refused), Down(b"no"), ServerCloses],
        &[upload, ResponseHead("HTTP/1.1 417 Expectation Failed\r\nContent-Length: 0")],
        &[get, ResponseHead("HTTP/1.1 102 Processing"), hints, hints, created],
        &[
            get,
            ResponseHead(events),
            Down(b"9\r\ndata: %\n\n\r\n"),
            Down(b"9\r\ndata: \\\n\n\r\n"),
            Down(b"0\r\n\r\n"),
        ],
        &[
            RequestHead(&format!("GET / HTTP/1.1\r\n{upgrade}")),
            ResponseHead(&format!("HTTP/1.1 101 Switching Protocols\r\n{upgrade}")),
            Up(b"\x81\x82\x01\x02\x03\x04hi"),
            Down(b"\x81\x07sk-Real\x81\x00\x89\x01%"),
            Down(&large_frame),
            Down(b"\x88\x02\x03\xe8"),
            ServerCloses,
        ],
    ];
    for steps in conversations {
        let expected = converse(Route::Direct, steps).await;
        for route in [Route::Inspected, Route::Masked] {
            assert_eq!(converse(route, steps).await, expected, "{route:?}");
        }
    }
}

#[tokio::test]
async fn informational_responses_and_reason_phrases_are_masked() {
    let hints = format!("HTTP/1.1 103 Early Hints\r\nLink: </?key={VALUE}>\r\nX-Key: {VALUE}");
    let refusal = format!("HTTP/1.1 401 Bad key {VALUE}\r\nContent-Length: 0");
    let steps = [RequestHead("GET / HTTP/1.1"), ResponseHead(&hints), ResponseHead(&refusal)];
    let heads = converse(Route::Masked, &steps).await;
    assert_eq!(heads[1][2..], [format!("link: </?key={PLACEHOLDER}>"), format!("x-key: {MASKED}")]);
    assert_eq!(heads[2][0], format!("HTTP/1.1 401 Bad key {MASKED}"));
}

#[tokio::test]
async fn a_refusal_reaches_a_client_that_reads_only_after_its_upload() {
    let world = World::new(H1);
    let mut connections = world.script_server();
    let mut client = connect(Route::Masked, &world, H1).await;
    let head = format!("PUT / HTTP/1.1\r\nHost: {HOST}\r\nContent-Length: {}\r\n\r\n", 4 << 20);
    let request = [head.into_bytes(), vec![0; 4 << 20]].concat();
    let refuse = async {
        let mut server = connections.recv().await.unwrap();
        read_head(&mut server).await;
        write(&mut server, b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n").await;
    };
    tokio::join!(write(&mut client, &request), refuse);
    assert_eq!(read_head(&mut client).await[0], "HTTP/1.1 403 Forbidden");
}

#[tokio::test]
async fn a_refusal_does_not_reset_an_http2_upload() {
    let world = World::new(H1);
    let mut connections = world.script_server();
    let (mut client, _) = world.client(H2).await;
    let (upload, body) = feed();
    let pending = client.send("PUT", "/", &[], body).await;
    let mut server = connections.recv().await.unwrap();
    read_head(&mut server).await;
    write(&mut server, b"HTTP/1.1 403 Forbidden\r\nContent-Length: 2\r\n\r\nno").await;
    drop(server);
    let answer = answer(pending).await;
    assert_eq!((answer.status, answer.body.as_str()), (403, "no"));

    // The client holds each chunk until it has been sent. A reset would close the body instead.
    for _ in 0..3 {
        let chunk = Bytes::from(vec![0; 2 << 20]);
        upload.send(Frame::data(chunk.clone())).unwrap();
        while !chunk.is_unique() {
            tokio::task::yield_now().await;
        }
    }
}
