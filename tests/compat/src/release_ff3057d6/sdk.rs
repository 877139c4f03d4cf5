//! The paths that release ff3057d6 added to `towline_sdk`.

use towline_sdk::admin::{
    Admin as _, CLUSTER_CEILING as _, CeilingSpec as _, DrainOptions as _, Expect as _, Kind as _,
    Object as _, ResourceName as _, TokenOptions as _,
};
use towline_sdk::config::{
    Config as _, ConfigError as _, Context as _, EMBEDDED as _, down_marker as _,
    ensure_private_dir as _, is_down as _, login_dir as _, path as _, write_private as _,
};
use towline_sdk::connections::{blocked as _, held as _};
use towline_sdk::diff::diff as _;
use towline_sdk::env_vars::{
    BROWSER as _, DOCKER_AUTH_CONFIG as _, DOCKER_CONFIG as _, HOME as _, NO_COLOR as _,
    NoHome as _, REGISTRY_AUTH_FILE as _, SOURCE_DATE_EPOCH as _, TOWLINE_ACCEL as _,
    TOWLINE_CACHE as _, TOWLINE_CONGESTION as _, TOWLINE_CONTEXT as _, TOWLINE_GUEST_AGENT as _,
    TOWLINE_IMAGE as _, TOWLINE_ISOLATION_PROCESS as _, TOWLINE_LINK_TIMEOUT as _,
    TOWLINE_NO_PROGRESS as _, TOWLINE_TOKEN as _, TOWLINE_WARM as _, TRACEPARENT as _,
    XDG_CACHE_HOME as _, XDG_CONFIG_HOME as _, XDG_DATA_HOME as _, XDG_RUNTIME_DIR as _,
    XDG_STATE_HOME as _, cache_dir as _, config_dir as _, data_dir as _, get as _, state_dir as _,
};
use towline_sdk::exec::{
    Control as _, Event as _, ExecClient as _, ExecMode as _, ExitStatus as _, OUTPUT_MAX as _,
    Outgoing as _, Output as _, ProtocolError as _, Stream as _, close_queue as _, command as _,
    follow as _, output as _, run as _, run_controlled as _, start_detached as _, write_queue as _,
};
use towline_sdk::feed::{
    Filter as _, add_mcp_call as _, follow as _, follow_after as _, follow_filtered as _,
    list_removed as _, paused_by_rule as _, read as _, read_filtered as _, read_removed as _,
};
use towline_sdk::files::{
    ArchiveReader as _, ArchiveWriter as _, Restrictions as _, Totals as _, download as _,
    download_restricted as _, receive_archive as _, request as _, send_archive as _, upload as _,
    upload_restricted as _,
};
use towline_sdk::gpus::{
    InvalidGpus as _, WHOLE as _, amount as _, for_spec as _, format as _, parse as _,
    parse_milli as _,
};
use towline_sdk::human::{
    age as _, bytes as _, duration as _, excerpt as _, mib as _, printable as _, shortened as _,
    table as _, timeout as _, until as _,
};
use towline_sdk::ids::{exec_id as _, id_text as _, random as _};
use towline_sdk::images::export::{
    Destination as _, probe as _, run as _, run_with_attestations as _,
};
use towline_sdk::images::import::{Source as _, run as _};
use towline_sdk::images::scan::{Report as _, import_database as _, run as _};
use towline_sdk::images::{
    SaveOutcome as _, attest_image as _, pull as _, push as _, read_attestation as _, save as _,
    verify_image as _, verify_remote_image as _,
};
use towline_sdk::login::{JoinToken as _, SignOnCode as _, check_context_name as _, login as _};
use towline_sdk::logs::{read as _, read_after as _, read_previous as _, read_stored as _};
use towline_sdk::network::{
    ReconnectBackoff as _, changed as _, notify_connected as _, pause as _, race_on_change as _,
};
use towline_sdk::processes::{kill_all as _, measure as _, signal as _, stats as _};
use towline_sdk::run_sets::name as _;
use towline_sdk::sandboxes::{
    AsOf as _, describe as _, lost as _, name as _, phase as _, reason as _, selector as _,
    spec as _,
};
use towline_sdk::scoped::{
    InvalidToken as _, ScopedToken as _, ScopedTokenOptions as _, log_in_from_env as _,
};
use towline_sdk::session::{
    RenewalError as _, RpcClient as _, Session as _, SessionError as _, Sessions as _,
    new_key as _, store_enrolled as _,
};
use towline_sdk::sessions::{PREFIX as _, digest as _, link as _};
use towline_sdk::small_file::{CONFIG_MAX as _, read as _, read_config as _};
use towline_sdk::suggest::{explain_toml as _, nearest as _};
use towline_sdk::transport::{
    Connector as _, DirectTransport as _, INTERACTIVE_RETRIES as _, LinkLease as _,
    OpenedStream as _, PendingStream as _, Transport as _, TransportError as _,
};
use towline_sdk::user::{InvalidUser as _, UserSpec as _};
use towline_sdk::views::{
    AccessView as _, AllowanceView as _, AmountsView as _, AttemptView as _, AttributeView as _,
    AuditEntryView as _, AuditStatusView as _, AutoscalingView as _, CapacityView as _,
    CeilingView as _, ClusterView as _, DrainView as _, DriverView as _, EgressView as _,
    EventKind as _, EventView as _, ExitStatusView as _, FindingCountsView as _, FindingView as _,
    FreeGpusView as _, GpuPartView as _, GpuRequestView as _, GpuUsageView as _, GpuView as _,
    ImageTrustView as _, ImageUseView as _, ImageView as _, KeysView as _, McpCallView as _,
    MemberView as _, NewTokenView as _, NodeFitView as _, NodeView as _, OfferView as _,
    PlacementView as _, PolicyView as _, PoolView as _, ProjectUsageView as _, ProjectView as _,
    ResourceUsageView as _, RunSetView as _, SandboxUsageView as _, SandboxView as _,
    ScopedTokenView as _, SecretView as _, ShapeView as _, SigningKeyView as _, TokenView as _,
    UsageView as _, UserView as _, attempt_state as _, desired as _, image_name as _,
    is_drained as _, is_scanned as _, isolation as _, node_state as _, on_node_loss as _,
    phase as _, priority as _, run_set_state as _, token_role as _, usage_by_project as _,
};
use towline_sdk::{
    Admin as _, BoxError as _, Client as _, Error as _, ErrorKind as _, Progress as _, Reason as _,
    Result as _, v1 as _,
};

