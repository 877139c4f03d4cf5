//! tow: the laptop's side of Towline. It asks; what runs where is decided by the control plane.
//!
//! Reading order: `cli.rs` (what can be typed), `commands/` (one file per verb), `sandbox.rs`
//! (request, follow, result), `tunnel/` (bytes to and from a guest), `embedded.rs` (the cluster on
//! this machine), `daemon/` (what goes on after `tow` returned).

mod advice;
mod applied_config;
pub mod cli;
pub mod cluster;
pub mod commands;
#[doc(hidden)]
mod compat;
pub mod embedded;
pub mod env;
pub mod error;
pub mod folder;
pub mod forward;
mod hints;
pub mod local_image;
pub mod operator;
pub mod output;
pub mod parse;
pub mod ports;
pub mod registry_login;
pub mod sandbox;
mod signal;
pub mod spec;
pub mod sync;
pub mod tunnel;
pub mod user;

use std::ffi::OsString;
use std::process::ExitCode;

use towline_telemetry::trace::{self, Span};

use crate::cli::{Cli, Verb};
use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::output::{Printer, Style};

#[doc(hidden)]
pub use crate::compat::root::*;

/// Runs `tow` with these arguments.
pub fn main(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let cli = match cli::parse(args) {
        Ok(cli) => cli,
        Err(error) => {
            // Help and version are answers; the rest is clap's own text on stderr.
            let _ = error.print();
            return ExitCode::from(if error.use_stderr() { error::USAGE } else { 0 });
        }
    };
    let json = cli.verb.json();
    let printer = Printer::new(Style { json, quiet: cli.quiet, verbose: cli.verbose });
    let failed = if cli.verb.carries_a_command() { error::TOWLINE_FAILED } else { 1 };
    match run(cli, printer) {
        Ok(Exit(code)) => ExitCode::from(code),
        Err(error) if error::is_broken_pipe(&error) => ExitCode::from(failed),
        Err(error) => {
            printer.failure(&error);
            ExitCode::from(error::wanted_code(&error).unwrap_or(failed))
        }
    }
}

fn run(cli: Cli, printer: Printer) -> Outcome {
    // The daemon carries every stream of this user; a short-lived `tow` carries one, and threads
    // that it does not use would only make it start later.
    let mut builder = match cli.verb {
        Verb::Daemon(_) => {
            towline_sync::memory::tune_malloc();
            tokio::runtime::Builder::new_multi_thread()
        }
        _ => tokio::runtime::Builder::new_current_thread(),
    };
    let runtime = builder.enable_all().build()?;
    let env = Env { printer, context: cli.context.clone() };
    let verbose = cli.verbose;
    let outcome = runtime.block_on(async {
        let own = matches!(cli.verb, Verb::Daemon(_) | Verb::Up(_));
        let level = if verbose || own { "info" } else { "off" };
        let telemetry = towline_telemetry::logging::init_at("tow", level);
        // What goes on for long is no step of anything.
        let step = if own { Span::default() } else { step_of(&cli.verb) };
        let outcome = step.instrument(commands::run(cli, env)).await;
        if let Err(error) = &outcome {
            step.set_error(error);
        }
        (outcome, telemetry)
    });
    // A thread that waits for standard input cannot be taken back; the process ends without it.
    runtime.shutdown_background();
    outcome.1.shutdown();
    outcome.0
}

/// The step of a trace that a command is, where traces are exported.
fn step_of(verb: &Verb) -> Span {
    if !trace::is_recorded() {
        return Span::default();
    }
    let typed = format!("{verb:?}").to_lowercase();
    let name = typed.split('(').next().unwrap_or_default();
    let asker = towline_sdk::env_vars::get(towline_sdk::env_vars::TRACEPARENT).unwrap_or_default();
    Span::with_remote_parent(&format!("tow {name}"), &asker.to_string_lossy())
}
