//! The interface through which a front end connects a command to its user.

use towline_proto::v1;

use super::outcome::{CommandState, Ended};
use crate::error::Result;
use crate::guest::Guest;

/// Relays the input, output and signals of commands.
pub trait Relay {
    /// Runs the user's command, and returns its outcome with its last known state.
    fn follow(
        &self,
        guest: &Guest<'_>,
        start: v1::ExecStart,
    ) -> impl Future<Output = (Result<Ended>, CommandState)>;

    /// Runs a lifecycle command of a dev container, without input.
    fn run_hook(
        &self,
        guest: &Guest<'_>,
        start: v1::ExecStart,
    ) -> impl Future<Output = Result<Ended>>;

    /// Serves the front end's own services to a sandbox while `command` runs. May fail only before
    /// `command` has begun.
    fn serve_during<T>(
        &self,
        _guest: &Guest<'_>,
        _running: &v1::Sandbox,
        command: impl Future<Output = T>,
    ) -> impl Future<Output = Result<T>> {
        async { Ok(command.await) }
    }
}
