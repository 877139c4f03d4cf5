//! The paths that release 85e693a1 added to `towline_mcp`.

use towline_mcp::install::Installed as _;
use towline_mcp::install::flags::{dropped as _, inherit as _};
use towline_mcp::local::gateway::{Hosting as _, for_sandbox as _};
use towline_mcp::local::workspace::{LocalWorkspace as _, ServerOptions as _};
use towline_mcp::server::{Synced as _, discard_checkpoints as _};

methods! { towline_mcp::install::Client: installed }
methods! { towline_mcp::local::gateway::Hosting: new }
methods! { towline_mcp::local::workspace::LocalWorkspace: find, open }
