//! The syntax that flags, `towline.toml`, policies and the servers' files share.
//!
//! - [`size`] and [`duration`]: the one grammar of each. A setting adds only its own range.
//! - [`field`]: both grammars for keys that name their unit, such as `memory_mib`.
//! - [`from_toml`] and [`UnknownKey`]: advice for a misspelt or misplaced key.
//! - `environment`: variables that override the keys of a server's file.
//! - `variables`: the replacement of `${NAME}` in Dockerfiles, Compose files, env files and templates.
//! - [`nearest`]: the word that a user probably meant.

pub mod duration;
#[doc(hidden)] // internal
pub mod environment;
pub mod field;
mod keys;
mod similar;
pub mod size;
#[doc(hidden)] // internal
pub mod variables;

pub use keys::{UnknownKey, explain, from_toml};
pub use similar::nearest;
