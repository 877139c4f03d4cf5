//! The SDK against an embedded cluster, without `tow`'s daemon.
#![allow(clippy::unwrap_used, reason = "test helpers")]

use std::path::Path;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use towline_end_to_end::busybox::Busybox;
use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::{Cluster, Running, or_skip};
use towline_sdk::exec::{self, ExitStatus};
use towline_sdk::v1::{self, StreamErrorCode};
use towline_sdk::{Client, ErrorKind, Reason, files, sandboxes};

/// Starts a cluster with the image `base:1`, and stops the daemon that imported it.
fn start(cluster: Cluster) -> Result<Cluster, String> {
    let busybox = Busybox::find()?;
    cluster.tow(["up", "--detach"]).finish(BOOT).ok();
    busybox.import(&cluster);
    cluster.process(&["tow", " daemon"]).kill();
    Ok(cluster)
}

#[test]
fn example_creates_a_sandbox_runs_a_command_and_removes_it() {
    let cluster = or_skip!(Cluster::prepare().and_then(start));
    let mut example = cluster.command(cluster.bin().join("examples/run"), cluster.root());
    example.args(["base:1", "sh", "-c", "cat /etc/passwd; echo done >&2"]);
    let finished = Running::start(&mut example, None).finish(BOOT).ok();

    assert_eq!(finished.out(), "root:x:0:0::/:/bin/sh");
    assert_eq!(finished.err().trim_end(), "done");
    assert!(cluster.find(&["tow", " daemon"]).is_none());
    assert_eq!(cluster.tow(["ls", "--json"]).finish(SHORT).ok().out(), "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_files_and_typed_errors() {
    let cluster = or_skip!(Cluster::prepare().map(Cluster::without_vms).and_then(start));
    let config = cluster.root().join("config/towline/config.toml");
    let client = Client::from_config(&config, None).await.unwrap();
    let mut spec = v1::SandboxSpec { name: "web".into(), ..sandboxes::spec("base:1") };
    if rustix::process::geteuid().is_root() {
        spec.set_isolation(v1::Isolation::Process);
    }
    let sandbox = client.create_sandbox(spec.clone()).await.unwrap();
    client.wait_running(&sandbox, &()).await.unwrap();
    let transport = client.connect(&sandbox).await.unwrap();

    let refusal = async |spec| client.create_sandbox(spec).await.unwrap_err().kind();
    assert_eq!(refusal(spec).await, ErrorKind::Refused(Reason::AlreadyExists));
    assert_eq!(refusal(sandboxes::spec("absent:1")).await, ErrorKind::Refused(Reason::NotFound));
    let missing = exec::output(&transport, exec::command(["absent"])).await.unwrap_err();
    assert_eq!(missing.kind(), ErrorKind::Stream(StreamErrorCode::CommandNotFound));
    let failed = exec::output(&transport, exec::command(["sh", "-c", "exit 7"])).await.unwrap();
    assert_eq!(failed.status, ExitStatus::Code(7));

    let original = cluster.root().join("original");
    let copy = cluster.root().join("copy");
    std::fs::write(&original, "größe\n").unwrap();
    files::upload(&transport, &original, Path::new("/note"), None, &()).await.unwrap();
    files::download(&transport, Path::new("/note"), &copy, None, &()).await.unwrap();
    assert_eq!(std::fs::read_to_string(copy).unwrap(), "größe\n");

    // More input than one flow-control window, with a crash of the node agent in the middle.
    let input: Vec<u8> = (0..3_000_000_u32).flat_map(u32::to_le_bytes).collect();
    let (mut to_stdin, stdin) = tokio::io::duplex(1 << 16);
    let (stdout, mut from_stdout) = tokio::io::duplex(1 << 16);
    let cat = exec::run(&transport, exec::command(["cat"]), stdin, stdout, tokio::io::sink());
    let write = async {
        to_stdin.write_all(&input).await.unwrap();
        to_stdin.shutdown().await.unwrap();
    };
    let read = async {
        let mut output = vec![0; 1_000_000];
        from_stdout.read_exact(&mut output).await.unwrap();
        cluster.process(&["towline-node-agent", "--config"]).kill();
        from_stdout.read_to_end(&mut output).await.unwrap();
        output
    };
    let (status, (), output) = tokio::join!(Box::pin(cat), write, read);
    assert_eq!(status.unwrap(), ExitStatus::Code(0));
    assert!(output == input, "{} of {} bytes came back", output.len(), input.len());

    client.remove_sandbox(&sandbox, &()).await.unwrap();
    let left = client.list_sandboxes(None).await.unwrap();
    assert!(left.iter().all(|sandbox| sandboxes::phase(sandbox) == v1::Phase::Gone), "{left:?}");
}
