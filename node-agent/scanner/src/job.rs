//! A job's temporary directory, and the supervision of the programs that it runs.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process_group, waitid};
use serde::de::DeserializeOwned;
use tempfile::TempDir;
use tokio::sync::mpsc::UnboundedSender;

use crate::cache::Cache;
use crate::error::excerpt;
use crate::{Installed, Program, ScanError, Shared, confine};

/// Maximum size of a program's standard output, and of each file of results.
const OUTPUT_MAX: u64 = 256 << 20;
/// Maximum size of a program's standard error.
const ERRORS_MAX: u64 = 4 << 20;
/// Free disk space below which a program is stopped.
const SPACE_LEFT: u64 = 256 << 20;
/// Interval at which the limits are checked.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Settings for both programs. They keep them from the network, and Syft from hashing every file.
const VARIABLES: &[(&str, &str)] = &[
    ("PATH", "/usr/bin:/bin"),
    ("NO_COLOR", "1"),
    ("GOMAXPROCS", "4"),
    ("GOMEMLIMIT", "3GiB"),
    ("SYFT_CHECK_FOR_APP_UPDATE", "false"),
    ("SYFT_FILE_METADATA_SELECTION", "none"),
    ("SYFT_GOLANG_USE_PACKAGES_LIB", "false"),
    ("GRYPE_CHECK_FOR_APP_UPDATE", "false"),
    ("GRYPE_DB_AUTO_UPDATE", "false"),
    // The control plane decides whether a database is stale.
    ("GRYPE_DB_VALIDATE_AGE", "false"),
];

/// The arguments and files of one run.
#[derive(Debug, Default)]
pub(crate) struct Run<'a> {
    pub(crate) args: &'a [&'a str],
    /// The directory of Grype's database.
    pub(crate) database: Option<&'a Path>,
    /// The files of results that the program writes to its working directory.
    pub(crate) results: &'a [&'a str],
    /// Further environment variables.
    pub(crate) variables: &'a [(&'a str, &'a str)],
}

/// One SBOM, scan or import. Its programs run in `work`, and may only read `../inputs`.
#[derive(Debug)]
pub(crate) struct Job<'a> {
    shared: &'a Shared,
    cancelled: &'a AtomicBool,
    stages: UnboundedSender<&'static str>,
    dir: TempDir,
}

impl<'a> Job<'a> {
    pub(crate) fn new(
        shared: &'a Shared,
        cancelled: &'a AtomicBool,
        stages: UnboundedSender<&'static str>,
    ) -> Result<Self, ScanError> {
        let failed = ScanError::io("create the scanner's directory");
        let dir = shared.cache.scratch().map_err(&failed)?;
        for name in ["inputs", "work"] {
            fs::create_dir(dir.path().join(name)).map_err(&failed)?;
        }
        Ok(Self { shared, cancelled, stages, dir })
    }

    pub(crate) fn cache(&self) -> &Cache {
        &self.shared.cache
    }

    pub(crate) fn inputs(&self) -> PathBuf {
        self.dir.path().join("inputs")
    }

    pub(crate) fn work(&self) -> PathBuf {
        self.dir.path().join("work")
    }

    pub(crate) fn stage(&self, stage: &'static str) {
        let _ = self.stages.send(stage);
    }

    pub(crate) fn find(&self, program: Program) -> Result<Installed, ScanError> {
        self.shared.programs.find(program, |path| {
            let unchecked = Installed { program, path: path.into(), version: String::new() };
            Ok(head(&self.run(&unchecked, &Run { args: &["--version"], ..Run::default() })?))
        })
    }

