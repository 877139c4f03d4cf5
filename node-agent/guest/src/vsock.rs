//! The guest link's listening socket on VMMs with vsock. Only the node can connect from outside.
//! The workload can connect if the kernel has vsock loopback, but needs the sandbox's secret to
//! impersonate the node.

use std::io;
use std::path::Path;
use std::task::{Context, Poll};

use tokio_vsock::{VMADDR_CID_ANY, VsockAddr, VsockListener, VsockStream};
use towline_proto::mux::VSOCK_PORT;
use towline_streams::Accept;

use crate::disks::{DEVICES, devices};

/// The virtio device id of a vsock device.
const VSOCK: &str = "0x0013";

/// A listening vsock. It survives snapshot and restore; open connections do not.
#[derive(Debug)]
pub struct Vsock(VsockListener);

impl Vsock {
    /// Returns whether the VM has a vsock device.
    pub fn is_present() -> io::Result<bool> {
        Ok(!devices(Path::new(DEVICES), VSOCK)?.is_empty())
    }

    /// Listens at the guest link's port. Must be called within a tokio runtime with IO.
    pub fn listen() -> io::Result<Self> {
        let address = VsockAddr::new(VMADDR_CID_ANY, VSOCK_PORT);
        VsockListener::bind(address).map(Self).map_err(|error| {
            io::Error::new(error.kind(), format!("the machine has no guest link: {error}"))
        })
    }
}

impl Accept for Vsock {
    type Stream = VsockStream;

    fn poll_accept(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<VsockStream>> {
        self.0.poll_accept(cx).map_ok(|(stream, _)| stream)
    }
}
