//! The paths that release 85e693a1 added to `towline_workspace`.

use towline_workspace::access::{
    Destination as _, DestinationError as _, allow as _, allowances as _, review as _,
};
use towline_workspace::agent::definition::{
    Agent as _, Definition as _, Key as _, Login as _, directory as _, load as _, names as _,
};
use towline_workspace::agent::launch::Launch as _;
use towline_workspace::agent::plan::{AgentOptions as _, plan as _};
use towline_workspace::applied_config::store as _;
use towline_workspace::blocked::{during as _, showing_held as _};
use towline_workspace::build::log::Log as _;
use towline_workspace::build::{Build as _, build_args as _};
use towline_workspace::checkpoint::{find as _, flush as _, restore as _, select as _};
use towline_workspace::cluster::{
    Cluster as _, Start as _, ensure as _, operator_admin as _, project_admin as _,
    was_taken_down as _,
};
use towline_workspace::command::interruption::outlast as _;
use towline_workspace::command::missing::explain as _;
use towline_workspace::command::outcome::{CommandState as _, Ended as _};
use towline_workspace::command::relay::Relay as _;
use towline_workspace::command::stop_reason::report as _;
use towline_workspace::command::{
    apply_config as _, check as _, report_failure_cause as _, shell as _,
};
use towline_workspace::consent::Consent as _;
use towline_workspace::devcontainer::{
    DevcontainerOptions as _, Lifecycle as _, Occasion as _, add_env as _, with_ports as _,
};
use towline_workspace::docker::{SOCKET as _, problem as _, wait as _};
use towline_workspace::environment::Environment as _;
use towline_workspace::error::{
    CANNOT_EXECUTE as _, Context as _, Exit as _, Failure as _, NOT_FOUND as _, Result as _,
    TOWLINE_FAILED as _, USAGE as _, describe as _, hint as _, is_broken_pipe as _,
    wanted_code as _,
};
use towline_workspace::events::{
    blocked_lines as _, egress as _, held_line as _, line as _, mcp_line as _, what as _,
};
use towline_workspace::folder::{
    BuildConfig as _, FILE as _, FolderConfig as _, ProjectFolder as _, ShapeConfig as _,
};
use towline_workspace::fork::Source as _;
use towline_workspace::forward::accepted::listen as _;
use towline_workspace::forward::{
    Forwarding as _, Forwards as _, Reverse as _, expose as _, parse_reverse as _,
};
use towline_workspace::frontend::{
    Frontend as _, Level as _, Progress as _, ProgressLine as _, Reporter as _, Start as _,
};
use towline_workspace::guest::{Absence as _, Guest as _, Opener as _};
use towline_workspace::hints::advice as _;
use towline_workspace::images::archive::check_platform as _;
use towline_workspace::images::attest::{attach as _, summary as _};
use towline_workspace::images::default::{announce as _, complete as _, pull as _};
use towline_workspace::images::export::{Attestations as _, write as _};
use towline_workspace::images::names::{
    Scope as _, connect_and_list as _, delete as _, list as _, owner as _, pick as _,
    prunable as _, put as _,
};
use towline_workspace::images::nodes::{on_node_with_image as _, on_scanning_node as _};
use towline_workspace::images::pull::{ensure as _, fetch as _, login as _, reference as _};
use towline_workspace::images::push::{destination as _, send as _, summary as _};
use towline_workspace::images::second_copy::{SecondCopy as _, wait as _, wait_for_run_set as _};
use towline_workspace::images::{check_name as _, check_savable as _, describe as _, short as _};
use towline_workspace::init::Proposal as _;
use towline_workspace::input::{read as _, read_from as _};
use towline_workspace::local_image::{MANIFEST as _, allow as _, export as _, is_exported as _};
use towline_workspace::lock::try_take as _;
use towline_workspace::parse::env_files::{AtLine as _, Parsed as _, Syntax as _, parse as _};
use towline_workspace::parse::{
    Invalid as _, count_or_none as _, detach_keys as _, env as _, env_file as _,
    gpus_milli_or_none as _, line_count as _, signal as _, since_ms as _, size_mib as _,
    size_or_none as _, timeout_s as _,
};
use towline_workspace::ports::{
    Leased as _, PortSpec as _, inside as _, lease as _, parse as _, publish as _, report as _,
    sandbox_port as _, wanted as _, with_auto_publish as _,
};
use towline_workspace::preferences::current as _;
use towline_workspace::prune::{Plan as _, Scope as _, collect_on as _, remove_sandbox as _};
use towline_workspace::queue::Wait as _;
use towline_workspace::recipe::migration::Migration as _;
use towline_workspace::recipe::{
    BuildConfig as _, Inputs as _, Recipe as _, TEXT_MAX as _, fuzz_dockerfile as _, shown as _,
};
use towline_workspace::registry_login::{Config as _, LoginError as _, find as _};
use towline_workspace::removal::{
    Facts as _, Intent as _, Loss as _, Outcome as _, Refusal as _, changed as _, discard as _,
    dispose as _, examine as _, known as _, remove as _, remove_examined as _, warn as _,
};
use towline_workspace::review::base::of_run_set as _;
use towline_workspace::review::{
    ApplyOptions as _, Interrupted as _, advice as _, apply as _, changes as _, summary as _,
};
use towline_workspace::run_set::changes::{discard as _, forget as _, of as _};
use towline_workspace::run_set::{create as _, wait_for_snapshot as _};
use towline_workspace::sandbox::{
    checkpoint as _, create as _, create_gang as _, ensure_running as _, explain_unsupported as _,
    find as _, has_stopped as _, must_run as _, name as _, phase as _, put_to_sleep as _,
    reason as _, resume as _, settle as _, settle_and_wait as _, stop as _, wait_gone as _,
    wait_paused as _, wait_relocated as _, wait_running as _, wait_stopped as _, wake as _,
};
use towline_workspace::select::{
    CURRENT as _, folder_sandbox as _, for_review as _, is_sandbox as _, named_or_current as _,
    running_for_sync as _,
};
use towline_workspace::service::{
    ServiceConfig as _, add as _, ensure_all as _, find as _, remove as _, short_name as _,
    url as _,
};
use towline_workspace::session::{
    Command as _, Finished as _, Readiness as _, resume as _, run as _, start as _,
};
use towline_workspace::signal::{
    Listener as _, Termination as _, block as _, how_it_ended as _, send as _, suspend as _,
};
use towline_workspace::spec::host::for_command as _;
use towline_workspace::spec::{
    LOCAL as _, SpecOptions as _, argv as _, isolation as _, node_label as _, on_node_loss as _,
    policy as _, priority as _, use_local_image as _,
};
use towline_workspace::state::is_fork as _;
use towline_workspace::sync::conflicts::{Keep as _, list as _, resolve as _, versions_of as _};
use towline_workspace::sync::file_rules::for_copy as _;
use towline_workspace::sync::fork::{Inheritance as _, merge as _};
use towline_workspace::sync::hooks::{after as _, sync_after as _, sync_before as _};
use towline_workspace::sync::settings::{Settings as _, SyncOptions as _, known_volumes as _};
use towline_workspace::sync::{
    Leased as _, after as _, before as _, final_barrier as _, is_complete as _, is_paused as _,
    known_folder as _, outcome as _, pause as _, resume as _, sync_once as _,
};
use towline_workspace::transit::{Outcome as _, abandon as _, run as _, unfinished as _};
use towline_workspace::user::{current as _, home as _, identity_name as _, parse_typed as _};
use towline_workspace::workspace::{Options as _, Workspace as _, current_or_new as _};

