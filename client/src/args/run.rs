//! The flags of `tow run`, which `tow agent` shares.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::Path;

use clap::Args;
use towline_proto::v1;
use towline_sdk::user::UserSpec;
use towline_workspace::images::check_name;
use towline_workspace::session::Command;
use towline_workspace::workspace::{Options, Workspace};
use towline_workspace::{command, preferences, spec};

use super::added::AddedFlags;
use super::creation::{DevcontainerArgs, WaitArgs};
use super::ports::{AutoPublishArgs, ForwardArgs, PortArgs, refuse_detached};
use super::spec::SpecArgs;
use super::sync::{SyncFlags, volume_advice};
use super::variables::EnvArgs;
use crate::error::Failure;
use crate::gateway;
use crate::output::Printer;
use crate::tunnel::tty::TtyArgs;

const BRANCH_HELP: &str =
    "Work on this git branch in a private sandbox, and bring each commit to it";

/// Arguments of `tow run`.
#[derive(Debug, Default, Args)]
#[command(arg = AddedFlags::branch(BRANCH_HELP))]
pub struct RunArgs {
    /// Sandbox spec flags.
    #[command(flatten)]
    pub spec: SpecArgs,
    /// Devcontainer flags.
    #[command(flatten)]
    pub devcontainer: DevcontainerArgs,
    /// Terminal flags.
    #[command(flatten)]
    pub tty: TtyArgs,
    /// Environment flags.
    #[command(flatten)]
    pub env: EnvArgs,
    /// Port flags.
    #[command(flatten)]
    pub ports: PortArgs,
    /// Automatic port forwarding flags.
    #[command(flatten)]
    pub appear: AutoPublishArgs,
    /// Forwarding flags.
    #[command(flatten)]
    pub forward: ForwardArgs,
    /// Volume and dependency flags.
    #[command(flatten)]
    pub synced: SyncFlags,
    /// Queueing flags.
    #[command(flatten)]
    pub wait: WaitArgs,
    /// Serve the MCP gateway to the command while it runs, at `$TOWLINE_MCP_URL`
    #[arg(long, conflicts_with = "detach")]
    pub mcp: bool,
    /// Create a new sandbox even if this folder has one
    #[arg(long)]
    pub new: bool,
    /// Create a new sandbox and remove it on exit, unless it has unsynced changes
    #[arg(long, conflicts_with = "detach")]
    pub rm: bool,
    /// Run as this user instead of the sandbox's default: USER or USER:GROUP, by name or number
    #[arg(short, long, value_name = "USER")]
    pub user: Option<UserSpec>,
    /// Working directory in the sandbox
    #[arg(short, long, value_name = "DIR")]
    pub workdir: Option<OsString>,
    /// Run this program instead of the image's entrypoint and command; "" runs CMD directly
    #[arg(long, value_name = "PROGRAM")]
    pub entrypoint: Option<OsString>,
    /// Disable file sync
    #[arg(long)]
    pub no_sync: bool,
    /// Run the command in the background and print the sandbox's name
    #[arg(short, long)]
    pub detach: bool,
    /// With -d, start the command again after each move, restore or restart, until it exits
    #[arg(long, requires = "detach")]
    pub restart: bool,
    /// With -d, print the sandbox as JSON; with --job, the job
    #[arg(long)]
    pub json: bool,
    /// Command and arguments; options after it belong to the command
    #[arg(value_name = "CMD", trailing_var_arg = true)]
    pub command: Vec<OsString>,
}

impl RunArgs {
    /// Returns the options of the folder's sandbox.
    pub(crate) fn options(&self, branch: Option<String>) -> Options {
        let mut options = Options::default();
        options.spec = self.spec.options();
        options.devcontainer = self.devcontainer.options();
        options.sync = self.synced.options();
        options.ports.clone_from(&self.ports.publish);
        options.wait = self.wait.wait();
        options.new = self.new;
        options.remove = self.rm;
        options.no_sync = self.no_sync;
        options.initial_upload = true;
        options.branch = branch;
        options
    }

    /// Explains a command that starts with one of `docker run`'s arguments.
    pub(crate) fn check_docker_syntax(&self, printer: &Printer) -> Result<(), Failure> {
        let Some(word) = self.command.first() else { return Ok(()) };

        // `-v HOST:GUEST` parses as `--verbose`, followed by a command with that name.
        if printer.verbose()
            && !Path::new(word).exists()
            && let Some(advice) = volume_advice(word)
        {
            return Err(Failure::usage(advice));
        }

        if let Some(image) =
            word.to_str().filter(|word| word.contains(':') && check_name(word).is_ok())
        {
            printer.caveat(format!(
                "`{image}` is run as a command; `--image {image}` selects an image"
            ));
        }
        Ok(())
    }

    /// Returns the validated command, which starts in `directory` if the sandbox has it.
    pub(crate) async fn command(
        &self,
        workspace: &Workspace<'_>,
        directory: &Path,
    ) -> anyhow::Result<Command> {
        let mut env = workspace.config().variables();
        env.extend(self.env.collect()?);
        if self.mcp {
            env.push(gateway::variable());
        }

        let program = self.entrypoint.iter().filter(|program| !program.is_empty());
        let cwd =
            self.workdir.clone().or_else(|| Some(workspace.path_in_sandbox(directory)?.into()));
        let mut start = v1::ExecStart {
            argv: spec::argv(program.chain(&self.command).cloned().collect()),
            env,
            cwd: cwd.unwrap_or_default().into_vec(),
            terminal: if self.detach { None } else { self.tty.terminal() },
            detached: self.detach,
            main: true,
            restart: self.restart,
            stdin_closed: self.detach,
            no_entrypoint: self.entrypoint.is_some(),
            preferences: Some(preferences::current()),
            job_control: self.tty.job_control(),
            ..Default::default()
        };
        if let Some(user) = &self.user {
            user.apply(&mut start);
        }

        command::check(&start)?;
        if start.argv.is_empty() && start.no_entrypoint {
            let failure = Failure::usage("an empty --entrypoint needs a command");
            return Err(failure.hint("`tow run --entrypoint \"\" -- CMD…`").into());
        }
        refuse_detached(&self.forward, self.detach)?;
        if start.argv.is_empty() && workspace.uses_local_image().await {
            let failure = Failure::usage("the local image has no default command");
            return Err(failure.hint("`tow run -- CMD…`, or `tow shell`").into());
        }

        let mut command = Command::new(start);
        command.forwards = self.forward.forwards();
        command.auto_publish = !self.detach && !self.appear.no_auto_publish;
        command.forwards.check().await?;
        Ok(command)
    }
}
