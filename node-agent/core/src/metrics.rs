//! Node metrics, computed on demand.

use std::collections::BTreeMap;
use std::time::Duration;

use towline_proto::v1::{Capacity, Phase};

use crate::capacity::Promised;

/// A snapshot of one node's metrics.
#[derive(Debug, Clone, PartialEq)]
pub struct Metrics {
    /// Whether the node has a session with the control plane.
    pub has_session: bool,
    /// Expiry of the node's lease; may be in the past.
    pub lease: Duration,
    /// The node's capacity.
    pub offered: Capacity,
    /// Resources reserved for sandboxes.
    pub promised: Promised,
    /// Number of sandboxes in each phase.
    pub sandboxes: BTreeMap<Phase, u64>,
    /// Number of guests that were running and have become unresponsive.
    pub unanswered: u64,
    /// Number of stopped sandboxes whose memory is saved.
    pub hibernated: u64,
}
