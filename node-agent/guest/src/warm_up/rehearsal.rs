//! Starts a sandbox in private namespaces, uses it as `tow run` does, and ends it. It runs no program
//! of the image.
#![expect(unsafe_code, reason = "unshare has no safe form")]

use std::io::{self, Read as _, Write as _};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use rustix::mount::{MountFlags, MountPropagationFlags, mount_bind, mount_change};
use rustix::thread::UnshareFlags;
use towline_filesync::wire::{self, FilesKind};
use towline_proto::builtin::LOGIN;
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::limits::GUEST_PROTOCOL;
use towline_proto::v1::{self, exec_open::How, stream_open::Kind};
use towline_streams::{FrameReader, FrameWriter, Marker, MuxDriver, MuxHandle, Priority};

use crate::boot::{Kernel, mount};
use crate::configure::{CGROUPS, configure};
use crate::serve::{Services, serve};

/// The home directory and the workspace folder.
const FOLDER: &[u8] = b"/tmp/rehearsal";
const LINK_BUFFER_BYTES: usize = 64 << 10;

/// Rehearses with the configuration on standard input.
pub fn run() -> ExitCode {
    let result = isolate().and_then(|()| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let result = runtime.block_on(Box::pin(rehearse()));
        runtime.shutdown_background();
        result
    });
    if let Err(error) = &result {
        let _ = write!(io::stderr(), "{error}");
    }
    ExitCode::from(u8::from(result.is_err()))
}

fn isolate() -> io::Result<()> {
    let namespaces = UnshareFlags::NEWNS | UnshareFlags::NEWUTS | UnshareFlags::NEWNET;
    // SAFETY: the descriptor table is not unshared.
    unsafe { rustix::thread::unshare_unsafe(namespaces) }?;
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
    mount_bind(super::CGROUP, CGROUPS)?;
    mount("tmpfs", Path::new("/run"), "tmpfs", MountFlags::NOSUID | MountFlags::NODEV, "")
}

async fn rehearse() -> io::Result<()> {
    let mut request = Vec::new();
    io::stdin().read_to_end(&mut request)?;
    let user = v1::User { uid: 1, gid: 1, home: FOLDER.to_vec(), ..Default::default() };
    let request = v1::GuestConfigure {
        user: Some(user),
        folder: FOLDER.to_vec(),
        machine_id: vec![1; 16],
        git: Some(v1::GitIdentity::default()),
        ..v1::GuestConfigure::decode(request.as_slice())?
    };

    let services = configure(&request, None, Kernel::Own).await;
    let services = Arc::new(services.map_err(|refusal| io::Error::other(refusal.message))?);
    let result = use_sandbox(Arc::clone(&services)).await;
    services.execs.workload().end(Duration::ZERO).await;
    result
}

/// Probes the sandbox, runs a command and scans the folder, over a guest link within this process.
async fn use_sandbox(services: Arc<Services>) -> io::Result<()> {
    let (host_end, guest_end) = tokio::io::duplex(LINK_BUFFER_BYTES);
    let (mut sessions, guest) = MuxDriver::guest(guest_end, Marker::BOOT);
    let (link, _incoming, host) =
        MuxDriver::host(host_end, &[Marker::BOOT], towline_system::random()?);
    tokio::spawn(guest);
    tokio::spawn(host);
    tokio::spawn(async move {
        let Some(mut session) = sessions.next().await else { return };
        while let Some((send, receive)) = session.incoming.next().await {
            let services = Arc::clone(&services);
            tokio::spawn(async move { serve(&services, receive, send).await });
        }
    });

    exchange(&link, Kind::Ping(v1::PingOpen { guest: true }), &[], FrameKind::Pong as u8).await?;

    // Without a shell to start, this program prints one line and exits.
    let start = v1::ExecStart {
        builtin: LOGIN.to_owned(),
        main: true,
        stdin_closed: true,
        ..Default::default()
    };
    let exec = v1::ExecOpen { exec_id: vec![1; 16], how: Some(How::Start(start)) };
    exchange(&link, Kind::Exec(exec), &[], FrameKind::Exit as u8).await?;

    let files =
        v1::FilesOpen { session_id: vec![1; 16], protocol: GUEST_PROTOCOL, ..Default::default() };
    let hello = v1::FilesHello {
        protocol: wire::GROUPS_VERSION,
        git: true,
        live: true,
        ..Default::default()
    };
    let requests = [
        wire::frame(FilesKind::Hello, &hello),
        wire::frame(FilesKind::Scan, &v1::FilesScan::default()),
        wire::frame(FilesKind::Barrier, &v1::FilesBarrier::default()),
    ];
    exchange(&link, Kind::Files(files), &requests, FilesKind::BarrierDone as u8).await
}

/// Sends requests on a new stream, and reads it up to a frame of the kind `last`.
async fn exchange(link: &MuxHandle, kind: Kind, requests: &[Frame], last: u8) -> io::Result<()> {
    let (send, receive) = link.open(Priority::Control)?;
    let mut writer = FrameWriter::new(send);
    let mut reader = FrameReader::new(receive);
    let open = v1::StreamOpen { kind: Some(kind), ..Default::default() };
    writer.send_message(FrameKind::Open, &open).await?;
    for request in requests {
        writer.send(request).await?;
    }

    while let Some(frame) = reader.next().await? {
        if frame.kind == last {
            return Ok(());
        }
        if frame.is(FrameKind::Error) {
            let error: v1::StreamError = frame.decode().map_err(io::Error::other)?;
            return Err(io::Error::other(error.message));
        }
    }
    Err(io::ErrorKind::UnexpectedEof.into())
}