    /// Runs a program to its end, and returns the file with its standard output.
    pub(crate) fn run(&self, installed: &Installed, run: &Run<'_>) -> Result<PathBuf, ScanError> {
        let program = installed.program;
        let stdout = self.dir.path().join("stdout");
        let stderr = self.dir.path().join("stderr");
        let inputs = self.inputs();
        let work = self.work();

        let mut command = Command::new(&installed.path);
        command.args(run.args).current_dir(&work).env_clear().envs(VARIABLES.iter().copied());
        command.env("HOME", &work).env("TMPDIR", &work).envs(run.variables.iter().copied());
        command.envs(run.database.map(|dir| (OsStr::new("GRYPE_DB_CACHE_DIR"), dir)));
        command.stdin(Stdio::null()).stdout(create(&stdout)?).stderr(create(&stderr)?);

        let read: Vec<&Path> = [Some(&*inputs), run.database].into_iter().flatten().collect();
        confine::apply(&mut command, &installed.path, &read, &work)?;
        let mut child = command.spawn().map_err(ScanError::io("start the scanner"))?;

        let mut outputs = vec![(stdout.clone(), OUTPUT_MAX), (stderr.clone(), ERRORS_MAX)];
        outputs.extend(run.results.iter().map(|name| (work.join(name), OUTPUT_MAX)));
        let outcome = self.watch(program, &child, &outputs);

        // The child has not been reaped, so its id still names the group.
        let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
        let status = child.wait().map_err(ScanError::io("wait for the scanner"))?;
        outcome?;

        if !status.success() {
            let message = excerpt(&head(&stderr), 300);
            let message = if message.is_empty() { "it printed no reason".into() } else { message };
            return Err(ScanError::Failed { program, status, message });
        }
        Ok(stdout)
    }

    /// Waits until the child has exited or exceeds a limit, without reaping it.
    fn watch(
        &self,
        program: Program,
        child: &Child,
        outputs: &[(PathBuf, u64)],
    ) -> Result<(), ScanError> {
        let deadline = Instant::now() + self.shared.timeout;
        let how = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        loop {
            let exited = waitid(WaitId::Pid(Pid::from_child(child)), how);
            let exited = exited.map_err(|e| ScanError::io("wait for the scanner")(e.into()))?;

            // Check the sizes after the state, so that the last output of an exited program counts too.
            for (path, max) in outputs {
                if fs::metadata(path).is_ok_and(|meta| meta.len() > *max) {
                    return Err(ScanError::too_large(format!("the output of {program}"), *max));
                }
            }
            if exited.is_some() {
                return Ok(());
            }

            self.check()?;
            if Instant::now() > deadline {
                let seconds = self.shared.timeout.as_secs();
                return Err(ScanError::TimedOut { program, seconds });
            }
            std::thread::sleep(CHECK_INTERVAL);
        }
    }

    /// Fails if the job was cancelled or the disk is nearly full.
    pub(crate) fn check(&self) -> Result<(), ScanError> {
        if self.cancelled.load(Ordering::Relaxed) {
            return Err(ScanError::Cancelled);
        }
        match rustix::fs::statvfs(self.dir.path()) {
            Ok(disk) if disk.f_bavail.saturating_mul(disk.f_frsize) < SPACE_LEFT => {
                Err(ScanError::NoSpace)
            }
            _ => Ok(()),
        }
    }
}

/// Parses a program's output.
pub(crate) fn parse<T: DeserializeOwned>(program: Program, path: &Path) -> Result<T, ScanError> {
    let file = File::open(path).map_err(|error| bad_output(program, &error.to_string()))?;
    let reader = BufReader::new(file.take(OUTPUT_MAX));
    serde_json::from_reader(reader).map_err(|error| bad_output(program, &error.to_string()))
}

fn bad_output(program: Program, reason: &str) -> ScanError {
    ScanError::BadOutput { program, reason: excerpt(reason, 200) }
}

fn create(path: &Path) -> Result<File, ScanError> {
    File::create(path).map_err(ScanError::io("create a file"))
}

/// Returns the start of a file as text, or nothing if it cannot be read.
fn head(path: &Path) -> String {
    let mut bytes = Vec::new();
    let _ = File::open(path).and_then(|file| file.take(4096).read_to_end(&mut bytes));
    String::from_utf8_lossy(&bytes).into_owned()
}
