//! Flags that several commands share, and their conversion to the workspace library's options.

mod added;
mod creation;
mod ports;
mod question;
mod run;
mod scope;
mod spec;
mod sync;
mod variables;

use clap::ValueEnum;
use towline_proto::v1::TokenRole;

pub(crate) use added::{AddedFlags, parse_exec_id};
pub use creation::{DevcontainerArgs, WaitArgs};
pub use ports::{AutoPublishArgs, ForwardArgs, ForwardKind, PortArgs, refuse_detached};
pub(crate) use question::for_question;
pub use run::RunArgs;
pub(crate) use scope::RightsArgs;
pub use spec::SpecArgs;
pub use sync::SyncFlags;
pub(crate) use sync::explain_short_flag;
pub use variables::EnvArgs;

/// The variable with which a shell asks `tow` for completions. Its value is the shell's name.
pub(crate) const COMPLETE_VARIABLE: &str = "TOWLINE_COMPLETE";

/// The sandbox of `tow exec` if no word precedes `--`. No real argument can contain a NUL.
pub(crate) const UNNAMED: &str = "\0";

/// A function that checks the words after `tow`. A command gets it as an argument, because the command
/// tree imports the command.
pub(crate) type CheckWords = fn(&[String]) -> Result<(), clap::Error>;

/// The role of a user.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum UserRole {
    /// Runs their own sandboxes
    User,
    /// Administers the cluster and all sandboxes
    Operator,
}

impl From<UserRole> for TokenRole {
    fn from(role: UserRole) -> Self {
        match role {
            UserRole::User => Self::User,
            UserRole::Operator => Self::Operator,
        }
    }
}
