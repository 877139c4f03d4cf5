//! Size and time limits on which different machines must agree.

use std::time::Duration;

#[doc(hidden)]
pub use crate::compat::{LEAF_RETURN_MAX, TCP_PRESSED_WINDOW};

/// Version of the guest protocol (`GuestHello.protocol`, `FilesOpen.protocol`).
pub const GUEST_PROTOCOL: u32 = 1;
/// The `protocol` of a files stream for a volume. Guest agents without volumes refuse it.
pub const VOLUME_PROTOCOL: u32 = 101;
/// Maximum number of volumes of a sandbox.
pub const VOLUMES_MAX: usize = 16;

/// Largest frame body: 1 MiB of payload plus room for an inner header.
pub const FRAME_BODY_MAX: usize = (1 << 20) + 4096;

/// Recommended payload limit of a STDIN, STDOUT or STDERR frame, so that interactive frames never
/// wait behind a long one.
pub const DATA_CHUNK_MAX: usize = 64 << 10;

/// Maximum number of paths that updates of the local image change between two boots of a sandbox.
#[doc(hidden)] // internal
pub const LOCAL_UPDATE_PATHS_MAX: usize = 200_000;

/// Resend buffer size of a durable stream, per direction. Four processes relay each byte, and on a
/// small machine that also emulates the guest a round trip takes tens of milliseconds.
pub const UNACKED_MAX: usize = 4 << 20;

/// Most exec output that a client consumes before acknowledging it. A guest agent under memory
/// pressure must still buffer this much per stream, or it would deadlock.
pub const OUTPUT_ACK_STEP: usize = 256 << 10;

/// Resend buffer and receive window of a forwarded connection, per direction. It is kept small
/// because a browser opens hundreds of connections.
///
/// Data behind a lost packet waits an extra round trip, so this is nearly twice the bandwidth-delay
/// product of 100 Mbit/s at 80 ms. It must stay below the link's stream window, or acknowledgements
/// would queue behind data.
pub const TCP_WINDOW: usize = 7 << 18;
/// Initial window of a forwarded connection, before the first acknowledgement.
pub const TCP_FIRST_WINDOW: usize = 64 << 10;
/// Replacement for [`TCP_WINDOW`] under memory pressure.
pub const TCP_LOW_MEMORY_WINDOW: usize = 16 << 10;
/// Limit on early data in the open request of a forwarded connection.
pub const TCP_FIRST_BYTES_MAX: usize = 16 << 10;
/// Limit on a guest agent's forwarded connections, including those waiting to be resumed.
pub const TCP_STREAMS_MAX: usize = 2048;

/// Longest payload of a datagram, over IPv4 or IPv6.
pub const DATAGRAM_MAX: usize = 65_527;

/// Output buffered in memory for an exec without a client, before its process is blocked.
pub const DETACHED_OUTPUT_MAX: usize = 8 << 20;

/// Size of a detached (`-d`) exec's output spool on the sandbox's disk. Older output is dropped.
pub const SPOOL_MAX: u64 = 256 << 20;

/// Size of a command's log, which has timestamps and outlives the VM. It fits in a frame.
pub const LOG_MAX: usize = 1 << 20;
/// Commands of a sandbox whose logs and exit statuses are kept. A guest keeps more if more are running.
pub const COMMANDS_KEPT_MAX: usize = 100;
/// Size of all logs of a sandbox. They are in the guest agent's memory.
pub const LOGS_TOTAL_MAX: usize = 8 << 20;
/// The most output of a sandbox's commands that follows it to another node.
pub const LOGS_MOVED_MAX: usize = 4 << 20;
/// The most bytes of restarting commands, with their variables, that outlast a restore.
pub const RESTARTING_BYTES_MAX: usize = 256 << 10;
/// Size to which the log of an ended command is shortened, to make room for newer output.
pub const LOG_TAIL: usize = 16 << 10;
/// Time after which a guest agent answers a client that waits for more of the log.
pub const LOG_WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// Limit on the combined size of an exec's arguments and environment, as in Linux.
pub const ARGV_ENV_MAX: usize = 2 << 20;

/// Encoded size of a sandbox's spec. Most of it travels to the guest agent in one frame.
pub const SPEC_BYTES_MAX: usize = 1 << 20;

/// Maximum number of attempts in a run set.
pub const ATTEMPTS_MAX: usize = 256;
/// Encoded size of a run set's spec, with the commands of all attempts.
pub const RUN_SET_BYTES_MAX: usize = 2 << 20;
/// Maximum length of a run set's name, which is the start of its sandboxes' names.
pub const RUN_SET_NAME_MAX: usize = 48;

/// Limit on the execs that a guest agent tracks, running or exited.
pub const EXECS_MAX: usize = 1024;

/// Limit on concurrent streams on a guest link.
pub const GUEST_STREAMS_MAX: usize = 4096;

/// Limit on the number of components in a synced path.
pub const PATH_DEPTH_MAX: usize = 128;
/// Length limit of a path component in bytes, as in Linux.
pub const PATH_COMPONENT_MAX: usize = 255;

