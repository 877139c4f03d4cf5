//! Runs the image's git in a sandbox's folder. Its output is untrusted, and is therefore bounded.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, DuplexStream, duplex};
use tokio::sync::mpsc;
use towline_filesync::TreePath;
use towline_proto::{signal, v1};
use towline_sdk::exec::{self, Control};
use towline_sdk::transport::Transport;
use towline_sdk::{ErrorKind, human};

use super::local_git::is_object_id;
use super::{ReviewError, TOTAL_BYTES_MAX};
use crate::error::{printable, protocol_error};

/// Long enough to transfer the largest pack over a slow link.
const TIMEOUT: Duration = Duration::from_secs(15 * 60);
const LIST_BYTES_MAX: u64 = 32 << 20;
const MESSAGE_BYTES_MAX: u64 = 1 << 20;
const PIPE_BYTES: usize = 64 << 10;

/// The start of each command. The user's own commands may run at the same time, and as another user.
const GIT: [&str; 9] = [
    "git",
    "--no-optional-locks",
    "--literal-pathspecs",
    "-c",
    "core.hooksPath=/dev/null",
    "-c",
    "core.fsmonitor=false",
    "-c",
    "safe.directory=*",
];

/// Returns whether a command in a sandbox is one with which Towline reads its repository.
#[doc(hidden)] // internal
pub fn is_own_git_command(argv: &[Vec<u8>]) -> bool {
    argv.iter().take(GIT.len()).map(Vec::as_slice).eq(GIT.map(str::as_bytes))
}

/// The repository around the folder of a running sandbox.
pub(super) struct SandboxGit<'a, T>(pub(super) &'a T);

impl<T: Transport> SandboxGit<'_, T> {
    /// Runs git and returns its output.
    pub(super) async fn run(
        &self,
        arguments: &[&str],
        input: &[u8],
    ) -> Result<Vec<u8>, ReviewError> {
        self.output(git_command(arguments), input, LIST_BYTES_MAX).await
    }

    /// Runs git with paths after its arguments.
    pub(super) async fn run_on(
        &self,
        arguments: &[&str],
        paths: &[TreePath],
    ) -> Result<(), ReviewError> {
        let mut command = git_command(arguments);
        command.argv.extend(paths.iter().map(|path| path.as_bytes().to_vec()));
        self.output(command, b"", LIST_BYTES_MAX).await.map(drop)
    }

    /// Runs a command that prints one object id on each line.
    pub(super) async fn ids(&self, arguments: &[&str]) -> Result<Vec<String>, ReviewError> {
        let output = self.run(arguments, b"").await?;
        let text = String::from_utf8_lossy(&output);
        if !text.lines().all(is_object_id) {
            return Err(protocol_error("git printed an invalid object id").into());
        }
        Ok(text.lines().map(str::to_owned).collect())
    }

    /// Runs a command that prints paths in the folder, each followed by a NUL byte.
    pub(super) async fn paths(
        &self,
        arguments: &[&str],
    ) -> Result<BTreeSet<TreePath>, ReviewError> {
        let output = self.run(arguments, b"").await?;
        let paths = output.split(|byte| *byte == 0);
        Ok(paths.filter_map(|path| TreePath::from_bytes(path).ok()).collect())
    }

    /// Returns the commit that a ref or an id stands for, if the repository has it.
    pub(super) async fn commit_of(&self, name: &str) -> Result<Option<String>, ReviewError> {
        Ok(self.ids(&["rev-list", "-1", "--ignore-missing", name, "--"]).await?.pop())
    }

    /// Returns a pack with the history of `tip`, without that of the `known` commits.
    pub(super) async fn pack(&self, tip: &str, known: &[String]) -> Result<Vec<u8>, ReviewError> {
        // Git refuses to exclude a commit that it lacks, as it may after a restore.
        let mut query = vec!["rev-list", "--no-walk", "--ignore-missing"];
        query.extend(known.iter().map(String::as_str));
        let shared = if known.is_empty() { Vec::new() } else { self.ids(&query).await? };

        let mut revisions = format!("{tip}\n");
        for commit in &shared {
            revisions += &format!("^{commit}\n");
        }
        let command = git_command(&["pack-objects", "--revs", "--thin", "--stdout", "-q"]);
        self.output(command, revisions.as_bytes(), TOTAL_BYTES_MAX).await
    }

    /// Reads a file in the repository's common directory.
    pub(super) async fn read(&self, path: &str, bytes_max: u64) -> Result<Vec<u8>, ReviewError> {
        let directory = self.run(&["rev-parse", "--git-common-dir"], b"").await?;
        let path = [directory.trim_ascii_end(), b"/", path.as_bytes()].concat();
        self.output(exec::command([b"cat".to_vec(), b"--".to_vec(), path]), b"", bytes_max).await
    }

    async fn output(
        &self,
        command: v1::ExecStart,
        input: &[u8],
        bytes_max: u64,
    ) -> Result<Vec<u8>, ReviewError> {
        let (stdout_writer, stdout) = duplex(PIPE_BYTES);
        let (stderr_writer, stderr) = duplex(PIPE_BYTES);
        let (control, controls) = mpsc::channel(2);
        let running = Box::pin(exec::run_controlled(
            self.0,
            command,
            input,
            stdout_writer,
            stderr_writer,
            controls,
        ));
        let stdout = collect(stdout, bytes_max, &control);
        let stderr = collect(stderr, MESSAGE_BYTES_MAX, &control);

        let ended = tokio::time::timeout(TIMEOUT, async { tokio::join!(running, stdout, stderr) });
        let Ok((status, stdout, stderr)) = ended.await else {
            let text = format!("git took over {} in the sandbox", human::duration(TIMEOUT));
            return Err(towline_sdk::Error::new(ErrorKind::TimedOut, text).into());
        };
        let stdout = stdout.ok_or(ReviewError::CommitsTooLarge(bytes_max))?;

        match status {
            Ok(status) if status.success() => Ok(stdout),
            Ok(_) => {
                let stderr = stderr.unwrap_or_default();
                let stderr = String::from_utf8_lossy(&stderr);
                let words: Vec<&str> = stderr.split_whitespace().collect();
                Err(ReviewError::SandboxGit(printable(&words.join(" "))))
            }
            Err(error)
                if error.kind() == ErrorKind::Stream(v1::StreamErrorCode::CommandNotFound) =>
            {
                Err(ReviewError::NoGit)
            }
            Err(error) => Err(error.into()),
        }
    }
}

fn git_command(arguments: &[&str]) -> v1::ExecStart {
    exec::command(GIT.iter().chain(arguments).copied())
}

/// Reads a command's output. If there is too much, returns `None` and kills the command, which would
/// otherwise wait for a reader and keep its sandbox awake.
async fn collect(
    mut pipe: DuplexStream,
    max: u64,
    control: &mpsc::Sender<Control>,
) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    (&mut pipe).take(max + 1).read_to_end(&mut bytes).await.ok()?;
    if bytes.len() as u64 <= max {
        return Some(bytes);
    }

    // Output that is already on its way precedes the command's exit.
    let _ = control.try_send(Control::Signal(signal::KILL));
    let _ = tokio::io::copy(&mut pipe.take(LIST_BYTES_MAX), &mut tokio::io::sink()).await;
    None
}
