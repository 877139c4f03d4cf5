//! The names with which a template of the E2B API describes its start command.

/// The image's variable with the command that starts the template's services.
pub const START_VARIABLE: &str = "TOWLINE_START_COMMAND";
/// The image's variable with the command that succeeds once these are ready.
pub const READY_VARIABLE: &str = "TOWLINE_READY_COMMAND";
/// The image's variable that is `1` if sandboxes may start from a snapshot of the running command.
pub const SNAPSHOT_VARIABLE: &str = "TOWLINE_START_SNAPSHOT";
/// The key of a sandbox's metadata that has the template, as its creator named it.
pub const TEMPLATE_KEY: &str = "towline.template";
