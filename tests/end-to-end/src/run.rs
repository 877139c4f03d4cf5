//! Runs commands with a timeout and captures their output.

use std::io::{Read, Write};
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The variable that multiplies all timeouts, for slow hosts such as emulated ones.
const TIMEOUT_FACTOR: &str = "TOWLINE_TEST_PATIENCE";

/// Returns the deadline for a timeout, scaled by [`TIMEOUT_FACTOR`].
fn deadline(timeout: Duration) -> Instant {
    let times =
        std::env::var(TIMEOUT_FACTOR).ok().and_then(|times| times.parse().ok()).unwrap_or(1);
    Instant::now() + timeout * times
}

/// The exit code and output of a command.
#[derive(Debug, Clone)]
pub struct Finished {
    /// The command line, for messages.
    pub what: String,
    /// The exit code as a shell reports it: 128+n for signal n.
    pub code: i32,
    /// Standard output.
    pub stdout: Vec<u8>,
    /// Standard error.
    pub stderr: Vec<u8>,
}

impl Finished {
    /// Returns standard output as text, without trailing newlines.
    pub fn out(&self) -> String {
        String::from_utf8_lossy(&self.stdout).trim_end_matches('\n').to_owned()
    }

    /// Returns standard error as text.
    pub fn err(&self) -> String {
        String::from_utf8_lossy(&self.stderr).into_owned()
    }

    /// Returns whether `tow` failed because the named sandbox does not exist.
    pub fn is_sandbox_not_found(&self) -> bool {
        self.code != 0 && self.err().contains("there is no sandbox")
    }

    /// Panics with both streams unless the exit code is `code`.
    #[track_caller]
    pub fn expect(self, code: i32) -> Self {
        assert!(
            self.code == code,
            "`{}` ended with {} instead of {code}\nstdout: {}\nstderr: {}",
            self.what,
            self.code,
            self.out(),
            self.err()
        );
        self
    }

    /// Panics unless the command succeeded.
    #[track_caller]
    pub fn ok(self) -> Self {
        self.expect(0)
    }
}

/// A running command.
#[derive(Debug)]
pub struct Running {
    what: String,
    child: Child,
    readers: [Option<JoinHandle<Vec<u8>>>; 2],
    writer: Option<JoinHandle<()>>,
}

impl Running {
    /// Starts a command. `stdin` is written and then closed; `None` gives it `/dev/null`.
    #[track_caller]
    pub fn start(command: &mut Command, stdin: Option<Vec<u8>>) -> Self {
        let what = format!("{command:?}");
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command.stdin(if stdin.is_some() { Stdio::piped() } else { Stdio::null() });
        let mut child = command.spawn().unwrap_or_else(|error| panic!("{what}: {error}"));
        let writer = stdin.map(|bytes| {
            let mut pipe = child.stdin.take().expect("stdin is a pipe");
            // The command may exit without reading all of its input.
            std::thread::spawn(move || drop(pipe.write_all(&bytes)))
        });
        let readers = [
            child.stdout.take().map(|pipe| std::thread::spawn(|| all(pipe))),
            child.stderr.take().map(|pipe| std::thread::spawn(|| all(pipe))),
        ];
        Self { what, child, readers, writer }
    }

    /// Returns the process id.
    pub fn pid(&self) -> i32 {
        i32::try_from(self.child.id()).expect("a process id")
    }

    /// Returns whether the command has exited.
    pub fn ended(&mut self) -> bool {
        self.child.try_wait().expect("a child can be waited for").is_some()
    }

    /// Waits for the command to exit. Kills it and panics on timeout.
    #[track_caller]
    pub fn finish(mut self, timeout: Duration) -> Finished {
        let deadline = deadline(timeout);
        let status = loop {
            if let Some(status) = self.child.try_wait().expect("a child can be waited for") {
                break status;
            }
            if Instant::now() > deadline {
                drop(self.child.kill());
                drop(self.child.wait());
                let texts = self.readers.map(|r| r.and_then(|r| r.join().ok()).unwrap_or_default());
                panic!(
                    "`{}` did not end within {timeout:?}\nstdout: {}\nstderr: {}",
                    self.what,
                    String::from_utf8_lossy(&texts[0]),
                    String::from_utf8_lossy(&texts[1])
                );
            }
            std::thread::sleep(Duration::from_millis(5));
        };

        if let Some(writer) = self.writer.take() {
            drop(writer.join());
        }

        // A command that a signal has ended gets the status that a shell would report.
        let code = status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0));
        let [stdout, stderr] =
            self.readers.map(|r| r.and_then(|reader| reader.join().ok()).unwrap_or_default());
        Finished { what: self.what, code, stdout, stderr }
    }
}

fn all(mut pipe: impl Read) -> Vec<u8> {
    let mut bytes = Vec::new();
    drop(pipe.read_to_end(&mut bytes));
    bytes
}

/// Polls `probe` until it returns a value. Panics on timeout, naming `what`.
#[track_caller]
pub fn wait_for<T>(what: &str, timeout: Duration, mut probe: impl FnMut() -> Option<T>) -> T {
    let deadline = deadline(timeout);
    loop {
        let probed_at = Instant::now();
        if let Some(found) = probe() {
            return found;
        }
        assert!(Instant::now() < deadline, "waited {timeout:?} for {what}");
        // Many probes start a process. Resting for longer than the probe took leaves the CPU to the cluster.
        let rest = 3 * probed_at.elapsed();
        std::thread::sleep(rest.clamp(Duration::from_millis(20), Duration::from_millis(400)));
    }
}

/// Sets a stop flag on drop, so that a failing test does not wait forever for its scoped threads.
#[derive(Debug)]
pub struct StopOnDrop<'a>(pub &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
