//! Runs git with a timeout, and without the programs that a repository can configure.

use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

/// Long enough for git to compare two commits of a large repository.
const GIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a git command for one working tree. Git never searches for the repository: a sandbox
/// could mislead it.
pub(crate) fn git(git_directory: &Path, top: &Path) -> Command {
    let mut command = Command::new("git");
    command.arg("--git-dir").arg(git_directory).arg("--work-tree").arg(top).current_dir(top);
    command.args(["-c", "core.hooksPath=/dev/null", "-c", "core.fsmonitor=false"]);
    for variable in ["GIT_INDEX_FILE", "GIT_COMMON_DIR", "GIT_CONFIG"] {
        command.env_remove(variable);
    }
    command.env("GIT_NO_LAZY_FETCH", "1").env("LC_ALL", "C");
    command
}

/// Runs a command and returns its standard output. If it fails, the error is the first line of its
/// standard error.
pub(crate) async fn output(mut command: Command, input: &[u8]) -> io::Result<Vec<u8>> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.kill_on_drop(true).spawn()?;

    // Write the input while reading the output, because either pipe may fill up.
    let stdin = child.stdin.take();
    let feed = async {
        if let Some(mut stdin) = stdin {
            // If git stops reading, its exit status reports the cause.
            drop(stdin.write_all(input).await);
        }
    };
    let run = async { tokio::join!(feed, child.wait_with_output()).1 };
    let output = tokio::time::timeout(GIT_TIMEOUT, run).await??;

    if output.status.success() {
        return Ok(output.stdout);
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(stderr.lines().next().unwrap_or("git failed").to_owned()))
}
