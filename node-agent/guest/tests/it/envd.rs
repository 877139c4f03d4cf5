//! The server for the E2B API, through HTTP on in-memory streams, with real host processes and files.
#![allow(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use std::path::PathBuf;
use std::slice::from_ref;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::{Buf as _, Bytes, BytesMut};
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::timeout;
use towline_guest_agent::envd::{self, Envd};
use towline_guest_agent::exec::ExecTable;
use towline_guest_agent::settings::Settings;
use towline_guest_agent::workload::Workload;
use towline_proto::frame::FrameKind;
use towline_proto::v1::User;
use towline_streams::{FrameReader, FrameWriter};

use crate::support::TIMEOUT;

type Headers<'a> = &'a [(&'a str, &'a str)];

const OCTETS: (&str, &str) = ("content-type", "application/octet-stream");

struct Server {
    envd: Arc<Envd>,
    table: Arc<ExecTable>,
    home: PathBuf,
    _directory: TempDir,
}

/// The messages of a response.
struct Messages {
    body: Incoming,
    buffer: BytesMut,
}

fn server(env: &[&str]) -> Server {
    let directory = tempfile::tempdir().unwrap();
    let home = directory.path().join("home");
    std::fs::create_dir(&home).unwrap();
    let user = User { home: home.as_os_str().as_encoded_bytes().into(), ..User::default() };
    let env = env.iter().map(|variable| variable.as_bytes().to_vec()).collect();
    let settings = Settings { user: Some(user), env, ..Settings::default() };
    let table = ExecTable::new(Workload::host(directory.path()).unwrap(), settings);
    Server { envd: Arc::new(Envd::new(&table)), table, home, _directory: directory }
}

fn envelopes(messages: &[Value]) -> Vec<u8> {
    let envelope = |message: &Value| {
        let text = message.to_string();
        [&[0][..], &u32::try_from(text.len()).unwrap().to_be_bytes(), text.as_bytes()].concat()
    };
    messages.iter().flat_map(envelope).collect()
}

fn sh(script: &str) -> Value {
    json!({ "process": { "cmd": "/bin/sh", "args": ["-c", script] }, "tag": "it" })
}

impl Server {
    /// Sends a request on a connection of its own.
    async fn send(&self, route: &str, headers: Headers<'_>, body: Vec<u8>) -> Response<Incoming> {
        let (near, far) = tokio::io::duplex(100_000);
        let envd = Arc::clone(&self.envd);
        tokio::spawn(async move {
            let (read, write) = tokio::io::split(far);
            envd::serve(&envd, FrameReader::new(read), FrameWriter::new(write)).await;
        });
        let mut reader = FrameReader::new(near);
        assert!(reader.next().await.unwrap().unwrap().is(FrameKind::EgressOpened));
        let stream = TokioIo::new(reader.into_parts().0);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await.unwrap();
        tokio::spawn(connection);
        let (method, uri) = route.split_once(' ').unwrap();
        let mut request = Request::builder().method(method).uri(uri);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let response = sender.send_request(request.body(Full::new(Bytes::from(body))).unwrap());
        timeout(TIMEOUT, response).await.unwrap().unwrap()
    }

    async fn fetch(&self, route: &str, headers: Headers<'_>, body: &[u8]) -> (u16, Bytes) {
        let response = self.send(route, headers, body.to_vec()).await;
        (response.status().as_u16(), response.collect().await.unwrap().to_bytes())
    }

    async fn call(&self, method: &str, message: Value) -> Value {
        let route = format!("POST /{method}");
        let json = ("content-type", "application/json");
        let (_, body) = self.fetch(&route, &[json], message.to_string().as_bytes()).await;
        serde_json::from_slice(&body).unwrap()
    }

    async fn process(&self, method: &str, message: Value) -> Value {
        self.call(&format!("process.Process/{method}"), message).await
    }

    async fn files(&self, method: &str, message: Value) -> Value {
        self.call(&format!("filesystem.Filesystem/{method}"), message).await
    }

    async fn stream(&self, method: &str, headers: Headers<'_>, messages: &[Value]) -> Messages {
        let headers = [headers, &[("content-type", "application/connect+json")]].concat();
        let response = self.send(&format!("POST /{method}"), &headers, envelopes(messages)).await;
        Messages { body: response.into_body(), buffer: BytesMut::new() }
    }

    /// Starts a process, and returns its stream after the start event.
    async fn start(&self, headers: Headers<'_>, request: Value) -> Messages {
        let mut messages = self.stream("process.Process/Start", headers, &[request]).await;
        assert!(messages.next().await["event"]["start"]["pid"].as_u64() > Some(0));
        messages
    }

