//! The paths that `towline_client` exported in release 476c286.

use towline_client::cli::{Cli as _, Verb as _, parse as _};
use towline_client::cluster::{
    Cluster as _, Start as _, ensure as _, is_down as _, was_taken_down as _,
};
use towline_client::commands::access::{AccessLsArgs as _, AccessRevokeArgs as _, AccessVerb as _};
use towline_client::commands::attach::AttachArgs as _;
use towline_client::commands::completions::CompletionsArgs as _;
use towline_client::commands::context::{
    ContextLsArgs as _, ContextNameArgs as _, ContextVerb as _,
};
use towline_client::commands::cp::CpArgs as _;
use towline_client::commands::create::CreateArgs as _;
use towline_client::commands::daemon::DaemonArgs as _;
use towline_client::commands::diff::DiffArgs as _;
use towline_client::commands::doctor::DoctorArgs as _;
use towline_client::commands::down::DownArgs as _;
use towline_client::commands::events::EventsArgs as _;
use towline_client::commands::exec::ExecArgs as _;
use towline_client::commands::fork::ForkArgs as _;
use towline_client::commands::image::{
    ImageLsArgs as _, ImageNamesArgs as _, ImageVerb as _, ImportArgs as _, TagArgs as _,
};
use towline_client::commands::inspect::InspectArgs as _;
use towline_client::commands::login::LoginArgs as _;
use towline_client::commands::logs::LogsArgs as _;
use towline_client::commands::ls::LsArgs as _;
use towline_client::commands::member::{
    MemberAddArgs as _, MemberLsArgs as _, MemberNameArgs as _, MemberVerb as _,
};
use towline_client::commands::node::{
    NodeInspectArgs as _, NodeLsArgs as _, NodeNameArgs as _, NodeVerb as _,
};
use towline_client::commands::offer::OfferArgs as _;
use towline_client::commands::pause::PauseArgs as _;
use towline_client::commands::pool::{PoolLsArgs as _, PoolVerb as _};
use towline_client::commands::ports::PortsArgs as _;
use towline_client::commands::prune::PruneArgs as _;
use towline_client::commands::quota::{QuotaLsArgs as _, QuotaSetArgs as _, QuotaVerb as _};
use towline_client::commands::resize::ResizeArgs as _;
use towline_client::commands::rm::RmArgs as _;
use towline_client::commands::run::RunArgs as _;
use towline_client::commands::save::{Packing as _, SaveArgs as _};
use towline_client::commands::shell::ShellArgs as _;
use towline_client::commands::start::StartArgs as _;
use towline_client::commands::status::StatusArgs as _;
use towline_client::commands::stop::StopArgs as _;
use towline_client::commands::sync::{Keep as _, SyncArgs as _, SyncVerb as _};
use towline_client::commands::token::{
    Role as _, TokenCreateArgs as _, TokenLsArgs as _, TokenRevokeArgs as _, TokenVerb as _,
};
use towline_client::commands::ttl::TtlArgs as _;
use towline_client::commands::up::UpArgs as _;
use towline_client::commands::version::VersionArgs as _;
use towline_client::commands::why::WhyArgs as _;
use towline_client::commands::{Env as _, run as _};
use towline_client::config::{
    Config as _, ConfigError as _, Context as _, EMBEDDED as _, ensure_private_dir as _,
    login_dir as _, path as _, write_private as _,
};
use towline_client::daemon::client::{
    DaemonClient as _, Lease as _, OpenError as _, OpenedStream as _,
};
use towline_client::daemon::place::{Place as _, PlaceError as _};
use towline_client::daemon::{DaemonFailure as _, VERSION as _, run as _};
use towline_client::embedded::{
    Health as _, Holder as _, Layout as _, Reporter as _, Stopped as _, ensure_started as _,
    health as _, own_session as _, renew_user as _, start_detached as _, stop as _, supervise as _,
};
use towline_client::env_vars::{
    DOCKER_CONFIG as _, HOME as _, NO_COLOR as _, NoHome as _, REGISTRY_AUTH_FILE as _,
    SOURCE_DATE_EPOCH as _, TOWLINE_ACCEL as _, TOWLINE_CACHE as _, TOWLINE_CONTEXT as _,
    TOWLINE_GUEST_AGENT as _, TOWLINE_IMAGE as _, TOWLINE_ISOLATION_PROCESS as _,
    TOWLINE_NO_PROGRESS as _, TOWLINE_WARM as _, TRACEPARENT as _, XDG_CACHE_HOME as _,
    XDG_CONFIG_HOME as _, XDG_DATA_HOME as _, XDG_RUNTIME_DIR as _, XDG_STATE_HOME as _,
    cache_dir as _, config_dir as _, data_dir as _, get as _, state_dir as _,
};
use towline_client::error::{
    CANNOT_EXECUTE as _, Exit as _, Failure as _, NOT_FOUND as _, Outcome as _,
    TOWLINE_FAILED as _, USAGE as _, hint as _, is_broken_pipe as _, render as _, wanted_code as _,
};
use towline_client::folder::{FILE as _, FolderConfig as _, ProjectFolder as _, ShapeConfig as _};
use towline_client::forward::{
    ForwardArgs as _, Forwarding as _, Reverse as _, What as _, refuse_detached as _,
};
use towline_client::git::identity as _;
use towline_client::ids::{exec_id as _, random as _};
use towline_client::local_image::{MANIFEST as _, allow as _, is_lent as _, lend as _};
use towline_client::main as _;
use towline_client::nearest::{explain_toml as _, nearest as _};
use towline_client::operator::{Operator as _, OperatorArgs as _};
use towline_client::output::events::{
    ago as _, blocked as _, blocked_lines as _, clock as _, decision as _, entry as _, line as _,
    phase as _, what as _,
};
use towline_client::output::human::{
    age as _, bytes as _, duration as _, mib as _, printable as _, shortened as _, table as _,
    timeout as _, until as _,
};
use towline_client::output::json::{
    bytes as _, capacity as _, desired as _, exit_status as _, id_text as _, image as _,
    image_exported as _, image_pushed as _, image_record as _, is_drained as _, isolation as _,
    node as _, node_state as _, on_node_loss as _, phase as _, priority as _, sandbox as _,
    sandbox_with_ports as _,
};
use towline_client::output::progress::Progress as _;
use towline_client::output::{Printer as _, Progress as _, Style as _};
use towline_client::parse::{
    count_or_none as _, detach_keys as _, env as _, env_file as _, size_mib as _,
    size_or_none as _, timeout_s as _,
};
use towline_client::ports::{
    AppearArgs as _, Leased as _, PortArgs as _, PortSpec as _, appear_around as _,
    asked_inside as _, inside as _, keep as _, lease as _, object as _, parse as _, protocol as _,
    say as _,
};
use towline_client::registry_login::{Config as _, LoginError as _, find as _};
use towline_client::sandbox::{
    AsOf as _, by_id as _, changes as _, create as _, create_gang as _, ensure_running as _,
    find as _, fork as _, list as _, list_stale as _, must_run as _, name as _, phase as _,
    reason as _, resume as _, set_desired as _, wait_gone as _, wait_paused as _,
    wait_running as _, wait_stopped as _, which as _,
};
use towline_client::session::{
    Client as _, NotTakenBack as _, Session as _, SessionError as _, Sessions as _, new_key as _,
    store_enrolled as _,
};
use towline_client::spec::{EnvArgs as _, LOCAL as _, SpecArgs as _, argv as _};
use towline_client::sync::{
    Leased as _, after as _, ask as _, before as _, is_paused as _, is_whole as _,
    known_folder as _, pause as _, resume as _,
};
use towline_client::tunnel as _;
use towline_client::tunnel::copy::{from_sandbox as _, to_sandbox as _};
use towline_client::tunnel::diff::diff as _;
use towline_client::tunnel::exec::{
    DialError as _, Dialer as _, Ended as _, Event as _, ExecClient as _, Fate as _, How as _,
    Io as _, Outgoing as _, ProtocolError as _, Stream as _, Verdict as _, Wire as _, follow as _,
    patience as _, run as _,
};
use towline_client::tunnel::export::{Destination as _, NotHere as _, run as _};
use towline_client::tunnel::feed::{around as _, follow as _, read as _};
use towline_client::tunnel::files::{
    Aside as _, Asker as _, CONFLICTS as _, Direction as _, Live as _, NoStream as _, Opener as _,
    Progress as _, Report as _, State as _, Stream as _, SyncError as _, Target as _, Wish as _,
    forget as _, pause_mark as _, state_directory as _,
};
use towline_client::tunnel::guest::{Guest as _, Opener as _, open_failed as _};
use towline_client::tunnel::import::{Source as _, run as _};
use towline_client::tunnel::pull::run as _;
use towline_client::tunnel::push::run as _;
use towline_client::tunnel::save::{Outcome as _, run as _};
use towline_client::tunnel::tcp::{
    Dialer as _, Ended as _, NoStream as _, Stream as _, Target as _, forward as _,
};
use towline_client::tunnel::terminal::{RawMode as _, all_three as _, is_watched as _, size as _};
use towline_client::tunnel::tty::{DetachKeys as _, TtyArgs as _, detached as _};
use towline_client::user::{current as _, home as _, identity_name as _, parse_typed as _};

