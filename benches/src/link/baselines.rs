//! Baseline tools that copy the same folder over ssh. Each runs once on the laptop, until it
//! finishes or times out.

use std::fmt;
use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use rustix::process::{Pid, Signal, kill_process_group};
use towline_end_to_end::cluster::{SHORT, in_path};
use towline_end_to_end::run::wait_for;

use super::folders::Folder;
use super::{Bench, LAPTOP};

/// Timeout of a baseline. Its full time is then extrapolated from the bytes copied.
const COPY_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) const RSYNC: Baseline = Baseline {
    name: "`rsync -az`",
    program: "rsync",
    script: r#"rsync -az -e "$ssh" "$from/" "$at:$to/""#,
};

pub(super) const TAR: Baseline = Baseline {
    name: "`tar \\| zstd \\| ssh`",
    program: "zstd",
    script: r#"tar -c -C "$from" . | zstd -3 | $ssh "$at" "zstd -d | tar -x -C $to""#,
};

/// Clears unison's state on both ends first, or it would treat the removed copy as a deletion.
pub(super) const UNISON: Baseline = Baseline {
    name: "`unison`",
    program: "unison",
    script: r#"rm -rf "$to.unison" && mkdir "$to.unison" && export UNISON="$to.unison/here" &&
        unison "$from" "ssh://$at/$to" -batch -silent -times -sshargs "${ssh#ssh }" \
            -servercmd "UNISON=$to.unison/there unison""#,
};

/// Updates an existing copy, then runs a command over ssh.
pub(super) const UPDATE: Baseline = Baseline {
    name: "`rsync -az` and `ssh`",
    program: "rsync",
    script: r#"rsync -az -e "$ssh" "$from/" "$at:$to/" && $ssh "$at" true"#,
};

/// A baseline tool.
#[derive(Debug, Clone, Copy)]
pub(super) struct Baseline {
    /// Name in the table.
    pub(super) name: &'static str,
    program: &'static str,
    /// Shell script that copies `$from` to `$to` on the host `$at`, using the command `$ssh`.
    script: &'static str,
}

/// Time taken by a baseline.
#[derive(Debug, Clone, Copy)]
pub(super) struct Timing {
    pub(super) seconds: f64,
    stopped: bool,
}

impl fmt::Display for Timing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{:.1}", if self.stopped { "~" } else { "" }, self.seconds)
    }
}

impl Baseline {
    /// Returns whether the tool is installed.
    pub(super) fn is_installed(&self) -> bool {
        in_path(self.program)
    }

    /// Times a copy of the folder, then removes the copy.
    pub(super) fn copy(&self, bench: &Bench<'_>, folder: &Folder) -> anyhow::Result<Timing> {
        let to = destination(bench);
        fs::create_dir_all(&to)?;
        let mut command = bench.lan().command(LAPTOP, "sh");
        command.args(["-c", self.script]).env("from", &folder.path).env("to", &to);
        command.env("at", bench.ssh.address()).env("ssh", format!("ssh {}", bench.ssh.options()));
        command.stdin(Stdio::null()).stdout(Stdio::null()).process_group(0);

        let start = Instant::now();
        let mut child = command.spawn()?;
        let mut ended = None;
        while ended.is_none() && start.elapsed() < COPY_TIMEOUT {
            std::thread::sleep(Duration::from_millis(5));
            ended = child.try_wait()?;
        }

        let mut seconds = start.elapsed().as_secs_f64();
        match ended {
            Some(status) => anyhow::ensure!(status.success(), "{}: {status}", self.name),
            None => {
                kill_process_group(Pid::from_child(&child), Signal::KILL)?;
                child.wait()?;
                // Estimate the whole copy from the share that has arrived.
                seconds *= folder.bytes as f64 / size_of(&to)?.max(1) as f64;
            }
        }

        // Retry, because the remote end of a killed tool may still be writing.
        wait_for("the copy to be removed", SHORT, || fs::remove_dir_all(&to).ok());
        Ok(Timing { seconds, stopped: ended.is_none() })
    }
}

/// Returns the destination of the copies.
pub(super) fn destination(bench: &Bench<'_>) -> PathBuf {
    bench.fleet.laptop.root().join("arrived")
}

fn size_of(folder: &Path) -> anyhow::Result<u64> {
    let output = Command::new("du").arg("-sb").arg(folder).output()?.stdout;
    let output = String::from_utf8_lossy(&output);
    output
        .split_whitespace()
        .next()
        .context("du printed nothing")?
        .parse()
        .context("parsing the output of du")
}
