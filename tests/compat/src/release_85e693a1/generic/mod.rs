//! The released methods that have type parameters. Naming one takes concrete types, so
//! `tests/tidy` looks them up in the sources instead.

macro_rules! generic_methods {
    ($owner:path: $($method:ident),+) => {};
}

generic_methods! { towline_proto::frame::Frame: decode, message, raw }
generic_methods! { towline_rpc::members::Members: learn, new }
generic_methods! { towline_rpc::revoked::Revoked: new }
generic_methods! { towline_rpc::route::Router: new }
generic_methods! { towline_rpc::status::RpcError: refused }
generic_methods! { towline_streams::Alarm: new }
generic_methods! { towline_streams::FrameReader: get_mut, into_parts, new, next, with_buffer }
generic_methods! {
    towline_streams::FrameWriter:
    finish, get_mut, into_inner, new, send, send_data, send_message
}
generic_methods! { towline_streams::LinkListener: new }
generic_methods! { towline_streams::MuxDriver: guest, guest_with, host, host_with }
generic_methods! { towline_streams::Pipe: carry, local }
generic_methods! { towline_bucket::Client: list, subfolders }
generic_methods! { towline_filesync::chunks::Assembler: answer, assemble }
generic_methods! { towline_filesync::chunks::Chunked: load }
generic_methods! { towline_filesync::classes::Rules: track_all }
generic_methods! { towline_filesync::git_index::Index: objects, parse }
generic_methods! { towline_filesync::path::TreePath: from_components }
generic_methods! { towline_filesync::patterns::Problem: in_file }
generic_methods! { towline_filesync::tree::FileReader: blocks, pass_over }
generic_methods! { towline_filesync::tree::HintSource: new }
generic_methods! { towline_filesync::tree::Root: continue_from, sync_paths }
generic_methods! { towline_filesync::tree::Stage: sync_with }
generic_methods! {
    towline_images::fixture::Layer:
    device, fifo, file, file_with_xattr, folder, hard_link, symlink
}
generic_methods! { towline_images::rootfs::Files: find, walk }
generic_methods! { towline_proxy::Fallback: race }
generic_methods! { towline_proxy::Proxies: from_variables }
generic_methods! { towline_proxy::SshRoute: connect }
generic_methods! {
    towline_system::Calls:
    compares_bytes, has_casefold, next_data, open_beneath, open_directory, open_on_same_mount
}
generic_methods! {
    towline_telemetry::trace::Span:
    failed, instrument, of, set_error, with, with_attribute
}
generic_methods! {
    towline_sdk::Client:
    call, create_checkpoint, create_gang_waiting, create_sandbox_waiting, delete_run_set,
    ensure_awake, outlast_sleep, remove_sandbox, wait_asleep, wait_checkpoint, wait_paused,
    wait_relocated, wait_removed, wait_running, wait_stopped, watch_sandbox
}
generic_methods! { towline_sdk::Error: new, with_source }
generic_methods! { towline_sdk::admin::Admin: delete, get, list, put }
generic_methods! { towline_sdk::admin::ResourceName: in_project }
generic_methods! { towline_sdk::session::Session: call, call_once, call_within }
generic_methods! { towline_sdk::transit::Transit: run }
generic_methods! { towline_sdk::transport::TransportError: hint, invalid, new, transient }
generic_methods! { towline_control_plane::driver::Driver: run }
generic_methods! { towline_control_plane::log_store::LogStore: start }
generic_methods! { towline_control_core::Inventory: phases }
generic_methods! {
    towline_control_core::raft::wal::Wal:
    append, compact, disk_mut, install, open, open_sized, save_snapshot, snapshot_written, sync
}
generic_methods! { towline_control_core::refusal::Refusal: new }
generic_methods! { towline_control_core::state::sandboxes::Sandboxes: with_storage }
generic_methods! {
    towline_control_core::state::table::Table:
    contains_key, get, get_mut, insert, is_empty, iter, len, range, remove, values
}
generic_methods! { towline_node_agent::gates::Pass: guard }
generic_methods! { towline_node_agent::gates::Refused: new }
generic_methods! { towline_node_agent::image::peers::Peers: fetch }
generic_methods! { towline_node_agent::sandbox::driver::Driver: run }
generic_methods! { towline_node_agent::tunnel::chunks::Access: carry }
generic_methods! { towline_checkpoints::Bucket: collect }
generic_methods! { towline_node_core::space::Inventory: reclaimable }
generic_methods! { towline_guest_agent::refusal::Refusal: invalid, io, new }
generic_methods! { towline_node_helper::client::Helper: new }
generic_methods! { towline_intercept::Prefixed: new }
generic_methods! { towline_intercept::Roots: new }
generic_methods! { towline_scanner::Scanner: import_database }
generic_methods! { towline_client::cluster::Cluster: call, try_call }
generic_methods! { towline_client::operator::Operator: call }
generic_methods! { towline_client::output::Printer: answer, hint, note, notice, progress, warning }
generic_methods! { towline_daemon::client::DaemonClient: sync }
generic_methods! { towline_mcp::handler::Call: parse }
generic_methods! { towline_mcp::handler::Calls: answer }
generic_methods! { towline_mcp::server::Server: handler, into_workspace, new, run }
generic_methods! { towline_mcp::server::Synced: new }
generic_methods! { towline_sync::Live: start }
generic_methods! { towline_sync::review::Review: adopt, changes }
generic_methods! { towline_workspace::devcontainer::Lifecycle: run }
generic_methods! {
    towline_workspace::error::Failure:
    because, context, find, hint, into_inner, new, other, usage
}
generic_methods! { towline_workspace::fork::Source: fork }
generic_methods! { towline_workspace::forward::Forwarding: during }
generic_methods! { towline_workspace::frontend::Progress: new, set }
generic_methods! { towline_workspace::guest::Guest: announcing_wake }
generic_methods! { towline_workspace::signal::Termination: or }
generic_methods! { towline_sdk::Client: reboot_sandbox, replaced_data }
generic_methods! { towline_sdk::logs::Follower: next }