methods! { towline_client::cli::Verb: carries_a_command, json }
methods! { towline_client::cluster::Cluster: context, explain, open, watch, watch_all }
methods! { towline_client::config::Config: load, selected, store }
methods! { towline_client::config::Context: members_file }
methods! {
    towline_client::daemon::client::DaemonClient:
    lend, list_ports, new, open, publish, shutdown, status, unpublish, with_config, with_program
}
methods! { towline_client::daemon::client::Lease: lost }
methods! { towline_client::daemon::client::OpenError: may_retry }
methods! { towline_client::daemon::place::Place: at, discover, lock, log, ports, socket }
methods! { towline_client::embedded::Health: is_ready }
methods! { towline_client::embedded::Holder: find, terminate, wait }
methods! {
    towline_client::embedded::Layout:
    admin_socket, binary, down_mark, lock, log, member, member_config, new, node, node_config,
    node_token, user_node_config
}
methods! { towline_client::embedded::Reporter: failed, other }
methods! { towline_client::error::Exit: of_signal }
methods! { towline_client::error::Failure: code }
methods! {
    towline_client::folder::ProjectFolder:
    config, find, of_sandbox, repository_elsewhere, to_have_git, to_proto
}
methods! { towline_client::forward::ForwardArgs: check, ports_here, start }
methods! { towline_client::operator::Operator: open }
methods! { towline_client::output::Printer: failure, hints, json, new, object, verbose }
methods! { towline_client::ports::Leased: is_empty }
methods! { towline_client::ports::PortArgs: wanted }
methods! { towline_client::registry_login::Config: helper, parse, stored }
methods! { towline_client::session::NotTakenBack: hint, may_retry }
methods! {
    towline_client::session::Session:
    ca, context, name, open, renew_if_due, selected, store, watch, watch_all
}
methods! { towline_client::session::Sessions: get }
methods! { towline_client::spec::EnvArgs: collect }
methods! { towline_client::spec::SpecArgs: contradicts, to_spec, wanted_image }
methods! {
    towline_client::tunnel::exec::ExecClient:
    broken, consumed, ends_without_exit, exec_id, exit, identify, input_room, new, next_outgoing,
    on_frame, on_input, on_input_end, open, output_pending, resize, signal, started, wants_to_send
}
methods! { towline_client::tunnel::export::Destination: at }
methods! { towline_client::tunnel::files::Aside: at }
methods! { towline_client::tunnel::files::Asker: ask }
methods! { towline_client::tunnel::files::Live: asker, end, has_ended }
methods! { towline_client::tunnel::files::Report: lines }
methods! { towline_client::tunnel::files::SyncError: may_retry }
methods! { towline_client::tunnel::files::Target: is_paused, new }
methods! { towline_client::tunnel::guest::Opener: open }
methods! { towline_client::tunnel::import::Source: open }
methods! { towline_client::tunnel::terminal::RawMode: again, enter }
methods! { towline_client::tunnel::tty::TtyArgs: io, terminal, wanted }
