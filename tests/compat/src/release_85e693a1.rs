//! The paths that release 85e693a1 added to those of the earlier releases.

mod bucket;
mod checkpoints;
mod client;
mod control_core;
mod control_plane;
mod daemon;
mod filesync;
mod generic;
mod guest_agent;
mod harden;
mod http;
mod images;
mod link;
mod mcp;
mod node_agent;
mod node_core;
mod node_helper;
mod policy;
mod proto;
mod proxy;
mod rpc;
mod sdk;
mod supply_chain;
mod sync;
mod system;
mod workspace;
