//! The MCP server and the MCP gateway.
//!
//! A [`transport`] passes requests to a [`handler`], which hands each tool call to the [`server`]
//! or the gateway. Both reach sandboxes through a [`host`], which [`local`] implements, and cap their
//! results with [`output`]. [`install`] registers them with MCP clients, and `oauth` signs the user in
//! to remote servers.

pub mod catalog;
pub mod gateway;
pub mod handler;
pub mod host;
pub mod install;
pub mod local;
#[doc(hidden)] // internal
pub mod oauth;
pub mod output;
pub mod server;
pub mod transport;

pub use rmcp;
pub use tokio_util::sync::CancellationToken;
