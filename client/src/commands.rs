//! The `tow` subcommands, one module each. A command parses its arguments, calls a library and
//! prints. It imports no other command.

pub mod access;
pub mod agent;
pub mod apply;
pub mod approve;
pub mod attach;
pub mod audit;
pub mod build;
pub mod checkpoint;
pub mod completions;
pub mod console;
pub mod context;
pub mod cp;
pub mod create;
pub mod daemon;
pub mod df;
pub mod diff;
pub mod disk;
pub mod docker;
pub mod doctor;
pub mod down;
pub mod e2b;
pub mod events;
pub mod exec;
pub mod fan;
pub mod fork;
pub mod help;
pub mod image;
pub mod init;
pub mod inspect;
pub mod key;
pub mod keys;
pub mod kill;
pub mod login;
pub mod logs;
pub mod ls;
pub mod mcp;
pub mod member;
pub mod move_sandbox;
pub mod node;
pub mod offer;
pub mod pause;
pub mod policy;
pub mod pool;
pub mod ports;
pub mod project;
pub mod prune;
pub mod ps;
pub mod queue;
pub mod quota;
pub mod resize;
pub mod restart;
pub mod restore;
pub mod rm;
pub mod run;
pub mod save;
pub mod secret;
pub mod service;
pub mod share;
pub mod shell;
mod short_exec_id;
pub mod sleep;
pub mod ssh_config;
pub mod ssh_proxy;
pub mod start;
pub mod stats;
pub mod status;
pub mod stop;
pub mod support_bundle;
pub mod sync;
pub mod token;
pub mod top;
pub mod ttl;
pub mod up;
pub mod usage;
pub mod version;
#[doc(hidden)] // internal
pub mod wait;
pub mod why;

use crate::args::AddedFlags;
use crate::cli::{self, Cli, Verb};
#[doc(hidden)]
pub use crate::env::Env;
use crate::error::Outcome;

/// Runs the parsed command line.
pub async fn run(cli: Cli, env: Env) -> Outcome {
    run_with(cli, AddedFlags::default(), env).await
}

