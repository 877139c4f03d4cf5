//! The command tree and the global options.
//!
//! Each command's own arguments are in its file in `commands/`. `conventions.rs` adds what all
//! commands have in common, `headings.rs` groups long help, and `habits.rs` explains the commands that
//! `tow` does not have.

mod complete;
mod conventions;
mod examples;
mod frequent;
mod groups;
mod habits;
mod headings;
mod projects;
#[cfg(test)]
mod reference;
#[cfg(test)]
mod rules;
mod spellings;

use std::ffi::OsString;

use clap::{ArgMatches, Command, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use clap_complete::CompleteEnv;

use crate::args::{AddedFlags, COMPLETE_VARIABLE, for_question};
use crate::commands;
use conventions::CommandLine;

/// Run commands in remote microVM sandboxes as if they were local
#[derive(Debug, Parser)]
#[command(name = "tow", version, propagate_version = true, disable_help_subcommand = true)]
pub struct Cli {
    /// Show more detailed output
    #[arg(short, long, global = true, help_heading = headings::GLOBAL)]
    pub verbose: bool,
    /// Print only results and errors
    #[arg(short, long, global = true, help_heading = headings::GLOBAL)]
    pub quiet: bool,
    /// Use this context instead of the current one
    #[arg(long, global = true, value_name = "NAME", help_heading = headings::GLOBAL)]
    pub context: Option<String>,
    /// The value of the `--project` that `projects.rs` adds to commands.
    #[arg(skip)]
    pub project: Option<String>,
    /// The command to run.
    #[command(subcommand)]
    pub verb: Verb,
}

/// The top-level commands.
#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Start a cluster on this machine, or on others with --host
    #[command(after_help = examples::UP, arg = AddedFlags::host_isolation())]
    Up(commands::up::UpArgs),
    /// Stop the embedded cluster or a --host, keeping sandboxes' disks
    Down(commands::down::DownArgs),
    /// Show the health of the cluster
    Status(commands::status::StatusArgs),
    /// Show the disk usage of nodes
    Df(commands::df::DfArgs),
    /// Run a command in this folder's sandbox
    #[command(after_help = examples::RUN, arg = AddedFlags::job())]
    Run(Box<commands::run::RunArgs>),
    /// Write a towline.toml that suits this folder
    Init(commands::init::InitArgs),
    /// Run a coding agent in a sandbox for this folder
    #[command(after_help = examples::AGENT)]
    Agent(Box<commands::agent::AgentArgs>),
    /// Create a sandbox and print its name
    #[command(after_help = examples::CREATE)]
    Create(Box<commands::create::CreateArgs>),
    /// Run a command in a running sandbox
    #[command(after_help = examples::EXEC)]
    Exec(Box<commands::exec::ExecArgs>),
    /// Open a shell in a sandbox
    #[command(after_help = examples::SHELL)]
    Shell(Box<commands::shell::ShellArgs>),
    /// Attach to a running command
    Attach(commands::attach::AttachArgs),
    /// List sandboxes; with -q, only their names
    Ls(commands::ls::LsArgs),
    /// List running sandboxes; with -q, only their names
    Ps(commands::ps::PsArgs),
    /// Show the CPU, memory and disk usage of sandboxes
    Stats(commands::stats::StatsArgs),
    /// Show resource usage by sandbox or project
    Usage(commands::usage::UsageArgs),
    /// List the processes or the commands in a sandbox
    Top(commands::top::TopArgs),
    /// Show detailed information about sandboxes
    Inspect(commands::inspect::InspectArgs),
    /// Show the output of a sandbox's main command, or of another
    #[command(after_help = examples::LOGS)]
    Logs(commands::logs::LogsArgs),
    /// Copy files to and from a sandbox
    #[command(after_help = examples::CP)]
    Cp(commands::cp::CpArgs),
    /// List the files that a sandbox has changed in its image
    #[command(after_help = examples::DIFF)]
    Diff(commands::diff::DiffArgs),
    /// Merge a fork's or private sandbox's changes into the folder
    #[command(after_help = examples::APPLY)]
    Apply(commands::apply::ApplyArgs),
    /// Save a sandbox as an image
    #[command(after_help = examples::SAVE)]
    Save(Box<commands::save::SaveArgs>),
    /// Build an image from a Dockerfile, in a sandbox
    #[command(after_help = examples::BUILD)]
    Build(Box<commands::build::BuildArgs>),
    /// Serve a sandbox's Docker daemon to this machine's Docker tools
    #[command(after_help = examples::DOCKER)]
    Docker(Box<commands::docker::DockerArgs>),
    /// List, publish and unpublish a sandbox's ports
    #[command(after_help = examples::PORTS)]
    Ports(commands::ports::PortsArgs),
    /// Print a preview URL for a sandbox's port, or manage previews
    #[command(after_help = examples::SHARE)]
    Share(commands::share::ShareArgs),
    /// Set up ssh, scp, sftp and editors to reach sandboxes as NAME.tow
    #[command(after_help = examples::SSH_CONFIG)]
    SshConfig(commands::ssh_config::SshConfigArgs),
    /// Serve SSH for a sandbox on standard input and output
    #[command(hide = true)]
    SshProxy(commands::ssh_proxy::SshProxyArgs),
    /// Explain a sandbox's state and show blocked connections
    #[command(mut_args = for_question)]
    Why(commands::why::WhyArgs),
    /// Show how many sandboxes the cluster has capacity for
    #[command(mut_args = for_question)]
    Offer(Box<commands::offer::OfferArgs>),
    /// Show a sandbox's events
    #[command(after_help = examples::EVENTS)]
    Events(commands::events::EventsArgs),
    /// Show a sandbox's commands, processes, files and hosts
    #[command(after_help = examples::TRACE)]
    Trace(commands::events::TraceArgs),
    /// Sync this folder now, or inspect and control its file sync
    #[command(after_help = examples::SYNC)]
    Sync(commands::sync::SyncArgs),
    /// Pause sandboxes, keeping their memory
    Pause(commands::pause::PauseArgs),
    /// Resume paused sandboxes
    Resume(commands::pause::PauseArgs),
    /// Put sandboxes to sleep until they are used again
    #[command(after_help = examples::SLEEP)]
    Sleep(commands::sleep::SleepArgs),
    /// Clone a running sandbox, including its memory and disk
    #[command(after_help = examples::FORK)]
    Fork(commands::fork::ForkArgs),
    /// Run and compare several attempts in copies of a sandbox
    #[command(after_help = examples::FAN)]
    Fan(Box<commands::fan::FanArgs>),
    /// Save a sandbox's disks as a checkpoint, or manage checkpoints
    #[command(after_help = examples::CHECKPOINT)]
    Checkpoint(commands::checkpoint::CheckpointArgs),
    /// Take a sandbox's disks back to a checkpoint
    #[command(after_help = examples::RESTORE)]
    Restore(commands::restore::RestoreArgs),
    /// Move a sandbox with its disks; its processes end
    #[command(after_help = examples::MOVE)]
    Move(Box<commands::move_sandbox::MoveArgs>),
    /// Manage named disks, which outlive sandboxes
    #[command(after_help = examples::DISK)]
    Disk(commands::disk::DiskArgs),
    /// Stop sandboxes, keeping their disks
    Stop(commands::stop::StopArgs),
    /// Stop sandboxes at once, or signal or end a command
    #[command(after_help = examples::KILL)]
    Kill(commands::kill::KillArgs),
    /// Start stopped sandboxes
    Start(commands::start::StartArgs),
    /// Stop sandboxes and start them again
    Restart(commands::restart::RestartArgs),
    /// Change the CPUs, memory, disk size or GPUs of a sandbox
    Resize(commands::resize::ResizeArgs),
    /// Remove sandboxes and their disks
    Rm(commands::rm::RmArgs),
    /// Remove stopped sandboxes and unused images
    Prune(commands::prune::PruneArgs),
    /// Show or change when a sandbox stops automatically
    #[command(name = "timeout", alias = "ttl")]
    Ttl(commands::ttl::TtlArgs),
    /// Check this machine for problems and help to fix them
    Doctor(commands::doctor::DoctorArgs),
    /// Collect versions, settings, health and logs, without secrets
    SupportBundle(commands::support_bundle::SupportBundleArgs),
    /// Print a shell completion script
    Completions(commands::completions::CompletionsArgs),
    /// Show version information
    Version(commands::version::VersionArgs),
    /// Show the help of a command, or with --all list every command
    Help(commands::help::HelpArgs),
    /// List images (same as `tow image ls`)
    Images(commands::image::ImageLsArgs),
    /// The names of images, which `tow images -q` prints.
    #[command(skip)]
    ImageNames(commands::image::ImageLsArgs),
    /// Remove images (same as `tow image rm`)
    Rmi(commands::image::ImageNamesArgs),
    /// Pull an image from a registry (same as `tow image pull`)
    Pull(commands::image::pull::PullArgs),
    /// Push an image to a registry (same as `tow image push`)
    Push(commands::image::push::PushArgs),
    /// Manage images
    #[command(subcommand, after_help = examples::IMAGE)]
    Image(commands::image::ImageVerb),
    /// Manage the rules for what sandboxes may reach, read and spend
    #[command(after_help = examples::POLICY)]
    Policy(commands::policy::PolicyArgs),
    /// Approve a connection that a policy's `ask` rule holds
    #[command(after_help = examples::APPROVE)]
    Approve(commands::approve::ApproveArgs),
    /// Manage databases and other servers beside a sandbox
    #[command(after_help = examples::SERVICE)]
    Service(commands::service::ServiceArgs),
    /// Manage credentials that sandboxes use without seeing them
    #[command(after_help = examples::SECRET)]
    Secret(commands::secret::SecretArgs),
    /// Give coding agents sandboxes and tools over MCP
    #[command(after_help = examples::MCP)]
    Mcp(commands::mcp::McpArgs),
    /// Use the cluster with E2B's SDKs
    #[command(subcommand, after_help = examples::E2B)]
    E2b(commands::e2b::E2bVerb),
    /// Manage nodes
    #[command(subcommand)]
    Node(commands::node::NodeVerb),
    /// Manage node pools
    #[command(subcommand, after_help = examples::POOL)]
    Pool(commands::pool::PoolVerb),
    /// Manage projects and their users
    #[command(subcommand, after_help = examples::PROJECT)]
    Project(commands::project::ProjectVerb),
    /// Manage project quotas
    #[command(subcommand)]
    Quota(commands::quota::QuotaVerb),
    /// Manage control plane members
    #[command(subcommand)]
    Member(commands::member::MemberVerb),
    /// Export or rotate the key that signs the project's images
    #[command(subcommand, after_help = examples::KEY)]
    Key(commands::key::KeyVerb),
    /// Rotate the cluster's CA and ticket key
    #[command(subcommand, name = "ca", alias = "keys")]
    Keys(commands::keys::KeysVerb),
    /// Manage join tokens, and scoped tokens for agents and CI
    #[command(subcommand)]
    Token(commands::token::TokenVerb),
    /// Manage roles and access to the cluster
    #[command(subcommand)]
    Access(commands::access::AccessVerb),
    /// List, export and verify the audit log
    #[command(subcommand, after_help = examples::AUDIT)]
    Audit(commands::audit::AuditVerb),
    /// Log in to a cluster with a join token or single sign-on
    #[command(after_help = examples::LOGIN)]
    Login(commands::login::LoginArgs),
    /// Open the web console
    #[command(after_help = examples::CONSOLE)]
    Console(commands::console::ConsoleArgs),
    /// Manage contexts (the clusters known to this machine)
    #[command(subcommand)]
    Context(commands::context::ContextVerb),
    /// Run the client's background daemon
    #[command(hide = true)]
    Daemon(commands::daemon::DaemonArgs),
    /// Wait for jobs or detached commands, and exit with their status
    #[command(after_help = examples::WAIT)]
    Wait(commands::wait::WaitArgs),
}