    async fn until_none_runs(&self) {
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(60);
        while self.process("List", json!({})).await["processes"] != json!([]) {
            assert!(std::time::Instant::now() < deadline, "a process is still running");
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    }
}

impl Messages {
    async fn next(&mut self) -> Value {
        loop {
            if let Some(&[_, a, b, c, d]) = self.buffer.first_chunk()
                && let len = u32::from_be_bytes([a, b, c, d]) as usize
                && self.buffer.len() >= 5 + len
            {
                self.buffer.advance(5);
                return serde_json::from_slice(&self.buffer.split_to(len)).unwrap();
            }
            let frame = timeout(TIMEOUT, self.body.frame()).await.unwrap().unwrap().unwrap();
            self.buffer.extend_from_slice(&frame.into_data().unwrap());
        }
    }

    /// Returns the rest of one output, and the end event.
    async fn finish(mut self, output: &str) -> (String, Value) {
        let mut bytes = Vec::new();
        loop {
            let event = self.next().await["event"].take();
            if event["end"].is_object() {
                assert_eq!(self.next().await, json!({}));
                return (String::from_utf8(bytes).unwrap(), event["end"].clone());
            }
            let text = event["data"][output].as_str().unwrap_or_default();
            bytes.extend(BASE64_STANDARD.decode(text).unwrap());
        }
    }
}

#[tokio::test]
async fn a_process_outlives_its_stream_and_takes_input_from_other_requests() {
    let server = server(&[]);
    drop(server.start(&[], sh("cat; exit 3")).await);
    assert!(server.table.list().execs[0].detached);
    let listed = server.process("List", json!({})).await["processes"][0].take();
    assert_eq!((&listed["tag"], &listed["config"]["cmd"]), (&json!("it"), &json!("/bin/sh")));

    let select = json!({ "process": { "pid": listed["pid"] } });
    let mut readers = Vec::new();
    for _ in 0..2 {
        let messages = server.stream("process.Process/Connect", &[], from_ref(&select)).await;
        readers.push(tokio::spawn(messages.finish("stdout")));
    }
    // More than any buffer holds, so that input and output both apply backpressure.
    let large: String = (0..150_000).map(|number| format!("{number}\n")).collect();
    let input = |text: &str| json!({ "stdin": BASE64_STANDARD.encode(text) });
    let message = json!({ "process": { "tag": "it" }, "input": input(&large) });
    assert_eq!(server.process("SendInput", message).await, json!({}));
    let messages = [json!({ "start": select }), json!({ "data": { "input": input("end") } })];
    let mut answer = server.stream("process.Process/StreamInput", &[], &messages).await;
    assert_eq!([answer.next().await, answer.next().await], [json!({}), json!({})]);
    assert_eq!(server.process("CloseStdin", select.clone()).await, json!({}));
    for reader in readers {
        let (output, end) = reader.await.unwrap();
        assert!(output == format!("{large}end"));
        assert_eq!(end["exitCode"], 3);
    }
    let late = server.stream("process.Process/Connect", &[], from_ref(&select)).await;
    assert_eq!(late.finish("stdout").await.1["exitCode"], 3);
    assert_eq!(server.process("CloseStdin", select).await["code"], "not_found");
}

#[tokio::test]
async fn output_without_a_reader_does_not_block_and_that_of_descendants_is_awaited() {
    let server = server(&[]);
    drop(server.start(&[], sh("head -c 20000000 /dev/zero")).await);
    timeout(TIMEOUT, server.until_none_runs()).await.unwrap();
    let messages = server.start(&[], sh("(while kill -0 $$; do :; done; echo late) &")).await;
    assert_eq!(messages.finish("stdout").await.0, "late\n");
}

#[tokio::test]
async fn a_timeout_or_a_signal_ends_a_process() {
    let server = server(&[]);
    let limit = [("connect-timeout-ms", "300")];
    let mut messages = server.stream("process.Process/Start", &limit, &[sh("exec cat")]).await;
    while let message = messages.next().await
        && message["error"]["code"] != "deadline_exceeded"
    {
        assert!(message["event"]["start"].is_object(), "{message}");
    }
    timeout(TIMEOUT, server.until_none_runs()).await.unwrap();

    let mut messages = server.start(&[("keepalive-ping-interval", "1")], sh("exec cat")).await;
    assert_eq!(messages.next().await, json!({ "event": { "keepalive": {} } }));
    let kill = json!({ "process": { "tag": "it" }, "signal": "SIGNAL_SIGKILL" });
    assert_eq!(server.process("SendSignal", kill).await, json!({}));
    let end = messages.finish("stdout").await.1;
    assert_eq!((&end["exitCode"], &end["status"]), (&json!(-1), &json!("signal: killed")));
}

#[tokio::test]
async fn a_signal_gives_the_exit_code_of_the_shell_unless_the_client_sent_it() {
    let server = server(&[]);
    for (script, code) in [("kill -TERM $$", 143), ("kill -USR1 $$", 138), ("kill -KILL $$", -1)] {
        let end = server.start(&[], sh(script)).await.finish("stdout").await.1;
        assert_eq!((&end["exitCode"], &end["exited"]), (&json!(code), &json!(false)), "{script}");
    }
    let messages = server.start(&[], sh("exec cat")).await;
    let terminate = json!({ "process": { "tag": "it" }, "signal": "SIGNAL_SIGTERM" });
    server.process("SendSignal", terminate).await;
    assert_eq!(messages.finish("stdout").await.1["exitCode"], -1);
}

#[tokio::test]
async fn a_command_line_of_any_length_runs_as_a_short_one_does() {
    let server = server(&[]);
    let limit = 128 << 10;
    for length in [100, limit - 1, limit, limit + 1, 1 << 20] {
        let ending = "'; echo \"$# $0\"; exit 3";
        let room = length - "printf %s '".len() - ending.len();
        let text = "é".repeat(room / 2) + &"%".repeat(room % 2);
        let script = format!("printf %s '{text}{ending}");
        let request = json!({ "process": { "cmd": "/bin/bash", "args": ["-l", "-c", script] } });
        let (output, end) = server.start(&[], request).await.finish("stdout").await;
        assert!(output.ends_with(&format!("{text}0 /bin/bash\n")), "{length}: {end}");
        assert_eq!(end["exitCode"], 3, "{length}");
    }
}

#[tokio::test]
async fn a_terminal_is_resized() {
    let server = server(&[]);
    let mut request = sh("read line; stty size");
    request["pty"] = json!({ "size": { "cols": 80, "rows": 24 } });
    let messages = server.start(&[], request).await;
    let process = json!({ "tag": "it" });
    let size = json!({ "size": { "cols": 100, "rows": 30 } });
    server.process("Update", json!({ "process": process, "pty": size })).await;
    let wrong = json!({ "process": process, "input": { "stdin": "Cg==" } });
    assert_eq!(server.process("SendInput", wrong).await["code"], "failed_precondition");
    server.process("SendInput", json!({ "process": process, "input": { "pty": "Cg==" } })).await;
    assert_eq!(messages.finish("pty").await.0.trim(), "30 100");
}

#[tokio::test]
async fn files_are_stored_listed_moved_and_removed() {
    let server = server(&[]);
    let content: Vec<u8> = (0..251).cycle().take(300_000).collect();
    assert_eq!(server.fetch("POST /files?path=a/b+c", &[OCTETS], &content).await.0, 200);
    let get = async |headers| server.fetch("GET /files?path=~/a/b%20c", headers, b"").await;
    assert!(get(&[]).await == (200, content.clone().into()));
    assert_eq!(get(&[("range", "bytes=1-3")]).await, (206, vec![1, 2, 3].into()));

    let gzip = get(&[("accept-encoding", "gzip")]).await.1;
    let encoded = ("content-encoding", "gzip");
    assert!(gzip.len() < content.len());
    assert_eq!(server.fetch("POST /files?path=z", &[OCTETS, encoded], &gzip).await.0, 200);
    assert_eq!(server.fetch("POST /files?path=z", &[OCTETS, encoded], &gzip[..900]).await.0, 400);
    assert!(std::fs::read(server.home.join("z")).unwrap() == content);

    let moved = server.files("Move", json!({ "source": "z", "destination": "d/e/z" })).await;
    assert_eq!(moved["entry"]["size"], "300000");
    let listed = server.files("ListDir", json!({ "depth": 2 })).await["entries"].take();
    let names: Vec<_> = listed.as_array().unwrap().iter().map(|entry| &entry["name"]).collect();
    assert_eq!(names, ["a", "b c", "d", "e"]);
    assert_eq!(server.files("MakeDir", json!({ "path": "d" })).await["code"], "already_exists");
    assert_eq!(server.files("Remove", json!({ "path": "d" })).await, json!({}));
    assert_eq!(server.files("Stat", json!({ "path": "d/e" })).await["code"], "not_found");
    assert_eq!(server.fetch("GET /files?path=a", &[], b"").await.0, 400);
    assert_eq!(server.fetch("GET /files?path=z&username=nobody-here", &[], b"").await.0, 401);
}

#[tokio::test]
async fn each_upload_replaces_the_metadata() {
    let server = server(&[]);
    for (header, expected) in [
        ("x-metadata-A", json!({ "a": "1" })),
        ("x-metadata-b", json!({ "b": "1" })),
        ("x", Value::Null),
    ] {
        assert_eq!(server.fetch("POST /files?path=f", &[OCTETS, (header, "1")], b"").await.0, 200);
        let entry = server.files("Stat", json!({ "path": "f" })).await["entry"].take();
        assert_eq!(entry["metadata"], expected);
    }
}

#[tokio::test]
async fn both_kinds_of_watcher_follow_a_tree_that_changes() {
    let server = server(&[]);
    let request = json!({ "path": ".", "recursive": true, "includeEntry": true });
    let watcher = server.files("CreateWatcher", request.clone()).await;
    let mut stream = server.stream("filesystem.Filesystem/WatchDir", &[], &[request]).await;
    assert_eq!(stream.next().await, json!({ "start": {} }));
    let mut expect = async |expected: &[(&str, &str)]| {
        let polled = server.files("GetWatcherEvents", watcher.clone()).await["events"].take();
        assert_eq!(polled.as_array().unwrap().len(), expected.len(), "{polled}");
        for (index, (kind, name)) in expected.iter().enumerate() {
            for event in [&polled[index], &stream.next().await["filesystem"]] {
                assert_eq!(event["type"], format!("EVENT_TYPE_{kind}"), "{event}");
                assert_eq!(event["name"], *name);
                assert_eq!(event["entry"].is_object(), !matches!(*kind, "RENAME" | "REMOVE"));
            }
        }
    };
    std::fs::create_dir(server.home.join("a")).unwrap();
    expect(&[("CREATE", "a")]).await;
    std::fs::rename(server.home.join("a"), server.home.join("b")).unwrap();
    expect(&[("RENAME", "a"), ("CREATE", "b")]).await;
    server.fetch("POST /files?path=b/f", &[OCTETS], b"x").await;
    expect(&[("CREATE", "b/f"), ("CHMOD", "b/f"), ("WRITE", "b/f")]).await;
    server.files("Remove", json!({ "path": "b" })).await;
    expect(&[("REMOVE", "b/f"), ("REMOVE", "b")]).await;
    assert_eq!(server.files("RemoveWatcher", watcher.clone()).await, json!({}));
    assert_eq!(server.files("GetWatcherEvents", watcher).await["code"], "not_found");
}

#[tokio::test]
async fn init_runs_the_start_command_once_and_waits_until_it_is_ready() {
    let ready = "TOWLINE_READY_COMMAND=test -s started";
    let good = server(&["TOWLINE_START_COMMAND=echo once >> started", ready]);
    for _ in 0..2 {
        assert_eq!(good.fetch("POST /init", &[], b"").await.0, 204);
    }
    assert_eq!(std::fs::read(good.home.join("started")).unwrap(), b"once\n");
    assert_eq!(good.table.list().execs.len(), 1);

    let bad = server(&["TOWLINE_START_COMMAND=echo no such module; exit 7", ready]);
    let (status, body) = bad.fetch("POST /init", &[], b"").await;
    let body = String::from_utf8_lossy(&body);
    assert!(
        status == 412 && body.contains("status 7") && body.contains("no such module"),
        "{body}"
    );
}

/// No generated message names a path, a program or a process that exists.
#[tokio::test]
async fn generated_messages_get_an_answer_and_unknown_fields_are_refused() {
    let server = server(&[]);
    let key =
        "process|pid|tag|input|stdin|pty|size|cols|signal|envs|args|depth|watcherId|start|data";
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        "[a=\u{0}é]{0,3}".prop_map(Value::from),
    ];
    let values = leaf.prop_recursive(3, 8, 3, move |inner| {
        proptest::collection::btree_map(key, inner, 0..3).prop_map(|fields| json!(fields))
    });
    let mut runner = TestRunner::default();
    for _ in 0..30 {
        let mut message = values.new_tree(&mut runner).unwrap().current();
        for method in ["Start", "Connect", "StreamInput"] {
            let route = format!("process.Process/{method}");
            let error = server.stream(&route, &[], from_ref(&message)).await.next().await;
            let code = error["error"]["code"].as_str();
            assert!(matches!(code, Some("invalid_argument" | "not_found")), "{message}: {error}");
        }
        if message.is_object() {
            message["unknown"] = json!(1);
        }
        for method in ["List", "Update", "SendInput", "SendSignal", "CloseStdin"] {
            assert_eq!(server.process(method, message.clone()).await["code"], "invalid_argument");
        }
        for method in ["Stat", "Move", "ListDir", "CreateWatcher", "GetWatcherEvents"] {
            assert_eq!(server.files(method, message.clone()).await["code"], "invalid_argument");
        }
    }
    assert_eq!(server.fetch("GET /metrics", &[], b"").await.0, 501);
}
