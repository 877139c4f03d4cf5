//! A laptop lends its own system to a sandbox on another machine, over a real link.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::node_support::{Laptop, WAIT_MAX, World, desired};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use towline_images::local::{self, Server};
use towline_link::stream::LinkStream;
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::v1::stream_open::Kind;
use towline_proto::v1::{Desired, FuseOpen, LocalContentWanted, LocalImageOpen, Phase, StreamOpen};
use towline_streams::answer_each;

/// The laptop's system: four programs, each of which holds its own name.
fn system(root: &Path) -> Arc<Server> {
    std::fs::create_dir_all(root.join("usr/bin")).unwrap();
    let programs = ["usr/bin/compiler", "usr/bin/linker", "usr/bin/assembler", "usr/bin/editor"];
    programs.iter().for_each(|program| std::fs::write(root.join(program), program).unwrap());
    for path in ["usr", "usr/bin"].iter().chain(&programs) {
        let everybody = std::fs::Permissions::from_mode(0o755);
        std::fs::set_permissions(root.join(path), everybody).unwrap();
    }
    let (cache, home) = (root.join("cache"), Path::new("/home/ada"));
    let built = local::build(&cache, root, home, &mut |_| {}).unwrap();
    Arc::new(local::serve(built.manifest, root).unwrap())
}

fn block(server: &Server, path: &str) -> LocalContentWanted {
    LocalContentWanted { entry: server.manifest().find(path.as_bytes()).unwrap(), block: 0 }
}

fn open(world: &World, laptop: &Laptop, server: &Server) -> StreamOpen {
    let manifest = server.manifest().digest().to_string();
    let earlier = ["usr/bin/editor", "usr/bin/compiler", "usr/bin/assembler"];
    let profile = earlier.map(|path| block(server, path)).to_vec();
    let kind = Some(Kind::LocalImage(LocalImageOpen { manifest, profile }));
    let ticket = world.control.signer.sign(&world.ticket(laptop, 1));
    StreamOpen { ticket, kind, ..Default::default() }
}

/// Answers the node as a laptop's daemon does, over one stream after the other.
async fn lend(
    laptop: &Laptop,
    open: &StreamOpen,
    server: &Arc<Server>,
    asked: &watch::Sender<Vec<LocalContentWanted>>,
) {
    loop {
        let LinkStream { mut reader, mut writer } = laptop.open(open).await;
        let answer = |frame: Frame| {
            let server = Arc::clone(server);
            asked.send_modify(|asked| asked.push(frame.decode().unwrap()));
            async move {
                let content = server.lend(frame.decode().unwrap());
                Some(Frame::message(FrameKind::LocalContent, &content))
            }
        };
        answer_each(&mut reader, &mut writer, FrameKind::LocalContentWanted, 8, answer).await;
        // The node may not have heard of the sandbox yet.
        sleep(Duration::from_millis(20)).await;
    }
}

/// What the guest reads.
async fn read(world: &World, server: &Server, path: &str) -> Vec<u8> {
    read_and(world, server, path, async {}).await
}

/// The same, with a stream that stays open until something else has happened.
async fn read_and(world: &World, server: &Server, path: &str, then: impl Future) -> Vec<u8> {
    let node = server.manifest().find(path.as_bytes()).unwrap() + 1;
    let mut request = vec![0; 80];
    request[4..8].copy_from_slice(&15u32.to_le_bytes());
    request[16..24].copy_from_slice(&u64::from(node).to_le_bytes());
    request[56..60].copy_from_slice(&4096u32.to_le_bytes());
    let (mut reader, mut writer) = world.doubles.open(0, Kind::Fuse(FuseOpen {})).await;
    writer.send(&Frame::raw(FrameKind::FuseRequest, request)).await.unwrap();
    let answer = timeout(WAIT_MAX, reader.next()).await.unwrap().unwrap().unwrap();
    assert!(answer.is(FrameKind::FuseAnswer));
    timeout(WAIT_MAX, then).await.unwrap();
    answer.body[16..].to_vec()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sandbox_has_the_system_of_a_laptop_elsewhere() {
    let Some(mut world) = World::new().await else { return };
    world.embedded = false;
    world.start();
    world.control.registered().await;
    let folder = tempfile::tempdir().unwrap();
    let server = system(folder.path());
    let laptop = world.laptop().await;
    let lent = open(&world, &laptop, &server);
    world.control.want(vec![desired(1, 1, Desired::Running)]);
    let (asked, mut seen) = watch::channel(Vec::new());
    let used = async {
        let running = world.control.until(1, 1, Phase::Running).await;
        assert_eq!(running.image_digest, server.manifest().digest().to_string());
        // What earlier sandboxes read next is asked for, though this one does not read it.
        let next = seen.wait_for(|asked| asked.contains(&block(&server, "usr/bin/assembler")));
        assert_eq!(read_and(&world, &server, "usr/bin/compiler", next).await, b"usr/bin/compiler");
        // What has changed on the laptop is an error, and none of it is read.
        std::fs::write(folder.path().join("usr/bin/linker"), "rewritten in place").unwrap();
        assert_eq!(read(&world, &server, "usr/bin/linker").await, b"");
    };
    tokio::select! {
        () = lend(&laptop, &lent, &server, &asked) => {}
        () = used => {}
    }
    assert!(!seen.borrow().contains(&block(&server, "usr/bin/editor")), "it came before");
    // The laptop is away: what was read once is there.
    assert_eq!(read(&world, &server, "usr/bin/compiler").await, b"usr/bin/compiler");
}
