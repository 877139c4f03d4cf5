//! The node's part in the cluster: its certificate and its session with the control plane.

pub mod drain;
mod image_events;
pub mod membership;
pub(crate) mod rights;
pub(crate) mod spot;
pub mod uplink;
