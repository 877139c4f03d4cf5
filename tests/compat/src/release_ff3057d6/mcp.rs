//! The paths that release ff3057d6 added to `towline_mcp`.

use towline_mcp::catalog::{
    CatalogError as _, CatalogFile as _, Conflict as _, ENTRIES_MAX as _, Entries as _, Entry as _,
    EntryError as _, FILE_MAX as _, FormatError as _, Import as _, Index as _, RESERVED_NAMES as _,
    SERVICE_TOOL as _, built_in as _,
};
use towline_mcp::gateway::{
    Caller as _, Connections as _, GatewayHost as _, IDLE_TIMEOUT as _, Settings as _,
    connections as _, run as _,
};
use towline_mcp::handler::{
    Call as _, Calls as _, Effect as _, Handler as _, InvalidArguments as _, failure as _,
    new as _, success as _, tool as _,
};
use towline_mcp::host::{Host as _, HostError as _};
use towline_mcp::install::{Client as _, Entry as _, InstallError as _, read as _, write as _};
use towline_mcp::output::{
    Capped as _, Capture as _, INLINE_MAX as _, Outputs as _, URI_PREFIX as _, UnknownOutput as _,
    page as _,
};
use towline_mcp::server::{
    Blocked as _, ChangedFile as _, Rights as _, Server as _, Workspace as _,
};
use towline_mcp::transport::{
    InvalidToken as _, MESSAGE_MAX as _, PATH as _, Token as _, TransportError as _, http as _,
    stdio as _, without_delay as _,
};
use towline_mcp::{CancellationToken as _, rmcp as _};

methods! { towline_mcp::catalog::CatalogFile: add, all, entries, of_user, path, remove }
methods! { towline_mcp::catalog::Entry: check, kind, tools }
methods! { towline_mcp::catalog::Import: read }
methods! { towline_mcp::catalog::Index: new, rank_tools, search }
methods! { towline_mcp::install::Client: edit, path }
methods! { towline_mcp::output::Capture: bytes, push, total }
methods! { towline_mcp::output::Outputs: cap, cap_both, cap_capture, get, list }
methods! { towline_mcp::transport::Token: expose, generate, parse }
