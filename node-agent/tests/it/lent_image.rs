//! A client exports its local image to a sandbox on a remote node, over a real link.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use towline_images::local::{self, Server};
use towline_link::stream::LinkStream;
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::v1::stream_open::Kind;
use towline_proto::v1::{Desired, FuseOpen, LocalContentWanted, LocalImageOpen, Phase, StreamOpen};
use towline_streams::serve_requests;

use crate::node_support::{Laptop, TestNode, WAIT_TIMEOUT, desired};

/// Builds the client's image: four programs and two scripts, each containing its own path.
fn system(root: &Path) -> Arc<Server> {
    std::fs::create_dir_all(root.join("usr/bin")).unwrap();
    let programs = [
        "usr/bin/compiler",
        "usr/bin/linker",
        "usr/bin/assembler",
        "usr/bin/editor",
        "usr/bin/one.py",
        "usr/bin/two.py",
    ];
    programs.iter().for_each(|program| std::fs::write(root.join(program), program).unwrap());
    for path in ["usr", "usr/bin"].iter().chain(&programs) {
        let mode = std::fs::Permissions::from_mode(0o755);
        std::fs::set_permissions(root.join(path), mode).unwrap();
    }
    let cache = root.join("cache");
    let home = Path::new("/home/ada");
    let built = local::build(&cache, root, home, &mut |_| {}).unwrap();
    Arc::new(local::serve(built.manifest, root).unwrap())
}

fn block(server: &Server, path: &str) -> LocalContentWanted {
    LocalContentWanted { entry: server.manifest().find(path.as_bytes()).unwrap(), block: 0 }
}

fn open(node: &TestNode, laptop: &Laptop, server: &Server) -> StreamOpen {
    let manifest = server.manifest().digest().to_string();
    let earlier = ["usr/bin/editor", "usr/bin/compiler", "usr/bin/assembler"];
    let profile = earlier.map(|path| block(server, path)).to_vec();
    let kind = Some(Kind::LocalImage(LocalImageOpen { manifest, profile }));
    let ticket = node.control.signer.sign(&node.ticket(laptop, 1));
    StreamOpen { ticket, kind, ..Default::default() }
}

/// Serves the node's content requests like the client's daemon, reopening the stream whenever it
/// ends.
async fn lend(
    laptop: &Laptop,
    open: &StreamOpen,
    server: &Arc<Server>,
    requests: &watch::Sender<Vec<LocalContentWanted>>,
) {
    loop {
        let LinkStream { mut reader, mut writer } = laptop.open(open).await;
        let answer = |frame: Frame| {
            let server = Arc::clone(server);
            requests.send_modify(|requests| requests.push(frame.decode().unwrap()));
            async move {
                let content = server.export_block(frame.decode().unwrap());
                Some(Frame::message(FrameKind::LocalContent, &content))
            }
        };
        serve_requests(&mut reader, &mut writer, FrameKind::LocalContentWanted, 8, answer).await;
        // The node may not know the sandbox yet.
        sleep(Duration::from_millis(20)).await;
    }
}

/// Reads a file as the guest.
async fn read(node: &TestNode, server: &Server, path: &str) -> Vec<u8> {
    read_and(node, server, path, async {}).await
}

/// Like [`read`], but keeps the FUSE stream open until `then` completes.
async fn read_and(node: &TestNode, server: &Server, path: &str, then: impl Future) -> Vec<u8> {
    let inode = server.manifest().find(path.as_bytes()).unwrap() + 1;
    let mut request = vec![0; 80];
    request[4..8].copy_from_slice(&15u32.to_le_bytes());
    request[16..24].copy_from_slice(&u64::from(inode).to_le_bytes());
    request[56..60].copy_from_slice(&4096u32.to_le_bytes());
    let (mut reader, mut writer) = node.hypervisor.open(0, Kind::Fuse(FuseOpen {})).await;
    writer.send(&Frame::raw(FrameKind::FuseRequest, request)).await.unwrap();
    let answer = timeout(WAIT_TIMEOUT, reader.next()).await.unwrap().unwrap().unwrap();
    assert!(answer.is(FrameKind::FuseAnswer));
    timeout(WAIT_TIMEOUT, then).await.unwrap();
    answer.body[16..].to_vec()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn remote_node_serves_the_clients_local_image() {
    let Some(mut node) = TestNode::new().await else { return };
    node.embedded = false;
    node.start();
    node.control.registered().await;
    let folder = tempfile::tempdir().unwrap();
    let server = system(folder.path());
    let laptop = node.laptop().await;
    let lent = open(&node, &laptop, &server);
    node.control.set_desired(vec![desired(1, 1, Desired::Running)]);
    let (requests, mut seen) = watch::channel(Vec::new());
    let used = async {
        let running = node.control.until(1, 1, Phase::Running).await;
        assert_eq!(running.image_digest, server.manifest().digest().to_string());
        // The node prefetches the next file of the access profile, although this sandbox never
        // reads it.
        let next =
            seen.wait_for(|requests| requests.contains(&block(&server, "usr/bin/assembler")));
        assert_eq!(read_and(&node, &server, "usr/bin/compiler", next).await, b"usr/bin/compiler");
        // It also prefetches the neighbours of a file that no profile names.
        let next = seen.wait_for(|requests| requests.contains(&block(&server, "usr/bin/two.py")));
        assert_eq!(read_and(&node, &server, "usr/bin/one.py", next).await, b"usr/bin/one.py");
        // A file that changed on the client fails to read, and returns no data.
        std::fs::write(folder.path().join("usr/bin/linker"), "rewritten in place").unwrap();
        assert_eq!(read(&node, &server, "usr/bin/linker").await, b"");
    };
    tokio::select! {
        () = lend(&laptop, &lent, &server, &requests) => {}
        () = used => {}
    }
    assert!(
        !seen.borrow().contains(&block(&server, "usr/bin/editor")),
        "earlier profile entries are not prefetched"
    );
    let first = block(&server, "usr/bin/one.py");
    assert_eq!(seen.borrow().iter().filter(|request| **request == first).count(), 1);
    // With the client disconnected, cached content is still served.
    assert_eq!(read(&node, &server, "usr/bin/compiler").await, b"usr/bin/compiler");
}
