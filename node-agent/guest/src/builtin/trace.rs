//! The `trace` program, which logs the paths that a command looks up.
//!
//! fanotify would miss `stat` and `readlink`, on which programs depend as much as on `open`. A
//! seccomp filter therefore stops each system call that takes a path, and [`ptrace`] reads it.

mod ptrace;

use std::collections::HashSet;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

/// The log, on a file system that every user can write and no image provides.
const LOG: &str = "/dev/shm/.towline-trace";
/// Maximum size of the log.
const LOG_MAX: usize = 48 << 20;
/// The kernel's limits on the length of a `#!` line, and on interpreters that are scripts.
const SHEBANG_MAX: u64 = 256;
const INTERPRETERS_MAX: usize = 5;

#[expect(clippy::exit, reason = "a built-in program's result cannot carry an exit code")]
pub(super) fn run(arguments: &[OsString]) -> io::Result<()> {
    let (program, arguments) =
        arguments.split_first().ok_or_else(|| io::Error::other("expected a command"))?;
    let file = OpenOptions::new().create(true).append(true).open(LOG)?;
    let mut log = Log { file, logged_paths: HashSet::new(), bytes: 0 };

    let code = ptrace::run(program, arguments, |pid, path, is_exec| {
        log.add(path)?;
        if is_exec { log.add_interpreters(pid, path) } else { Ok(()) }
    })?;
    std::process::exit(code)
}

pub(super) fn print_log(_: &[OsString]) -> io::Result<()> {
    let mut output = io::stdout().lock();
    io::copy(&mut File::open(LOG)?, &mut output)?;
    output.flush()
}

struct Log {
    file: File,
    logged_paths: HashSet<OsString>,
    bytes: usize,
}

impl Log {
    /// Logs a path and its target. The client cannot follow symlinks that are not in the image.
    fn add(&mut self, path: &Path) -> io::Result<()> {
        if self.logged_paths.contains(path.as_os_str()) {
            return Ok(());
        }
        let Ok(target) = fs::canonicalize(path) else {
            // A dangling symlink can matter too. A missing path may still appear.
            return if path.is_symlink() { self.write(path) } else { Ok(()) };
        };
        self.write(path)?;
        self.write(&target)
    }

    fn write(&mut self, path: &Path) -> io::Result<()> {
        if !self.logged_paths.insert(path.as_os_str().to_owned()) {
            return Ok(());
        }

        let record = [path.as_os_str().as_bytes(), b"\0"].concat();
        self.bytes += record.len();
        if self.bytes > LOG_MAX {
            return Err(io::Error::other(format!("the paths exceed {} MiB", LOG_MAX >> 20)));
        }
        // One write per record, because several tracers append and any may be killed.
        self.file.write_all(&record)
    }

    /// Logs the interpreters of a script, which the kernel opens without a system call.
    fn add_interpreters(&mut self, pid: i32, script: &Path) -> io::Result<()> {
        let mut script = script.to_owned();
        for _ in 0..INTERPRETERS_MAX {
            let Some(interpreter) = interpreter(&script) else { break };
            script =
                fs::read_link(format!("/proc/{pid}/cwd")).unwrap_or_default().join(interpreter);
            self.add(&script)?;
        }
        Ok(())
    }
}

fn interpreter(script: &Path) -> Option<PathBuf> {
    // Opening a FIFO would block.
    if !script.is_file() {
        return None;
    }

    let mut head = Vec::new();
    File::open(script).ok()?.take(SHEBANG_MAX).read_to_end(&mut head).ok()?;
    let mut words = head.strip_prefix(b"#!")?.split(|byte| b" \t\n".contains(byte));
    words.find(|word| !word.is_empty()).map(|word| OsStr::from_bytes(word).into())
}
