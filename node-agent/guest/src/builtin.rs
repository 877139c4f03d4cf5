//! Programs that the guest agent provides to every image, selected by `ExecStart.builtin`.
//!
//! Each is the guest agent's own binary, executed like any command: in the workload's namespaces
//! and cgroup, and as the command's user. `argv[0]` selects the program.

mod connect;
mod login;
mod relay;
mod repositories;
mod sftp;
mod trace;

use std::ffi::{CString, OsStr, OsString};
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::process::ExitCode;

use towline_proto::builtin::{
    CONNECT, ENVD_FILES, LOGIN, RELAY, REPOSITORIES, SFTP_SERVER, TRACE, TRACE_LOG, program_name,
};

/// A built-in program, which takes its arguments without `argv[0]`.
type Program = fn(&[OsString]) -> io::Result<()>;

const PROGRAMS: &[(&str, Program)] = &[
    (SFTP_SERVER, sftp::run),
    (CONNECT, connect::run),
    (ENVD_FILES, crate::envd::run_worker),
    (LOGIN, login::run),
    (RELAY, relay::run),
    (REPOSITORIES, repositories::run),
    (TRACE, trace::run),
    (TRACE_LOG, trace::print_log),
];

/// Returns whether this guest agent has the named program.
pub(crate) fn exists(builtin: &str) -> bool {
    PROGRAMS.iter().any(|(name, _)| *name == builtin)
}

/// Runs the program that `argv0` names. Returns `None` if it names none.
pub fn run(argv0: &OsStr) -> Option<ExitCode> {
    let (_, program) = PROGRAMS.iter().find(|(name, _)| argv0 == program_name(name).as_str())?;
    if let Ok(name) = CString::new(argv0.as_bytes()) {
        // The name that `ps` shows in the sandbox.
        let _ = rustix::thread::set_name(&name);
    }

    let arguments: Vec<OsString> = std::env::args_os().skip(1).collect();
    Some(match program(&arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _ = writeln!(io::stderr(), "{error}");
            ExitCode::FAILURE
        }
    })
}
