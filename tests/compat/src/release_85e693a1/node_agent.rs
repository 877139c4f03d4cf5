//! The paths that release 85e693a1 added to `towline_node_agent`.

use towline_node_agent::checkpoint::Checkpoints as _;
use towline_node_agent::disks::{create_for as _, format_empty as _};
use towline_node_agent::feed::fuzz_otlp as _;
use towline_node_agent::host::unix_ns as _;
use towline_node_agent::hypervisor::disks::{create_for as _, format_empty as _};
use towline_node_agent::sandbox::fuzz_initial_upload as _;
use towline_node_agent::vm::disks::{create_for as _, format_empty as _};
