//! The paths that release ff3057d6 added to `towline_client`.

use towline_client::commands::access::{AccessRmArgs as _, AccessSetRoleArgs as _, UserRole as _};
use towline_client::commands::agent::AgentArgs as _;
use towline_client::commands::apply::{ApplyArgs as _, ApplyOptions as _};
use towline_client::commands::approve::ApproveArgs as _;
use towline_client::commands::audit::{
    AuditEnableArgs as _, AuditLsArgs as _, AuditStatusArgs as _, AuditVerb as _,
};
use towline_client::commands::build::BuildArgs as _;
use towline_client::commands::console::ConsoleArgs as _;
use towline_client::commands::docker::DockerArgs as _;
use towline_client::commands::events::TraceArgs as _;
use towline_client::commands::fan::create::{NewRunSetArgs as _, StopOn as _};
use towline_client::commands::fan::{AttemptArgs as _, FanArgs as _, FanVerb as _};
use towline_client::commands::help::HelpArgs as _;
use towline_client::commands::image::pull::PullArgs as _;
use towline_client::commands::image::push::PushArgs as _;
use towline_client::commands::key::{
    KeyArgs as _, KeyExportArgs as _, KeyRotateArgs as _, KeyVerb as _,
};
use towline_client::commands::keys::{KeysArgs as _, KeysRetireArgs as _, KeysVerb as _};
use towline_client::commands::kill::KillArgs as _;
use towline_client::commands::mcp::catalog::CatalogArgs as _;
use towline_client::commands::mcp::gateway::GatewayArgs as _;
use towline_client::commands::mcp::install::{ClientName as _, InstallArgs as _};
use towline_client::commands::mcp::serve::ServeArgs as _;
use towline_client::commands::mcp::{McpArgs as _, McpVerb as _};
use towline_client::commands::policy::PolicyArgs as _;
use towline_client::commands::pool::{PoolRmArgs as _, PoolSetArgs as _};
use towline_client::commands::project::{
    ProjectAddUserArgs as _, ProjectCreateArgs as _, ProjectLsArgs as _, ProjectRmArgs as _,
    ProjectVerb as _,
};
use towline_client::commands::ps::PsArgs as _;
use towline_client::commands::queue::WaitArgs as _;
use towline_client::commands::secret::SecretArgs as _;
use towline_client::commands::service::ServiceArgs as _;
use towline_client::commands::ssh_config::SshConfigArgs as _;
use towline_client::commands::ssh_proxy::SshProxyArgs as _;
use towline_client::commands::stats::StatsArgs as _;
use towline_client::commands::top::TopArgs as _;
use towline_client::commands::usage::UsageArgs as _;
use towline_client::daemon::client as _;
use towline_client::devcontainer::DevcontainerArgs as _;
use towline_client::env::Env as _;
use towline_client::folder::BuildConfig as _;
use towline_client::forward::ForwardKind as _;
use towline_client::local_image::{export as _, is_exported as _};
use towline_client::output::human as _;
use towline_client::ports::{
    AutoPublishArgs as _, publish as _, report as _, sandbox_port as _, with_auto_publish as _,
};
use towline_client::service::ServiceConfig as _;
use towline_client::sync::fork::{Inheritance as _, is_fork as _, merge as _};
use towline_client::sync::settings::SyncFlags as _;
use towline_client::sync::{final_barrier as _, is_complete as _, sync_once as _};
use towline_client::tunnel::exec::{CommandState as _, ExecStream as _, reconnect_timeout as _};
use towline_client::tunnel::terminal::{is_interactive as _, is_stdio_terminal as _};
use towline_client::tunnel::{diff as _, files as _, tcp as _};
use towline_client::{config as _, env_vars as _, git as _, nearest as _};

methods! { towline_client::folder::FolderConfig: variables }
methods! { towline_client::folder::ProjectFolder: current }
methods! { towline_client::sync::fork::Inheritance: after_sync, pass_to, read }
methods! { towline_client::tunnel::exec::Ended: exit }
methods! { towline_client::tunnel::guest::Guest: news }
