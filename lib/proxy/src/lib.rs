//! Proxy support for all of Towline's outbound connections.
//!
//! [`Proxies`] reads the usual environment variables and selects the [`Proxy`] for a destination.
//! [`Proxy::tunnel`] opens a TCP connection through it, and [`Fallback`] does so only if the direct
//! route fails. [`SshRoute`] opens one through the user's `ssh`.
//!
//! Invariant: a proxy's credentials appear in no error and in no `Debug` or `Display` output.

mod error;
mod fallback;
mod settings;
mod ssh;
mod tunnel;

pub use error::ProxyError;
pub use fallback::Fallback;
pub use settings::{Proxies, Proxy};
pub use ssh::{
    InvalidDestination, SshDestination, SshRoute, inherit_ssh_agent, ssh_agent_variable,
};
