//! The node's part in the cluster: its certificate and its session with the control plane.

pub mod membership;
pub mod uplink;
