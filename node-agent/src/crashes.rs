//! Records which sandbox the node agent was working for when it aborted.
//!
//! Work for a sandbox runs in a [`scope`]. A panic (in release builds), a stack overflow and a
//! failed allocation all raise SIGABRT on the faulting thread, and the handler appends that
//! thread's sandbox to `<data_dir>/crashes`. SIGKILL runs no handler, so it is never blamed on a
//! sandbox. The next node agent reads the file and decides (`sandbox/executor/quarantine.rs`).
#![expect(unsafe_code, reason = "installs a signal handler")]

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::OnceLock;

use tokio::task::JoinHandle;
use towline_proto::ids::SandboxId;

tokio::task_local! {
    static SANDBOX: Option<SandboxId>;
}

/// The journal, opened in advance because a signal handler can do little more than write.
static JOURNAL: OnceLock<File> = OnceLock::new();

/// Records aborts of this process in `journal` from now on.
pub(crate) fn install(journal: &Path) -> io::Result<()> {
    let file = File::options().create(true).append(true).mode(0o600).open(journal)?;
    JOURNAL.get_or_init(|| file);
    let handler: extern "C" fn(libc::c_int) = on_abort;
    // SAFETY: the handler takes no lock and does not allocate.
    if unsafe { libc::signal(libc::SIGABRT, handler as libc::sighandler_t) } == libc::SIG_ERR {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

extern "C" fn on_abort(signal: libc::c_int) {
    if let (Some(sandbox), Some(journal)) = (current(), JOURNAL.get()) {
        let _ = rustix::io::write(journal, sandbox.as_bytes());
    }
    // SAFETY: both calls are async-signal-safe. The process ends when this handler returns.
    unsafe {
        libc::signal(signal, libc::SIG_DFL);
        libc::raise(signal);
    }
}

/// Returns the recorded sandboxes and empties the journal.
pub(crate) fn take(journal: &Path) -> io::Result<Vec<SandboxId>> {
    let bytes = match fs::read(journal) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        bytes => bytes?,
    };
    // Truncate in place, because the handler holds the file open.
    File::options().write(true).open(journal)?.set_len(0)?;
    let (ids, _) = bytes.as_chunks();
    Ok(ids.iter().copied().map(SandboxId::from_bytes).collect())
}

/// Returns the sandbox that the calling task works for.
pub(crate) fn current() -> Option<SandboxId> {
    SANDBOX.try_with(|sandbox| *sandbox).ok().flatten()
}

/// Blames an abort during `work` on `sandbox`.
pub(crate) fn scope<F: Future>(
    sandbox: Option<SandboxId>,
    work: F,
) -> impl Future<Output = F::Output> {
    SANDBOX.scope(sandbox, work)
}

/// `tokio::task::spawn_blocking` in the caller's scope.
pub(crate) fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    let sandbox = current();
    tokio::task::spawn_blocking(move || SANDBOX.sync_scope(sandbox, work))
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    use rustix::process::{Resource, Rlimit, setrlimit};

    use super::*;

    /// Environment variable that selects the fault in the test's child process.
    const FAULT: &str = "TOWLINE_TEST_FAULT";
    const TEST: &str = "crashes::tests::only_an_abort_in_a_sandboxs_scope_is_recorded";

    fn overflow_stack(depth: u64) -> u64 {
        if std::hint::black_box(depth) == u64::MAX { 0 } else { overflow_stack(depth + 1) ^ depth }
    }

    async fn crash(fault: &str, sandbox: SandboxId) {
        setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) }).unwrap();
        install(Path::new("crashes")).unwrap();
        let sandbox = Some(sandbox);
        match fault {
            "task" => scope(sandbox, async { std::process::abort() }).await,
            "stack" => {
                let work = async { spawn_blocking(|| overflow_stack(0)).await };
                scope(sandbox, work).await.unwrap();
            }
            "kill" => {
                let own = rustix::process::getpid();
                let kill =
                    async { rustix::process::kill_process(own, rustix::process::Signal::KILL) };
                scope(sandbox, kill).await.unwrap();
            }
            _ => {
                tokio::spawn(scope(sandbox, std::future::pending::<()>()));
                tokio::task::yield_now().await;
                std::process::abort();
            }
        }
    }

    #[tokio::test]
    async fn only_an_abort_in_a_sandboxs_scope_is_recorded() {
        let sandbox = SandboxId::from_bytes([3; 16]);
        if let Ok(fault) = std::env::var(FAULT) {
            return crash(&fault, sandbox).await;
        }
        for (fault, signal, blamed) in [
            ("task", libc::SIGABRT, vec![sandbox]),
            ("stack", libc::SIGABRT, vec![sandbox]),
            ("kill", libc::SIGKILL, vec![]),
            ("elsewhere", libc::SIGABRT, vec![]),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let mut child = Command::new(std::env::current_exe().unwrap());
            child.args(["--exact", TEST]).env(FAULT, fault).current_dir(dir.path());
            assert_eq!(child.output().unwrap().status.signal(), Some(signal), "{fault}");
            let journal = dir.path().join("crashes");
            assert_eq!(take(&journal).unwrap(), blamed, "{fault}");
            assert_eq!(take(&journal).unwrap(), [], "{fault}: a crash is counted once");
        }
    }
}
