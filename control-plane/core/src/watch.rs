//! Streams of committed changes: to clients that watch sandboxes, and to nodes.

mod access;
pub(crate) mod node_sessions;
pub(crate) mod rights_feed;
pub(crate) mod sandbox;
pub(crate) mod watch_cache;