impl Verb {
    /// Whether `tow` exits with a remote command's exit code, and so with 125 for its own failures.
    pub fn carries_a_command(&self) -> bool {
        matches!(
            self,
            Self::Run(_)
                | Self::Agent(_)
                | Self::Exec(_)
                | Self::Shell(_)
                | Self::Attach(_)
                | Self::Docker(_)
                | Self::Wait(_)
        )
    }

    /// Whether `--json` was given.
    pub fn json(&self) -> bool {
        match self {
            Self::Up(args) => args.json,
            Self::Down(args) => args.json,
            Self::Status(args) => args.json,
            Self::Console(args) => args.json,
            Self::Run(args) => args.json,
            Self::Agent(args) => args.run.json,
            Self::Create(args) => args.json,
            Self::Ls(args) => args.json,
            Self::Ps(args) => args.json,
            Self::Stats(args) => args.json,
            Self::Usage(args) => args.json,
            Self::Top(args) => args.json,
            Self::Kill(args) => args.json,
            Self::Wait(args) => args.json,
            Self::Images(args) => args.json,
            Self::Pull(args) => args.json,
            Self::Push(args) => args.json,
            Self::Inspect(args) => args.json,
            Self::Diff(args) => args.json,
            Self::Apply(args) => args.json,
            Self::Save(args) => args.json,
            Self::Build(args) => args.json,
            Self::Ports(args) => args.json,
            Self::Share(args) => args.json,
            Self::Logs(args) => args.json,
            Self::Why(args) => args.json,
            Self::Offer(args) => args.json,
            Self::Events(args) => args.json,
            Self::Trace(args) => args.json,
            Self::Mcp(commands::mcp::McpArgs { verb: commands::mcp::McpVerb::Login(args) }) => {
                args.json
            }
            Self::Mcp(commands::mcp::McpArgs { verb: commands::mcp::McpVerb::Catalog(args) }) => {
                args.json
            }
            Self::Sync(args) => args.json,
            Self::Pause(args) | Self::Resume(args) => args.json,
            Self::Sleep(args) => args.json,
            Self::Fork(args) => args.json,
            Self::Fan(args) => args.json,
            Self::Checkpoint(args) => args.json,
            Self::Restore(args) => args.json,
            Self::Move(args) => args.json,
            Self::Disk(args) => args.json,
            Self::Stop(args) => args.json,
            Self::Start(args) => args.json,
            Self::Restart(args) => args.json,
            Self::Init(args) => args.json,
            Self::Rmi(args) => args.json,
            Self::Resize(args) => args.json,
            Self::Rm(args) => args.json,
            Self::Prune(args) => args.json,
            Self::Ttl(args) => args.json,
            Self::Df(args) => args.json,
            Self::SupportBundle(args) => args.json,
            Self::Doctor(args) => args.json,
            Self::Version(args) => args.json,
            Self::Policy(args) => args.json,
            Self::Approve(args) => args.json,
            Self::Secret(args) => args.json,
            Self::Service(args) => args.json,
            Self::Image(verb) => verb.json(),
            Self::Node(verb) => verb.json(),
            Self::Pool(verb) => verb.json(),
            Self::Project(verb) => verb.json(),
            Self::Quota(verb) => verb.json(),
            Self::Audit(verb) => verb.json(),
            Self::Member(verb) => verb.json(),
            Self::Key(verb) => verb.json(),
            Self::Keys(verb) => verb.json(),
            Self::Token(verb) => verb.json(),
            Self::E2b(verb) => verb.json(),
            Self::Access(verb) => verb.json(),
            Self::Context(verb) => verb.json(),
            _ => false,
        }
    }
}

