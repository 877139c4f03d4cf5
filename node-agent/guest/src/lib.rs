//! The guest agent, PID 1 in the sandbox: a small static binary that mounts the image, runs
//! commands and syncs files.
//!
//! Suggested reading order: `boot` initialises the kernel (or `process` isolates a sandbox on the
//! node's kernel), `agent` runs the guest link's sessions, `configure` and `root` build the
//! workload's environment, `workload` contains its processes, `exec` runs commands, and `serve`
//! dispatches streams. The guest agent does not trust the workload, and the node does not trust the
//! guest agent.

mod accounts;
mod activity;
pub mod agent;
pub mod boot;
pub mod builtin;
mod changes;
#[doc(hidden)]
mod compat;
pub mod configure;
pub mod containers;
pub mod copy;
pub mod credentials;
mod dial;
pub mod diff;
mod disk_check;
mod disk_growth;
mod disk_repair;
mod disks;
pub mod envd;
mod etc;
pub mod events;
pub mod exec;
pub mod files;
mod foreign_folder;
mod fork;
pub mod forward;
pub mod fuse;
pub mod gitconfig;
pub mod gpu;
mod kill;
pub mod layer;
pub mod listening;
mod local_update;
mod log;
mod named_disks;
pub mod net;
mod node_directories;
pub mod nonblocking;
mod outer_repository;
pub mod process;
mod read_only_disks;
mod reclaim;
pub mod refusal;
pub mod root;
mod seed;
pub mod serve;
pub mod settings;
pub mod shutdown;
mod sock_diag;
mod stats;
pub mod tcp;
mod tool_settings;
pub mod trust;
pub mod udp;
mod untouched;
mod volumes;
pub mod vsock;
#[doc(hidden)] // internal
pub mod warm_up;
pub mod workload;
