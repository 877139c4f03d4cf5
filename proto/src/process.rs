//! The interface by which the node agent starts the guest agent as PID 1 of a `process` sandbox:
//! its name, its inherited file descriptors and its setup message.
//!
//! Both sides are from the same release and on the same machine.

use prost::Message;

/// The `argv[0]` that makes the guest agent set up a sandbox on the host's kernel.
pub const PROCESS_NAME: &str = "towline-process-sandbox";
/// Descriptor of the file that contains the [`ProcessSetup`].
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
    /// The nodes of the sandbox's GPUs.
    #[prost(message, repeated, tag = "6")]
    pub devices: Vec<DeviceNode>,
    /// The files of their driver.
    #[prost(message, repeated, tag = "7")]
    pub driver_files: Vec<DriverFile>,
    /// Provide `upper` as a block device to repair, instead of mounting it.
    #[prost(bool, tag = "8")]
    pub repair_disk: bool,
}

/// Number of user and group ids mapped into a sandbox.
pub const IDS: u32 = 65_536;

/// A character device of the host.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct DeviceNode {
    /// Its path in the sandbox, under /dev.
    #[prost(string, tag = "1")]
    pub path: String,
    /// The major number.
    #[prost(uint32, tag = "2")]
    pub major: u32,
    /// The minor number.
    #[prost(uint32, tag = "3")]
    pub minor: u32,
}

/// A library or program of the host's GPU driver.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct DriverFile {
    /// Its path on the host.
    #[prost(bytes = "vec", tag = "1")]
    pub source: Vec<u8>,
    /// `lib/NAME` or `bin/NAME`.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The names of links to it in the same directory.
    #[prost(string, repeated, tag = "3")]
    pub links: Vec<String>,
}
