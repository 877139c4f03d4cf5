//! The paths that release 85e693a1 added to `towline_guest_agent`.

use towline_guest_agent::envd::{Envd as _, serve as _};
use towline_guest_agent::files::open_tree as _;

methods! { towline_guest_agent::envd::Envd: new }
methods! { towline_guest_agent::exec::ExecTable: restart_commands }
