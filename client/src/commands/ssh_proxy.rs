//! `tow ssh-proxy`: the `ProxyCommand` that serves SSH for one sandbox on standard input and output.

use std::cell::OnceCell;
use std::io::{self, IsTerminal as _};
use std::os::fd::{AsFd as _, BorrowedFd};

use anyhow::Context as _;
use clap::Args;
use tokio::io::BufReader;
use towline_proto::v1::{self, forward_open::Listener, stream_open::Kind};
use towline_sdk::transport::{OpenedStream, Transport};
use towline_ssh::Listening;
use towline_ssh::config::HOST_SUFFIX;

use super::{exec, shell, ssh_config, sync_hooks};
use crate::cluster::{Cluster, Start};
use crate::env::Env;
use crate::error::{self, Exit, Failure, Outcome};
use crate::folder::ProjectFolder;
use crate::signal::Termination;
use crate::sync::{self, Leased};
use crate::tunnel::exec::{Dialer as _, Verdict};
use crate::tunnel::guest::Guest;
use crate::{forward, preferences, sandbox};

/// The size of reads from the SSH client.
const READ_BYTES: usize = 256 << 10;

/// Arguments of `tow ssh-proxy`.
#[derive(Debug, Args)]
pub struct SshProxyArgs {
    /// Name or ID of the sandbox, with or without .tow
    #[arg(value_name = "HOST")]
    pub host: String,
}

pub(super) async fn run(args: SshProxyArgs, env: &Env) -> Outcome {
    if io::stdin().is_terminal() {
        let failure = Failure::usage("this command speaks the SSH protocol, and ssh starts it");
        return Err(failure.hint("run `tow ssh-config`, then `ssh NAME.tow`").into());
    }
    let name = args.host.strip_suffix(HOST_SUFFIX).unwrap_or(&args.host);
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let found = sandbox::find(&cluster, name).await?;
    sandbox::must_run(&found, "reached with SSH")?;
    let target = Target {
        guest: Guest::of(env, cluster, &found)?,
        folder: found.spec.as_ref().and_then(ProjectFolder::of_sandbox),
        found,
        lease: OnceCell::new(),
        env,
    };
    let file = |fd: BorrowedFd<'_>| {
        io::Result::Ok(tokio::fs::File::from_std(fd.try_clone_to_owned()?.into()))
    };
    let input = BufReader::with_capacity(READ_BYTES, file(io::stdin().as_fd())?);
    let stream = tokio::io::join(input, file(io::stdout().as_fd())?);
    // ssh sends SIGHUP to its proxy when it exits.
    let mut signals = Termination::listen().context("installing signal handlers")?;
    let stop = async {
        signals.next().await;
    };
    Box::pin(towline_ssh::serve(stream, ssh_config::host_key()?, &target, stop)).await?;
    Ok(Exit::OK)
}

/// The sandbox of a connection.
struct Target<'a> {
    guest: Guest<'a>,
    found: v1::Sandbox,
    /// The sandbox's folder, if that is on this machine.
    folder: Option<ProjectFolder>,
    /// Keeps the folder syncing from the first session to the end of the connection.
    lease: OnceCell<Leased>,
    env: &'a Env,
}

impl Transport for Target<'_> {
    async fn open_stream(&self, kind: Kind) -> towline_sdk::Result<OpenedStream> {
        self.guest.open_stream(kind).await
    }
}

impl towline_ssh::Sandbox for Target<'_> {
    type Error = anyhow::Error;

    fn shell(&self) -> Vec<Vec<u8>> {
        shell::shell(&self.found, false)
    }

    async fn before(&self, start: &mut v1::ExecStart) -> anyhow::Result<()> {
        start.preferences = Some(preferences::current());
        exec::check(start)?;
        let Some(folder) = &self.folder else { return Ok(()) };
        if ProjectFolder::current().as_ref() == Some(folder) {
            exec::apply_config(&self.guest, &self.found, folder, start, self.env).await?;
        }
        let synced = Some((&self.found, folder));
        if let Some(lease) = sync_hooks::sync_before(&self.guest, synced, self.env).await? {
            let _ = self.lease.set(lease);
        }
        Ok(())
    }

    async fn after(&self) -> anyhow::Result<()> {
        let Some(folder) = &self.folder else { return Ok(()) };
        let synced = Box::pin(sync::after(&self.guest, &self.found, folder, self.env)).await;
        synced.map(drop).context("not all of the command's changes were synced; `tow sync` retries")
    }

    async fn listen(&self, listener: Listener) -> anyhow::Result<Listening> {
        let (path, connections) = forward::accepted::listen(self.guest.opener(), listener).await?;
        Ok(Listening { path, connections })
    }

    async fn explain(&self, error: anyhow::Error) -> String {
        let error = match Box::pin(self.guest.verdict()).await {
            Verdict::Gone(reason) => reason,
            Verdict::MayComeBack if error.chain().next().is_some_and(is_sdk_error) => {
                match error.downcast() {
                    Ok(error) => sandbox::explain_unsupported(error, &self.guest.name()),
                    Err(error) => error,
                }
            }
            Verdict::MayComeBack => error,
        };
        error::render(&error)
    }

    fn warn(&self, text: &str) {
        self.env.printer.warning(text.strip_prefix("error: ").unwrap_or(text));
    }
}

/// Whether the error is the SDK's own. `anyhow::Error::downcast` would also discard a context.
fn is_sdk_error(error: &(dyn std::error::Error + 'static)) -> bool {
    error.is::<towline_sdk::Error>()
}