/// Returns the command tree. Its help lists the daily commands.
pub(crate) fn command() -> Command {
    let root = headings::apply(conventions::apply(Cli::command()));
    let template = groups::short_help(&root);
    root.help_template(template)
}

/// Like [`command`], with a help that lists every command.
pub(crate) fn command_with_all_help() -> Command {
    let root = command();
    let template = groups::full_help(&root);
    root.help_template(template)
}

/// Prints completions if a shell has asked for them, and returns whether it has.
pub(crate) fn complete(args: &[OsString]) -> Result<bool, clap::Error> {
    let completer = CompleteEnv::with_factory(|| complete::add_candidates(command()));
    let directory = std::env::current_dir().ok();
    completer.var(COMPLETE_VARIABLE).try_complete(args, directory.as_deref())
}

/// Parses the command line. Fails if it has a flag for which [`Cli`] has no field.
pub fn parse(args: impl IntoIterator<Item = OsString>) -> Result<Cli, clap::Error> {
    let (cli, flags) = parse_all(args)?;
    if flags != AddedFlags::default() {
        let text = "only `towline_client::main` takes this `--branch`, `--squash`, `--job`, \
                    `--cluster`, `--isolation` or shortened `--exec`\n";
        return Err(clap::Error::raw(clap::error::ErrorKind::UnknownArgument, text));
    }
    Ok(cli)
}

