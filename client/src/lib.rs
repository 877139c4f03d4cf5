//! `tow`, Towline's command-line client. It sends requests; the control plane decides what runs
//! where.
//!
//! Reading order: `cli.rs` (the command tree), `commands/` (one file per command), `args/` (flags
//! that commands share), `foreground.rs` and `tunnel/` (a command's terminal), `embedded.rs` (the
//! cluster on this machine). The rules about a folder and its sandboxes are in `towline-workspace`,
//! API access in `towline-sdk`, and the background process in `towline-daemon`. `towline-host` sets up
//! other machines, and `towline-diagnosis` has the checks of `tow doctor` and `tow why`.

mod allowances;
mod args;
mod browser;
mod bundle;
mod changes;
pub mod cli;
pub mod commands;
#[doc(hidden)]
mod compat;
pub mod embedded;
pub mod env;
pub mod error;
mod foreground;
mod gateway;
mod jobs;
mod logs;
mod mcp;
pub mod operator;
pub mod output;
mod own_path;
mod prompt;
mod sandbox_list;
mod ssh_key;
pub mod tunnel;

use std::ffi::OsString;
use std::process::ExitCode;

use towline_telemetry::trace::{self, Span};

use crate::cli::{Cli, Verb};
use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::output::{Printer, Style};

#[doc(hidden)]
pub use crate::compat::root::*;
#[doc(hidden)]
pub use crate::compat::workspace::*;

/// The limit on descriptors that Linux gives a program by default.
const DESCRIPTORS_MIN: u64 = 1024;

/// Runs `tow` with these arguments.
pub fn main(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let args: Vec<OsString> = args.into_iter().collect();
    match cli::complete(&args) {
        Ok(false) => {}
        Ok(true) => return ExitCode::SUCCESS,
        Err(error) => {
            let _ = error.print();
            return ExitCode::from(error::USAGE);
        }
    }

    let (cli, flags) = match cli::parse_all(args.clone()) {
        Ok(parsed) => parsed,
        Err(error) => {
            let error = args::explain_short_flag(&args, error);
            // clap prints help and version to stdout, and errors to stderr.
            let _ = error.print();
            return ExitCode::from(if error.use_stderr() { error::USAGE } else { 0 });
        }
    };

    // Return the parser's memory to the system. Its description of all commands takes a megabyte, and
    // a command may run for days.
    towline_sync::memory::trim_malloc();

    let json = cli.verb.json();
    let printer = Printer::new(Style { json, quiet: cli.quiet, verbose: cli.verbose });
    let failure_code = if cli.verb.carries_a_command() { error::TOWLINE_FAILED } else { 1 };
    match run(cli, flags, printer) {
        Ok(Exit(code)) => ExitCode::from(code),
        Err(error) if error::is_broken_pipe(&error) => ExitCode::from(failure_code),
        Err(error) => {
            printer.failure(&error);
            ExitCode::from(error::wanted_code(&error).unwrap_or(failure_code))
        }
    }
}

fn run(cli: Cli, flags: args::AddedFlags, printer: Printer) -> Outcome {
    // The daemon carries all of the user's streams. Other commands carry one, and unused worker
    // threads would only slow their startup.
    let mut builder = match cli.verb {
        Verb::Daemon(_) => {
            towline_sync::memory::tune_malloc();
            tokio::runtime::Builder::new_multi_thread()
        }
        _ => tokio::runtime::Builder::new_current_thread(),
    };
    // macOS starts programs with a limit of 256 descriptors, which forwarded connections soon exhaust.
    let _ = towline_system::descriptors::raise_limit(DESCRIPTORS_MIN);
    let runtime = builder.enable_all().build()?;

    let env = Env { printer, context: cli.context.clone() };
    let verbose = cli.verbose;
    let (outcome, telemetry) = runtime.block_on(async {
        let is_long_running = matches!(cli.verb, Verb::Daemon(_))
            || matches!(&cli.verb, Verb::Up(args) if args.host.is_empty());
        let level = match &cli.verb {
            // A terminal has the spinner for the steps of the start.
            Verb::Up(args) if is_long_running && !args.supervise && printer.hints() && !verbose => {
                "warn"
            }
            _ if verbose || is_long_running => "info",
            _ => "off",
        };

        let telemetry = towline_telemetry::logging::init_at("tow", level);
        // Long-running commands (`daemon`, `up`) get no root span.
        let span = if is_long_running { Span::default() } else { root_span(&cli.verb) };
        let outcome = span.instrument(commands::run_with(cli, flags, env)).await;
        if let Err(error) = &outcome {
            span.set_error(error);
        }
        (outcome, telemetry)
    });

    // A blocking read of standard input cannot be cancelled, so do not wait for its thread.
    runtime.shutdown_background();
    telemetry.shutdown();
    outcome
}

/// Returns the root span of a command, or a disabled span if traces are not exported.
fn root_span(verb: &Verb) -> Span {
    if !trace::is_recorded() {
        return Span::default();
    }
    let debug = format!("{verb:?}").to_lowercase();
    let name = debug.split('(').next().unwrap_or_default();
    let parent = towline_sdk::env_vars::get(towline_sdk::env_vars::TRACEPARENT).unwrap_or_default();
    Span::with_remote_parent(&format!("tow {name}"), &parent.to_string_lossy())
}
