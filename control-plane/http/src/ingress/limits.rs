//! The limits of one member's ingress.

use std::time::Duration;

/// Connections from clients. A further one replaces the oldest that has no exchange.
pub(super) const CONNECTIONS_MAX: usize = 8192;
/// Exchanges with all sandboxes. An exchange is a request until its response ends, or a WebSocket.
pub(super) const EXCHANGES_MAX: usize = 4096;
/// Exchanges with the sandboxes of one owner.
pub(super) const USER_EXCHANGES_MAX: usize = 1024;
/// Exchanges with the sandboxes of one owner whose clients accept no data. Each buffers up to 2.5 MB.
pub(super) const USER_STALLED_MAX: usize = 64;
/// Exchanges with one sandbox.
pub(super) const SANDBOX_EXCHANGES_MAX: usize = 512;
/// Idle connections to all sandboxes.
pub(super) const IDLE_MAX: usize = 1024;
/// Idle connections to one port.
pub(super) const PORT_IDLE_MAX: usize = 16;
/// Time for which an idle connection to a sandbox is kept.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Size of a request's line and headers.
pub(super) const HEAD_MAX: usize = 64 << 10;
/// Size of a connection's buffer in each direction, and so of a response's head.
pub(super) const BUFFER_MAX: usize = 256 << 10;
/// Size of a request's body.
pub(super) const BODY_MAX: u64 = 16 << 30;
/// Time for which a request's body may pause.
pub(super) const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for which an exchange may carry no data in either direction.
pub(super) const SILENCE_TIMEOUT: Duration = Duration::from_secs(3600);
/// Interval at which open exchanges are checked against their shares.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Concurrent reads from the leader for requests that are about to be refused.
pub(super) const CONFIRMATIONS_MAX: usize = 32;
