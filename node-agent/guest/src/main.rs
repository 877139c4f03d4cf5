//! The guest agent's binary. Depending on `argv[0]` it is PID 1 of a microVM, PID 1 of a sandbox on
//! the node's kernel, the workload's init, a rehearsal, a job control or container helper, or a built-in
//! program.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use towline_guest_agent::boot::Kernel;
use towline_guest_agent::vsock::Vsock;
use towline_guest_agent::{
    agent, boot, containers, events, exec, net, process, shutdown, warm_up, workload,
};
use towline_proto::mux::PORT_NAME;
use towline_proto::process::PROCESS_NAME;
use towline_streams::{LinkListener, Marker, MuxDriver, Port};
use towline_system::time::Poll;

/// Maximum threads for blocking work: root setup, spools and exec planning.
const BLOCKING_THREADS_MAX: usize = 32;
/// Idle blocking threads never exit.
const THREAD_KEEP_ALIVE: Duration = Duration::from_secs(1 << 40);
/// Time allowed for the guest link's virtio port to receive its name.
const PORT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

fn main() -> ExitCode {
    let mut args = std::env::args_os();
    let name = args.next().unwrap_or_default();

    // The binary has several other roles, which its name selects.
    if name == workload::INIT_NAME {
        let Some(root) = args.next() else { return ExitCode::from(2) };
        // The error is reported to the parent through the pipe.
        let _ = workload::run_init(Path::new(&root));
        return ExitCode::FAILURE;
    }
    if name.as_encoded_bytes() == exec::HELPER_NAME.to_bytes() {
        exec::run_helper();
        return ExitCode::SUCCESS;
    }
    if let Some(code) = towline_guest_agent::builtin::run(&name) {
        return code;
    }
    if name == warm_up::REHEARSAL_NAME {
        return warm_up::run_rehearsal();
    }
    if name == containers::MODPROBE {
        return ExitCode::from(u8::from(containers::run_modprobe().is_err()));
    }
    if containers::is_runtime(&name) {
        use std::io::Write;
        let _ = writeln!(std::io::stderr(), "towline: {}", containers::run_runtime());
        return ExitCode::FAILURE;
    }

    if std::process::id() != 1 {
        use std::io::Write;
        let message = "this program runs as PID 1 of a Towline microVM and cannot be run directly";
        let _ = writeln!(std::io::stderr(), "{message}");
        return ExitCode::from(2);
    }

    let kernel = if name == PROCESS_NAME { Kernel::Shared } else { Kernel::Own };
    let result = match kernel {
        Kernel::Own => start(),
        Kernel::Shared => start_on_shared_kernel(),
    };

    // A guest agent that works never returns, so any result is a failure.
    let error = match result {
        Ok(()) => "the guest link is gone".to_owned(),
        Err(error) => error.to_string(),
    };
    agent::log(&format!("the guest agent failed: {error}"));
    if kernel == Kernel::Own {
        shutdown::power_off(kernel);
    }
    ExitCode::FAILURE
}

fn start() -> std::io::Result<()> {
    boot::prepare()?;
    if Vsock::is_present()? {
        return serve(Kernel::Own, || Ok(LinkListener::new(Vsock::listen()?)));
    }
    let device = link_port()?;
    serve(Kernel::Own, || Port::open(&device))
}

/// Waits for the link's port, which the VMM names some time after the driver has loaded.
fn link_port() -> std::io::Result<PathBuf> {
    let poll = Poll::new(PORT_TIMEOUT, POLL_INTERVAL);
    loop {
        match Port::find(PORT_NAME) {
            Err(error) if error.kind() == ErrorKind::NotFound && poll.pause() => {}
            result => return result,
        }
    }
}

fn start_on_shared_kernel() -> std::io::Result<()> {
    let link = process::prepare()?;
    boot::prepare_shared_kernel()?;
    serve(Kernel::Shared, || LinkListener::of_unix(link))
}

fn serve<S>(kernel: Kernel, link: impl FnOnce() -> std::io::Result<S>) -> std::io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin + Send,
{
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .thread_keep_alive(THREAD_KEEP_ALIVE)
        .build()?;

    // Start one blocking thread now, because none can be started at the sandbox's process limit.
    let first = runtime.spawn_blocking(|| ());

    runtime.block_on(async {
        first.await?;
        let network = net::start()?;
        events::start(kernel, &network);
        let (sessions, driver) = MuxDriver::guest(link()?, Marker::BOOT);
        tokio::select! {
            result = driver => result,
            () = agent::run(sessions, kernel, network) => Ok(()),
        }
    })
}
