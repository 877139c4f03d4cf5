//! `tow ssh-proxy`: the `ProxyCommand` that serves SSH for one sandbox on standard input and output.

use std::cell::OnceCell;
use std::io::{self, IsTerminal as _};
use std::os::fd::{AsFd as _, BorrowedFd};

use anyhow::Context as _;
use clap::Args;
use tokio::io::BufReader;
use towline_proto::v1;
use towline_proto::v1::forward_open::Listener;
use towline_proto::v1::stream_open::Kind;
use towline_sdk::transport::{OpenedStream, Transport};
use towline_ssh::Listening;
use towline_ssh::config::HOST_SUFFIX;
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::devcontainer::{self, Lifecycle};
use towline_workspace::folder::ProjectFolder;
use towline_workspace::guest::Guest;
use towline_workspace::signal::Termination;
use towline_workspace::spec::host;
use towline_workspace::sync::{self, Leased, hooks};
use towline_workspace::{command, forward, preferences, sandbox};

use crate::env::Env;
use crate::error::{self, Exit, Failure, Outcome, to_failure};
use crate::ssh_key;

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
    let sandbox = sandbox::find(&cluster, name).await?;
    let sandbox = sandbox::wake(&cluster, sandbox, &env.printer).await?;
    sandbox::must_run(&sandbox, "reached with SSH")?;
    let target = ProxiedSandbox {
        guest: Guest::of(env, cluster, &sandbox)?,
        folder: sandbox.spec.as_ref().and_then(ProjectFolder::of_sandbox),
        sandbox,
        lease: OnceCell::new(),
        env,
    };

    let input = BufReader::with_capacity(READ_BYTES, duplicate(io::stdin().as_fd())?);
    let stream = tokio::io::join(input, duplicate(io::stdout().as_fd())?);

    // ssh sends SIGHUP to its proxy when it exits.
    let mut signals = Termination::listen().context("installing signal handlers")?;
    let stop = async {
        signals.next().await;
    };
    towline_ssh::serve(stream, ssh_key::host_key()?, &target, stop).await?;
    Ok(Exit::OK)
}

fn duplicate(descriptor: BorrowedFd<'_>) -> io::Result<tokio::fs::File> {
    Ok(tokio::fs::File::from_std(descriptor.try_clone_to_owned()?.into()))
}

/// The sandbox of a connection.
struct ProxiedSandbox<'a> {
    guest: Guest<'a>,
    sandbox: v1::Sandbox,
    /// The sandbox's folder, if that is on this machine.
    folder: Option<ProjectFolder>,
    /// Keeps the folder syncing from the first session to the end of the connection.
    lease: OnceCell<Leased>,
    env: &'a Env,
}

impl Transport for ProxiedSandbox<'_> {
    async fn open_stream(&self, kind: Kind) -> towline_sdk::Result<OpenedStream> {
        self.guest.open_stream(kind).await
    }
}

impl towline_ssh::Sandbox for ProxiedSandbox<'_> {
    type Error = anyhow::Error;

    fn shell(&self) -> Vec<Vec<u8>> {
        command::shell(&self.sandbox, false)
    }

    async fn before(&self, start: &mut v1::ExecStart) -> anyhow::Result<()> {
        start.preferences = Some(preferences::current());
        if let Some(folder) = &self.folder {
            if ProjectFolder::current().as_ref() == Some(folder) {
                command::apply_config(&self.guest, &self.sandbox, folder, start, self.env).await?;
            } else {
                // An editor may start ssh in any directory. It must be able to connect even after
                // the user has changed the configuration so that it no longer fits the sandbox. Only
                // the variables apply, and nothing is checked.
                let variables = [host::for_command(&self.sandbox), folder.config()?.variables()];
                start.env.splice(..0, variables.concat());
            }

            let synced = Some((&self.sandbox, folder));
            if let Some(lease) = hooks::sync_before(&self.guest, synced, self.env).await? {
                let _ = self.lease.set(lease);
            }
        }

        // Taking the lock resolves `remoteEnv`.
        drop(Lifecycle::lock(&self.guest, &self.sandbox, &self.env.printer).await?);
        devcontainer::add_env(&self.sandbox, start)?;
        Ok(command::check(start)?)
    }

    async fn after(&self) -> anyhow::Result<()> {
        let Some(folder) = &self.folder else { return Ok(()) };
        // Show no progress, because ssh is writing the command's last output to the same terminal.
        let silent = self.env.without_progress();
        let synced = sync::after(&self.guest, &self.sandbox, folder, &silent).await;
        synced.map(drop).context("not all of the command's changes were synced; `tow sync` retries")
    }

    async fn listen(&self, listener: Listener) -> anyhow::Result<Listening> {
        let (path, connections) = forward::accepted::listen(self.guest.opener(), listener).await?;
        Ok(Listening { path, connections })
    }

    async fn explain(&self, error: anyhow::Error) -> String {
        let error = match self.guest.why_gone().await {
            Some(reason) => reason,
            None => match to_failure(error).into_inner() {
                Ok(error) => sandbox::explain_unsupported(error, &self.guest.name()),
                Err(error) => error,
            },
        };
        error::render(&error.into())
    }

    fn warn(&self, text: &str) {
        self.env.printer.warning(text.strip_prefix("error: ").unwrap_or(text));
    }
}