/// Parses the command line, including the flags for which [`Cli`] has no field.
pub(crate) fn parse_all(
    args: impl IntoIterator<Item = OsString>,
) -> Result<(Cli, AddedFlags), clap::Error> {
    let args: Vec<OsString> = args.into_iter().collect();
    let line = CommandLine::new(&args);

    let small_tree = frequent::tree(line.command(0));
    let mut matches = match small_tree.map(|mut tree| match_words(&mut tree, &args)) {
        Some(Ok(matches)) => matches,
        _ => match_words(&mut command(), &args)
            .map_err(|error| habits::explain(&command(), &line, &error).unwrap_or(error))?,
    };

    let project = projects::selected(&matches);
    let flags = AddedFlags::of(&matches);
    let mut cli =
        Cli::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut command()))?;
    cli.project = project;

    // As in Docker, `-q` after `ls` or `images` prints only the names.
    if line.has_own_quiet() && !cli.verb.json() {
        cli.verb = match cli.verb {
            Verb::Ls(args) if !args.watch => Verb::Ls(commands::ls::LsArgs { names: true, ..args }),
            Verb::Images(args) | Verb::Image(commands::image::ImageVerb::Ls(args))
                if !args.overdue =>
            {
                Verb::ImageNames(args)
            }
            verb => verb,
        };
    }

    Ok((cli, flags))
}

