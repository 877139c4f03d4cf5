//! Clusters on machines that the user reaches with SSH: `tow up --host` and `tow down --host`.
//!
//! The machines hold all state. Each run reads it (`facts`), decides what is missing (`plan`, `configs`)
//! and runs idempotent scripts (`machine`). A run can therefore be killed and repeated, also by
//! another client.

mod configs;
mod contexts;
mod down;
mod facts;
mod machine;
mod packages;
mod plan;
mod up;

pub(crate) use down::down;
pub(crate) use up::{Options, up};