/// Limit on blocks in the access profile of an exported host image.
pub const PROFILE_BLOCKS_MAX: usize = 16_384;

/// Maximum lifetime of a ticket.
pub const TICKET_LIFE_MAX: Duration = Duration::from_secs(600);

/// Lifetime of a leaf certificate. It is renewed halfway through.
pub const LEAF_LIFE: Duration = Duration::from_secs(24 * 3600);
/// Period after expiry in which the key's holder can still renew a certificate. Laptops may be off
/// for weeks.
pub const LEAF_RENEWAL_GRACE: Duration = Duration::from_secs(30 * 24 * 3600);

/// Duration of a node's lease to run its sandboxes. Every heartbeat reply renews it.
pub const NODE_LEASE: Duration = Duration::from_secs(10);

/// Time before its lease expires at which a node starts fencing replaceable sandboxes. This leaves
/// time for an election and a new session before it, and for a slow pause after it.
pub const FENCE_BEFORE: Duration = Duration::from_secs(3);

/// Time that the control plane waits after a lease expires before rescheduling the node's
/// sandboxes. It covers a clock drift of 0.1 % and a late timer.
pub const LEASE_MARGIN: Duration = Duration::from_secs(2);

/// Interval between a node's heartbeats.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// Default vCPUs of a sandbox, if the node has that many. Nodes keep a VM template of this shape.
pub const CPUS_DEFAULT: u32 = 4;
/// Default memory of a sandbox.
pub const MEMORY_DEFAULT_MIB: u64 = 2048;

/// Size of a vulnerability database as it is imported.
pub const SCAN_DATABASE_MAX: u64 = 4 << 30;
/// Lifetime of a one-time link to the console.
pub const LINK_LIFE: Duration = Duration::from_secs(5 * 60);
/// Lifetime of a session of the HTTP API.
pub const SESSION_LIFE: Duration = Duration::from_secs(12 * 3600);

/// Shortest interval between a sandbox's automatic checkpoints.
pub const CHECKPOINT_INTERVAL_MIN: Duration = Duration::from_secs(2);
/// Longest interval between a sandbox's automatic checkpoints.
pub const CHECKPOINT_INTERVAL_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
/// Checkpoints of one project that stay until a user deletes them.
pub const CHECKPOINTS_MAX: usize = 1000;
/// Time for which the disk of a removed sandbox can be recovered.
pub const REMOVED_DISK_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// Disks of removed sandboxes that are kept for one user in one project. A further one replaces the oldest.
pub const REMOVED_DISKS_MAX: usize = 256;
/// Named disks of one project.
pub const DISKS_MAX: usize = 256;
/// Named disks of one sandbox.
pub const DISK_MOUNTS_MAX: usize = 8;
/// Maximum number of checkpoints, and of image names, in one batch of a node's inventory.
pub const INVENTORY_BATCH_MAX: usize = 100;
/// Size of the smallest named disk.
pub const DISK_MIB_MIN: u64 = 16;
/// Size of the largest named disk.
pub const DISK_MIB_MAX: u64 = 8 << 20;

/// Shortest idle timeout.
pub const IDLE_MIN: Duration = Duration::from_secs(2);
/// Longest idle timeout.
pub const IDLE_MAX: Duration = Duration::from_secs(30 * 24 * 3600);
/// Time for which a stream or a request waits for its sandbox to wake.
pub const WAKE_TIMEOUT: Duration = Duration::from_secs(180);
/// Entries in a sandbox's metadata.
pub const METADATA_ENTRIES_MAX: usize = 64;
/// Total length of the keys and values in a sandbox's metadata.
pub const METADATA_BYTES_MAX: usize = 8 << 10;
/// Shares of one sandbox that have not expired.
pub const SHARES_MAX: usize = 32;
/// Default lifetime of a preview.
pub const SHARE_LIFE_DEFAULT: Duration = Duration::from_secs(24 * 3600);
/// Longest lifetime of a preview.
pub const SHARE_LIFE_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

/// Problems that the report of a disk repair lists.
pub const REPAIR_PROBLEMS_MAX: usize = 100;
/// The smallest journal of an ext4 file system with blocks of 4 KiB.
pub const JOURNAL_MIB_MIN: u64 = 4;

/// Returns the size of the journal for a file system of this size. It is smaller than mke2fs would
/// choose, because it comes to occupy the node's disk and is copied by each fork.
pub fn journal_mib(size_mib: u64) -> u64 {
    (size_mib / 64).clamp(JOURNAL_MIB_MIN, 64)
}

/// Maximum number of build ids that an image's name keeps.
pub const BUILD_IDS_MAX: usize = 256;

/// Bounds of the interval at which the vulnerability database is refreshed, in seconds.
#[doc(hidden)] // internal
pub const DATABASE_REFRESH_INTERVAL_S: std::ops::RangeInclusive<u32> = 1..=7 * 24 * 3600;
