//! The paths that release ff3057d6 added to `towline_proto`.

use towline_proto::backoff::Backoff as _;
use towline_proto::builtin::{
    CONNECT as _, SFTP_SERVER as _, TRACE as _, TRACE_LOG as _, program_name as _,
};
use towline_proto::command_log::CommandLog as _;
use towline_proto::events::{
    ARGV_MAX as _, Attributes as _, KINDS as _, RULE_REASON as _, Value as _, attributes as _,
    command_line as _, exit_text as _, is_denial as _, is_selected as _, kind as _, kind_name as _,
    name as _, operation as _, source_name as _, summary as _, text as _, truncate_argv as _,
};
use towline_proto::limits::{
    ATTEMPTS_MAX as _, LEAF_RENEWAL_GRACE as _, LINK_LIFE as _, LOG_MAX as _,
    LOG_WAIT_TIMEOUT as _, RUN_SET_BYTES_MAX as _, RUN_SET_NAME_MAX as _, SCAN_DATABASE_MAX as _,
    SESSION_LIFE as _, SPEC_BYTES_MAX as _, TCP_LOW_MEMORY_WINDOW as _, VOLUME_PROTOCOL as _,
    VOLUMES_MAX as _,
};
use towline_proto::process::{DeviceNode as _, DriverFile as _};
use towline_proto::purpose::{is_recorded_each_time as _, of as _};
use towline_proto::services::{
    InvalidName as _, NAME_MAX as _, SERVICES_MAX as _, check_name as _, host as _,
    name_of_host as _,
};
use towline_proto::signal::parse as _;
use towline_proto::text::{NotText as _, decode as _, transcode as _, with_line_feeds as _};

methods! { towline_proto::backoff::Backoff: delay_at, new, next_delay, peek, reset }
methods! {
    towline_proto::command_log::CommandLog:
    after, apply, end, exec_id, finish, has_ended, new, push
}
methods! { towline_proto::durable::Durable: set_low_memory }
methods! { towline_proto::durable::Outbound: sent }
methods! { towline_proto::mux::terms::Terms: is_supported }