methods! {
    towline_sdk::Admin:
    change_member, configure_audit, connect_unix, create_scoped_token, create_token,
    declare_node_lost, delete_image, drain_nodes, find_audit, is_admin_socket, key_status,
    label_node, list_access, list_audit, list_image_trust, list_images, list_members, list_nodes,
    list_projects, list_sandboxes, list_scoped_tokens, list_tokens, remove_node, retire_keys,
    revoke_access, revoke_scoped_token, revoke_token, rotate_keys, set_cordoned, set_quota,
    set_scan_database, share_image, wait_member_changed
}
methods! {
    towline_sdk::Client:
    admin, cancel_run_set, cluster_status, connect, connect_image_store, context, create_gang,
    create_link, create_run_set, create_sandbox, create_session, delete_image, delete_session,
    explain_placement, file_rules, find_run_set, find_sandbox, fork_sandbox, from_config,
    from_session, http_url, image_trust, is_operator, issue_prune_ticket, list_image_trust,
    list_images, list_nodes, list_offers, list_pools, list_projects, list_run_sets, list_sandboxes,
    list_sandboxes_stale, open, policy_access, remove_allowance, resize_sandbox,
    resize_sandbox_with_gpus, rotate_signing_key, sandbox_access, sandbox_by_id, scan_database,
    session, set_allowance, set_desired, set_ttl, signing_keys, tag_image, usage, user,
    watch_sandboxes
}
methods! {
    towline_sdk::Error:
    details, from_rpc, is_from_admin_socket, is_retryable, kind, sandbox
}
methods! { towline_sdk::config::Config: load, selected, store }
methods! { towline_sdk::config::Context: members_file }
methods! {
    towline_sdk::exec::ExecClient:
    broken, consumed, ends_without_exit, exec_id, exit, identify, input_room, new, next_outgoing,
    on_frame, on_input, on_input_end, open, output_pending, resize, signal, started, wants_to_send
}
methods! { towline_sdk::exec::ExitStatus: success }
methods! { towline_sdk::images::export::Destination: at }
methods! { towline_sdk::images::import::Source: open }
methods! { towline_sdk::login::SignOnCode: decode, encode }
methods! { towline_sdk::network::ReconnectBackoff: after, reset, up_to }
methods! { towline_sdk::scoped::ScopedToken: from_env, id, log_in, via }
methods! { towline_sdk::session::RenewalError: hint, may_retry }
methods! {
    towline_sdk::session::Session:
    ca, context, in_memory, name, open, renew_if_due, selected, store, watch, watch_all
}
methods! { towline_sdk::session::Sessions: get }
methods! {
    towline_sdk::transport::Connector:
    close, connections, forward, new, open, open_raw, session
}
methods! { towline_sdk::transport::PendingStream: sandbox_id }
methods! { towline_sdk::transport::TransportError: from_control_plane }
methods! { towline_sdk::user::UserSpec: apply, for_sandbox, numeric }
methods! { towline_sdk::views::EventView: phase_change }
methods! { towline_sdk::views::PoolView: aggregate, combine }
