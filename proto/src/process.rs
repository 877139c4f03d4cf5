//! The interface by which the node agent starts the guest agent as PID 1 of a `process` sandbox:
//! its name, its inherited file descriptors and its setup message.
//!
//! Both sides are from the same release and on the same machine.

use prost::Message;

/// The `argv[0]` that makes the guest agent set up a sandbox on the host's kernel.
pub const PROCESS_NAME: &str = "towline-process-sandbox";
/// Descriptor of the file that holds the [`ProcessSetup`].
pub const SETUP_FD: i32 = 3;
/// Descriptor of the guest link's listening socket.
pub const LINK_FD: i32 = 4;
/// Descriptor of the start gate, a pipe. One byte means proceed; EOF means that the node agent has
/// exited.
pub const GATE_FD: i32 = 5;

/// The parameters of a process sandbox.
#[derive(Clone, PartialEq, Message)]
pub struct ProcessSetup {
    /// Absolute path of an existing empty directory. The sandbox's root is mounted on it, in the
    /// sandbox's mount namespace only.
    #[prost(bytes = "vec", tag = "1")]
    pub place: Vec<u8>,
    /// The image layers, lowest first: squashfs files or unpacked directories.
    #[prost(bytes = "vec", repeated, tag = "2")]
    pub layers: Vec<Vec<u8>>,
    /// The writable layer: an ext4 file or a directory.
    #[prost(bytes = "vec", tag = "3")]
    pub upper: Vec<u8>,
    /// The first host id to which the sandbox's ids are mapped, in a user namespace that the guest
    /// agent creates. If absent, it is already in its user namespace, and the layers and `upper`
    /// are directories.
    #[prost(uint32, optional, tag = "4")]
    pub first_id: Option<u32>,
    /// The seccomp filter, as an array of `struct sock_filter`.
    #[prost(bytes = "vec", tag = "5")]
    pub filter: Vec<u8>,
}

/// Number of user and group ids mapped into a sandbox.
pub const IDS: u32 = 65_536;