methods! { towline_workspace::access::Destination: decide, parse }
methods! { towline_workspace::build::Build: read, run, without_cache }
methods! { towline_workspace::build::log::Log: fail, new }
methods! { towline_workspace::cluster::Cluster: context, explain, open }
methods! { towline_workspace::command::outcome::Ended: exit, may_be_from_stop }
methods! { towline_workspace::consent::Consent: check, store }
methods! { towline_workspace::devcontainer::DevcontainerOptions: new }
methods! { towline_workspace::devcontainer::Lifecycle: lock }
methods! { towline_workspace::environment::Environment: new, provide_image, to_spec }
methods! { towline_workspace::error::Exit: NO, OK, of_signal }
methods! { towline_workspace::error::Failure: code, sdk_kind }
methods! { towline_workspace::folder::FolderConfig: variables }
methods! {
    towline_workspace::folder::ProjectFolder:
    config, current, find, of_sandbox, repository_elsewhere, to_have_git, to_proto
}
methods! { towline_workspace::fork::Source: has_folder, synced, unsynced }
methods! { towline_workspace::forward::Forwards: check, is_empty, ports_here, start }
methods! { towline_workspace::frontend::Progress: is_shown }
methods! {
    towline_workspace::guest::Guest:
    absence, changed_reason, daemon, image_store, image_store_of, name, named, not_running,
    note_running, of, open, open_images, opener, outlast_suspension, record, reporter, wake,
    why_gone
}
methods! { towline_workspace::guest::Opener: open }
methods! { towline_workspace::images::names::Scope: shared_if }
methods! { towline_workspace::init::Proposal: for_folder, write }
methods! { towline_workspace::ports::Leased: is_empty }
methods! { towline_workspace::prune::Plan: new, retain_unused_images }
methods! { towline_workspace::queue::Wait: new }
methods! { towline_workspace::recipe::Recipe: new }
methods! { towline_workspace::recipe::migration::Migration: first_run_as_base_user, missing, new }
methods! { towline_workspace::registry_login::Config: helper, parse, stored }
methods! { towline_workspace::removal::Refusal: failure, of, warning }
methods! { towline_workspace::session::Command: new }
methods! { towline_workspace::signal::Listener: new, recv }
methods! { towline_workspace::signal::Termination: includes, listen, next }
methods! { towline_workspace::spec::SpecOptions: apply_origin, contradicts, to_spec, wanted_image }
methods! { towline_workspace::sync::fork::Inheritance: after_sync, pass_to, read }
methods! { towline_workspace::sync::settings::Settings: apply }
methods! { towline_workspace::sync::settings::SyncOptions: resolve }
methods! {
    towline_workspace::workspace::Workspace:
    config, create, create_gang, find_or_create, new, open, path_in_sandbox, uses_local_image,
    with_agent
}
