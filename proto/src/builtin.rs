//! The values of `ExecStart.builtin`: programs that the guest agent provides to every image.

/// An SFTP server on standard input and output. It starts in the user's home directory.
pub const SFTP_SERVER: &str = "sftp-server";

/// Connects to `HOST PORT`, or to the Unix socket `PATH`, and copies standard input to it.
///
/// Standard output carries chunks, each after its length as a big-endian `u32`. An empty chunk
/// announces the connection, and a second one the end of the peer's data.
pub const CONNECT: &str = "connect";

/// Prints the address of `HOST`. For each further argument `HERE:THERE`, it stays in the background and
/// relays connections from the loopback port `HERE` to that host's port `THERE`.
pub const RELAY: &str = "relay";

/// Starts the account's shell as sshd does. It is requested as the command
/// `/bin/sh -c SCRIPT towline-login [-c COMMAND]`, so that an older guest agent runs the script.
pub const LOGIN: &str = "login";

/// Runs `PROGRAM [ARG]...`, and logs each path that it or a descendant looks up. It exits as the
/// program does, and ends the remaining descendants.
pub const TRACE: &str = "trace";

/// Prints the absolute paths that all runs of [`TRACE`] have logged, each followed by a NUL byte.
pub const TRACE_LOG: &str = "trace-log";

/// Finds the git repositories in and below `DIRECTORY`, and prints their state as an encoded
/// [`WorkingTrees`](crate::v1::WorkingTrees).
pub const REPOSITORIES: &str = "repositories";

/// The environment variable that gives [`REPOSITORIES`] an encoded [`FileQuery`](crate::v1::FileQuery),
/// in hexadecimal. It is no argument, because an older guest agent refuses further arguments.
pub const FILE_QUERY_VARIABLE: &str = "TOWLINE_FILE_QUERY";

/// Performs the file operations of the E2B API as a user of the sandbox.
pub const ENVD_FILES: &str = "envd-files";

/// Returns the `argv[0]` of a built-in program. A guest agent that predates the program reports
/// this name as a missing command.
pub fn program_name(builtin: &str) -> String {
    format!("towline-{builtin}")
}
