//! The work that a guest does before it has its sandbox's disk (decision 0018).
//!
//! An emulator translates code when it first runs, and snapshots do not keep translations. A ready guest
//! therefore rehearses a start. That happens in another process, whose state ends with it.

mod rehearsal;

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use prost::Message as _;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use towline_proto::v1::{GuestConfigure, WarmUp};
use towline_system::time::Poll;

use crate::configure::{blocking, set_entropy_and_clock};
use crate::disks::Disks;
use crate::refusal::Refusal;
use crate::{boot, containers, events, root};
pub use rehearsal::run as run_rehearsal;

/// The `argv[0]` that makes `main` rehearse a start.
pub const REHEARSAL_NAME: &str = "towline-rehearsal";
/// The cgroup that the rehearsal sees as the root.
const CGROUP: &str = "/sys/fs/cgroup/rehearsal";
/// Time allowed for the kernel to unmount the disk after the rehearsal has exited.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Does the requested work. After a failure, the node ends the guest.
pub(crate) async fn run(request: GuestConfigure) -> Result<(), Refusal> {
    set_entropy_and_clock(&request)?;

    let work = blocking(move || {
        let disks = Disks::attach(request.layers)?;
        root::mount_layers(&disks, request.layers)?;
        if request.warm_up() == WarmUp::Rehearsal {
            rehearse(&request)?;
            wait_until_unused(disks.get("upper")?)?;
            remove_cgroup(Path::new(CGROUP))?;
            events::discard();
        }
        Ok(())
    });
    work.await.map_err(|error| Refusal::io("cannot warm up", &error))
}

fn rehearse(request: &GuestConfigure) -> io::Result<()> {
    fs::create_dir(CGROUP)?;

    // Before version 8, QEMU reuses a translation only at the same address.
    boot::randomise_addresses(false)?;
    let mut command = Command::new("/proc/self/exe");
    command.arg0(REHEARSAL_NAME).stdin(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn()?;
    child.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?.write_all(&request.encode_to_vec())?;
    let output = child.wait_with_output()?;
    boot::randomise_addresses(true)?;

    // The rehearsal has created this link if the kernel has modules.
    let _ = fs::remove_file(containers::MODPROBE);
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("the rehearsal failed: {message}")));
    }
    Ok(())
}

/// Waits until a disk is not mounted. The kernel drops its cache when the last user closes it, so the node
/// may then rewrite it.
fn wait_until_unused(disk: &Path) -> io::Result<()> {
    let poll = Poll::new(UNMOUNT_TIMEOUT, POLL_INTERVAL);
    loop {
        match rustix::fs::open(disk, OFlags::RDONLY | OFlags::EXCL | OFlags::CLOEXEC, Mode::empty())
        {
            Err(Errno::BUSY) if poll.pause() => {}
            opened => return Ok(opened.map(drop)?),
        }
    }
}

fn remove_cgroup(cgroup: &Path) -> io::Result<()> {
    for entry in fs::read_dir(cgroup)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            remove_cgroup(&entry.path())?;
        }
    }
    fs::remove_dir(cgroup)
}
