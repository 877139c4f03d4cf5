//! Harness for end-to-end tests: starts real clusters in temporary directories, runs `tow` against
//! them, and finds their processes. The assertions are in the tests.
//!
//! Dropping a cluster kills its processes by id, and only those that belong to its directories.
//! Every wait has a timeout and names its condition.

pub mod busybox;
pub mod cluster;
pub mod debian;
pub mod fleet;
pub mod form;
pub mod history;
pub mod http;
pub mod lan;
pub mod leftovers;
pub mod oci;
pub mod process;
pub mod random;
pub mod recorder;
pub mod registry;
pub mod run;
mod switch;
pub mod terminal;
pub mod terraform;
pub mod wire;

pub use cluster::Cluster;
pub use fleet::{Fleet, On};
pub use run::{Finished, Running};

/// Prints a skip reason and returns from the test. `make test` checks these lines against a list.
#[macro_export]
macro_rules! skipped {
    ($($why:tt)*) => {{
        #[allow(clippy::print_stdout)]
        { println!("SKIPPED: {}", format_args!($($why)*)); }
        return;
    }};
}

/// Returns a fixture, or skips the test with the reason why this machine cannot provide it.
#[macro_export]
macro_rules! or_skip {
    ($fixture:expr) => {
        match $fixture {
            Ok(fixture) => fixture,
            Err(why) => $crate::skipped!("{why}"),
        }
    };
}
