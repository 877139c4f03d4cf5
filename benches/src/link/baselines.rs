//! Baseline tools that copy the same folder over an open SSH connection. Each runs once on the
//! laptop, until it finishes or times out.

use std::fmt;
use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use rustix::process::{Pid, Signal, kill_process_group};
use towline_end_to_end::cluster::SHORT;
use towline_end_to_end::run::wait_for;

use super::Bench;
use crate::folders::Folder;

/// Timeout of a baseline. Its full time is then extrapolated from the bytes copied.
const COPY_TIMEOUT: Duration = Duration::from_secs(20);

/// Both ends are new enough to choose zstd for `-z`.
pub(crate) const RSYNC: Baseline = Baseline {
    name: "`rsync -az`",
    program: "rsync",
    script: r#"rsync -az -e "$ssh" "$from/" "$at:$to/""#,
};

pub(crate) const TAR: Baseline = Baseline {
    name: "`tar \\| zstd \\| ssh`",
    program: "tar",
    script: r#"tar -c -C "$from" . | zstd -3 -T0 | $ssh "$at" "zstd -d | tar -x -C $to""#,
};

/// Updates an existing copy, then runs a command over ssh.
pub(super) const UPDATE: Baseline = Baseline {
    name: "`rsync -az` and `ssh`",
    program: "rsync",
    script: r#"rsync -az -e "$ssh" "$from/" "$at:$to/" && $ssh "$at" true"#,
};

/// A baseline tool.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Baseline {
    /// Name in the table.
    pub(super) name: &'static str,
    pub(crate) program: &'static str,
    /// Shell script that copies `$from` to `$to` on the host `$at`, using the command `$ssh`.
    pub(crate) script: &'static str,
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
    /// Times a copy of the folder, then removes the copy.
    pub(super) fn copy(&self, bench: &Bench<'_>, folder: &Folder) -> anyhow::Result<Timing> {
        let to = destination(bench);
        fs::create_dir_all(&to)?;

        // The link may have changed, and an earlier baseline that timed out may have left data queued.
        bench.ssh.reconnect()?;
        let mut command = bench.ssh.script(self.script, &folder.path, &to);
        command.stdout(Stdio::null()).process_group(0);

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