/// Like [`run()`], with the flags for which [`Cli`] has no field.
pub(crate) async fn run_with(mut cli: Cli, flags: AddedFlags, env: Env) -> Outcome {
    crate::env::select_project(cli.project.as_deref())?;
    if let Some(start) = &flags.exec_start {
        let (exec, sandbox_name) = match &mut cli.verb {
            Verb::Attach(args) => (&mut args.exec, args.name.as_ref()),
            Verb::Kill(args) => (&mut args.exec, args.names.first()),
            Verb::Logs(args) => (&mut args.exec, Some(&args.name)),
            _ => unreachable!("no other command has `--exec`"),
        };
        short_exec_id::complete(exec, start, sandbox_name, &env).await?;
    }

    match cli.verb {
        Verb::Up(args) => up::run(args, flags.process_hosts, &env).await,
        Verb::Down(args) => down::run(args, &env).await,
        Verb::Status(args) => status::run(args, &env).await,
        Verb::Console(args) => console::run(args, &env).await,
        Verb::Run(args) if flags.job => run::submit(*args, flags.branch, &env).await,
        Verb::Run(args) => run::run(*args, flags.branch, &env).await,
        Verb::Agent(args) => agent::run(*args, flags.branch, &env).await,
        Verb::Create(args) => create::run(*args, &env).await,
        Verb::Exec(args) => exec::run(*args, &env).await,
        Verb::Shell(args) => shell::run(*args, &env).await,
        Verb::Attach(args) => attach::run(args, &env).await,
        Verb::Ls(args) => ls::run(args, &env).await,
        Verb::Ps(args) => ps::run(args, cli.quiet, &env).await,
        Verb::Usage(args) => usage::run(args, &env).await,
        Verb::Stats(args) => stats::run(args, &env).await,
        Verb::Top(args) => top::run(args, &env).await,
        Verb::Kill(args) => kill::run(args, &env).await,
        Verb::Wait(args) => wait::run(args, &env).await,
        Verb::Help(args) => help::run(&args, cli::command_with_all_help(), cli::check),
        Verb::Images(args) => image::run(image::ImageVerb::Ls(args), &env).await,
        Verb::Pull(args) => image::run(image::ImageVerb::Pull(args), &env).await,
        Verb::Push(args) => image::run(image::ImageVerb::Push(args), &env).await,
        Verb::Inspect(args) => inspect::run(args, &env).await,
        Verb::Logs(args) => logs::run(args, &env).await,
        Verb::Diff(args) => diff::run(args, &env).await,
        Verb::Apply(args) => apply::run(args, flags.squash, &env).await,
        Verb::Save(args) => save::run(*args, &env).await,
        Verb::Build(args) => build::run(*args, &env).await,
        Verb::Docker(args) => docker::run(*args, &env).await,
        Verb::Cp(args) => cp::run(args, &env).await,
        Verb::Ports(args) => ports::run(args, &env).await,
        Verb::Share(args) => share::run(args, &env).await,
        Verb::SshConfig(args) => ssh_config::run(&args, &env),
        Verb::SshProxy(args) => ssh_proxy::run(args, &env).await,
        Verb::Why(args) => why::run(args, &env).await,
        Verb::Offer(args) => offer::run(*args, &env).await,
        Verb::Events(args) => events::run(args, &env).await,
        Verb::Trace(args) => events::trace(args, &env).await,
        Verb::Sync(args) => sync::run(args, &env).await,
        Verb::Pause(args) => pause::pause(args, &env).await,
        Verb::Resume(args) => pause::resume(args, &env).await,
        Verb::Sleep(args) => sleep::run(args, &env).await,
        Verb::Fork(args) => fork::run(args, &env).await,
        Verb::Fan(args) => fan::run(*args, flags, &env).await,
        Verb::Checkpoint(args) => checkpoint::run(args, &env).await,
        Verb::Restore(args) => restore::run(args, &env).await,
        Verb::Move(args) => move_sandbox::run(*args, &env).await,
        Verb::Disk(args) => disk::run(args, &env).await,
        Verb::Stop(args) => stop::run(args, &env).await,
        Verb::Start(args) => start::run(args, &env).await,
        Verb::Restart(args) => restart::run(args, &env).await,
        Verb::Init(args) => init::run(&args, &env),
        Verb::Rmi(args) => image::run(image::ImageVerb::Rm(args), &env).await,
        Verb::ImageNames(args) => image::print_names(&args, &env).await,
        Verb::Resize(args) => resize::run(args, &env).await,
        Verb::Rm(args) => rm::run(args, &env).await,
        Verb::Prune(args) => prune::run(args, &env).await,
        Verb::Ttl(args) => ttl::run(args, &env).await,
        Verb::Doctor(_) if flags.cluster => doctor::cluster::run(&env).await,
        Verb::Doctor(args) => doctor::run(args, &env).await,
        Verb::Completions(args) => completions::run(&args),
        Verb::Version(args) => version::run(&args, &env),
        Verb::Image(verb) => image::run(verb, &env).await,
        Verb::Policy(args) => policy::run(args, &env).await,
        Verb::Approve(args) => approve::run(args, &env).await,
        Verb::Mcp(args) => mcp::run(args, flags.branch, cli::check, &env).await,
        Verb::Secret(args) => secret::run(args, &env).await,
        Verb::Service(args) => service::run(args, &env).await,
        Verb::Node(verb) => node::run(verb, &env).await,
        Verb::Pool(verb) => pool::run(verb, &env).await,
        Verb::Df(args) => df::run(args, &env).await,
        Verb::SupportBundle(args) => support_bundle::run(args, &env).await,
        Verb::Project(verb) => project::run(verb, &env).await,
        Verb::Quota(verb) => quota::run(verb, &env).await,
        Verb::Member(verb) => member::run(verb, &env).await,
        Verb::Key(verb) => key::run(verb, &env).await,
        Verb::Keys(verb) => keys::run(verb, &env).await,
        Verb::E2b(verb) => e2b::run(verb, &env).await,
        Verb::Token(verb) => token::run(verb, &env).await,
        Verb::Access(verb) => access::run(verb, &env).await,
        Verb::Audit(verb) => audit::run(verb, &env).await,
        Verb::Login(args) => login::run(args, &env).await,
        Verb::Context(verb) => context::run(verb, &env),
        Verb::Daemon(args) => daemon::run(args, &env).await,
    }
}
