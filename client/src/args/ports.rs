//! The flags that forward ports and local services.

use clap::{Args, ValueEnum};
use towline_workspace::forward::{Forwards, Reverse, parse_reverse};
use towline_workspace::ports::{PortSpec, parse};

use crate::error::Failure;

/// Flags that publish ports.
#[derive(Debug, Clone, Default, Args)]
pub struct PortArgs {
    /// Publish a sandbox port on this machine: PORT, HOSTPORT:PORT or ADDRESS:HOSTPORT:PORT; append
    /// /udp for UDP
    #[arg(short, long, value_name = "[HOST:]PORT", value_parser = parse)]
    pub publish: Vec<PortSpec>,
}

/// The flag that controls automatic port forwarding.
#[derive(Debug, Clone, Copy, Default, Args)]
pub struct AutoPublishArgs {
    /// Disable automatic port forwarding
    #[arg(long)]
    pub no_auto_publish: bool,
}

/// A local service that `--forward` can expose.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ForwardKind {
    /// The SSH agent at SSH_AUTH_SOCK
    SshAgent,
}

/// Flags that expose local services to the sandbox.
#[derive(Debug, Clone, Default, Args)]
pub struct ForwardArgs {
    /// Forward a local service to the command while it runs: `ssh-agent`
    #[arg(long, value_name = "SERVICE", value_enum, hide_possible_values = true)]
    pub forward: Vec<ForwardKind>,
    /// Forward PORT on the sandbox's localhost to port LOCAL on this machine; append /udp for UDP
    #[arg(long, value_name = "[LOCAL:]PORT", value_parser = parse_reverse)]
    pub reverse: Vec<Reverse>,
}

impl ForwardArgs {
    pub(crate) fn forwards(&self) -> Forwards {
        let mut forwards = Forwards::default();
        forwards.ssh_agent = self.forward.contains(&ForwardKind::SshAgent);
        forwards.reverse.clone_from(&self.reverse);
        forwards
    }
}

/// Rejects forwarding for a detached command, which outlives this `tow` process.
pub fn refuse_detached(args: &ForwardArgs, detach: bool) -> anyhow::Result<()> {
    if !detach {
        return Ok(());
    }

    let flag = if !args.forward.is_empty() {
        "--forward"
    } else if !args.reverse.is_empty() {
        "--reverse"
    } else {
        return Ok(());
    };
    let text = format!("`{flag}` cannot be used with `-d`: forwarding ends when `tow` exits");
    Err(Failure::usage(text).into())
}