/// Matches a command line against a tree of commands.
fn match_words(tree: &mut Command, args: &[OsString]) -> Result<ArgMatches, clap::Error> {
    // A first parse shows whether the line uses one of the alternative forms in `conventions.rs`.
    let matches = tree.try_get_matches_from_mut(args);
    match CommandLine::new(args).rewrite(matches.as_ref()) {
        Some(rewritten) => tree.try_get_matches_from_mut(rewritten),
        None => matches,
    }
}

/// Parses the words after `tow`, and returns only the error.
pub(crate) fn check(words: &[String]) -> Result<(), clap::Error> {
    parse_all(["tow".into()].into_iter().chain(words.iter().map(Into::into))).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_error(args: &[&str]) -> String {
        let args = ["tow"].iter().chain(args).map(OsString::from);
        parse(args).unwrap_err().to_string()
    }

    #[test]
    fn a_typo_or_a_program_gets_the_command_that_was_meant() {
        for (line, hint) in [
            ("rnu -- make", "hint: did you mean `tow run -- make`?"),
            ("chekpoint", "hint: did you mean `tow checkpoint`?"),
            ("insp web", "hint: did you mean `tow inspect web`?"),
            ("pytest -x", "`tow run -- pytest -x` runs it"),
            ("sh", "hint: `tow run -- sh` runs it"),
            ("./build.sh", "hint: `tow run -- ./build.sh` runs it"),
            ("exec ls", "hint: `tow exec -- ls` runs it"),
            ("image pul", "similar subcommand"),
        ] {
            let words: Vec<String> = line.split(' ').map(Into::into).collect();
            let error = check(&words).unwrap_err();
            assert!(error.to_string().contains(hint), "{line}: {error}");
            assert_eq!(error.exit_code(), 2);
        }
    }

    #[test]
    fn the_command_tree_is_valid() {
        command().debug_assert();
    }

    #[test]
    fn flags_after_the_command_belong_to_the_command() {
        for (line, words, is_removed) in [
            ("run pytest -x --rm -v --help", "pytest -x --rm -v --help", false),
            ("run --rm -it -e A=1 cargo test -- -q", "cargo test -- -q", true),
            ("run --rm -- --odd -- x", "--odd -- x", true),
            ("run --rm --", "", true),
            ("exec -it web ls -v -- x", "ls -v -- x", false),
            ("exec web -u root -- ls -v", "ls -v", false),
        ] {
            let cli = parse(format!("tow {line}").split(' ').map(OsString::from)).unwrap();
            let (command, rm) = match cli.verb {
                Verb::Run(args) => (args.command, args.rm),
                Verb::Exec(args) => (args.command, false),
                other => panic!("{other:?}"),
            };
            assert_eq!(command, words.split_whitespace().collect::<Vec<_>>(), "{line}");
            assert_eq!((rm, cli.verbose, cli.quiet), (is_removed, false, false), "{line}");
        }
    }

    #[test]
    fn a_misspelled_flag_gets_a_suggestion() {
        let text = parse_error(&["run", "--memori", "1g", "--", "true"]);
        assert!(text.contains("--memory"), "{text}");
    }

    #[test]
    fn help_is_as_reviewed() {
        insta::assert_snapshot!(command().render_long_help().to_string());
    }

    #[test]
    fn help_of_all_commands_is_as_reviewed() {
        insta::assert_snapshot!(command_with_all_help().render_help().to_string());
    }

    #[test]
    fn help_of_run_is_as_reviewed() {
        let mut tree = command();
        let run = tree.find_subcommand_mut("run").unwrap();
        insta::assert_snapshot!(run.render_help().to_string());
    }
}
