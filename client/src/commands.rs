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
pub mod why;

use crate::cli::{self, Cli, Verb};
#[doc(hidden)]
pub use crate::env::Env;
use crate::error::Outcome;

/// Runs the parsed command line.
pub async fn run(cli: Cli, env: Env) -> Outcome {
    crate::env::select_project(cli.project.as_deref())?;
    match cli.verb {
        Verb::Up(args) => up::run(args, &env).await,
        Verb::Down(args) => down::run(args, &env).await,
        Verb::Status(args) => status::run(args, &env).await,
        Verb::Console(args) => Box::pin(console::run(args, &env)).await,
        Verb::Run(args) => Box::pin(run::run(*args, &env)).await,
        Verb::Agent(args) => Box::pin(agent::run(*args, &env)).await,
        Verb::Create(args) => Box::pin(create::run(*args, &env)).await,
        Verb::Exec(args) => Box::pin(exec::run(*args, &env)).await,
        Verb::Shell(args) => Box::pin(shell::run(*args, &env)).await,
        Verb::Attach(args) => Box::pin(attach::run(args, &env)).await,
        Verb::Ls(args) => ls::run(args, &env).await,
        Verb::Ps(args) => ps::run(args, cli.quiet, &env).await,
        Verb::Usage(args) => Box::pin(usage::run(args, &env)).await,
        Verb::Stats(args) => Box::pin(stats::run(args, &env)).await,
        Verb::Top(args) => Box::pin(top::run(args, &env)).await,
        Verb::Kill(args) => Box::pin(kill::run(args, &env)).await,
        Verb::Help(args) => help::run(&args, cli::command_with_all_help(), cli::check),
        Verb::Images(args) => image::run(image::ImageVerb::Ls(args), &env).await,
        Verb::Pull(args) => image::run(image::ImageVerb::Pull(args), &env).await,
        Verb::Push(args) => image::run(image::ImageVerb::Push(args), &env).await,
        Verb::Inspect(args) => inspect::run(args, &env).await,
        Verb::Logs(args) => Box::pin(logs::run(args, &env)).await,
        Verb::Diff(args) => Box::pin(diff::run(args, &env)).await,
        Verb::Apply(args) => Box::pin(apply::run(args, &env)).await,
        Verb::Save(args) => Box::pin(save::run(*args, &env)).await,
        Verb::Build(args) => Box::pin(build::run(*args, &env)).await,
        Verb::Docker(args) => Box::pin(docker::run(*args, &env)).await,
        Verb::Cp(args) => Box::pin(cp::run(args, &env)).await,
        Verb::Ports(args) => Box::pin(ports::run(args, &env)).await,
        Verb::Share(args) => Box::pin(share::run(args, &env)).await,
        Verb::SshConfig(args) => ssh_config::run(&args, &env),
        Verb::SshProxy(args) => Box::pin(ssh_proxy::run(args, &env)).await,
        Verb::Why(args) => Box::pin(why::run(args, &env)).await,
        Verb::Offer(args) => offer::run(*args, &env).await,
        Verb::Events(args) => Box::pin(events::run(args, &env)).await,
        Verb::Trace(args) => Box::pin(events::trace(args, &env)).await,
        Verb::Sync(args) => Box::pin(sync::run(args, &env)).await,
        Verb::Pause(args) => pause::pause(args, &env).await,
        Verb::Resume(args) => pause::resume(args, &env).await,
        Verb::Sleep(args) => Box::pin(sleep::run(args, &env)).await,
        Verb::Fork(args) => Box::pin(fork::run(args, &env)).await,
        Verb::Fan(args) => Box::pin(fan::run(*args, &env)).await,
        Verb::Checkpoint(args) => Box::pin(checkpoint::run(args, &env)).await,
        Verb::Restore(args) => Box::pin(restore::run(args, &env)).await,
        Verb::Move(args) => Box::pin(move_sandbox::run(*args, &env)).await,
        Verb::Disk(args) => Box::pin(disk::run(args, &env)).await,
        Verb::Stop(args) => stop::run(args, &env).await,
        Verb::Start(args) => start::run(args, &env).await,
        Verb::Restart(args) => Box::pin(restart::run(args, &env)).await,
        Verb::Init(args) => init::run(&args, &env),
        Verb::Rmi(args) => image::run(image::ImageVerb::Rm(args), &env).await,
        Verb::ImageNames(args) => image::print_names(&args, &env).await,
        Verb::Resize(args) => resize::run(args, &env).await,
        Verb::Rm(args) => rm::run(args, &env).await,
        Verb::Prune(args) => Box::pin(prune::run(args, &env)).await,
        Verb::Ttl(args) => ttl::run(args, &env).await,
        Verb::Doctor(args) => doctor::run(args, &env).await,
        Verb::Completions(args) => completions::run(&args),
        Verb::Version(args) => version::run(&args, &env),
        Verb::Image(verb) => image::run(verb, &env).await,
        Verb::Policy(args) => Box::pin(policy::run(args, &env)).await,
        Verb::Approve(args) => Box::pin(approve::run(args, &env)).await,
        Verb::Mcp(args) => Box::pin(mcp::run(args, cli::check, &env)).await,
        Verb::Secret(args) => Box::pin(secret::run(args, &env)).await,
        Verb::Service(args) => Box::pin(service::run(args, &env)).await,
        Verb::Node(verb) => node::run(verb, &env).await,
        Verb::Pool(verb) => pool::run(verb, &env).await,
        Verb::Df(args) => df::run(args, &env).await,
        Verb::SupportBundle(args) => support_bundle::run(args, &env).await,
        Verb::Project(verb) => project::run(verb, &env).await,
        Verb::Quota(verb) => quota::run(verb, &env).await,
        Verb::Member(verb) => member::run(verb, &env).await,
        Verb::Key(verb) => Box::pin(key::run(verb, &env)).await,
        Verb::Keys(verb) => Box::pin(keys::run(verb, &env)).await,
        Verb::E2b(verb) => e2b::run(verb, &env).await,
        Verb::Token(verb) => token::run(verb, &env).await,
        Verb::Access(verb) => access::run(verb, &env).await,
        Verb::Audit(verb) => Box::pin(audit::run(verb, &env)).await,
        Verb::Login(args) => login::run(args, &env).await,
        Verb::Context(verb) => context::run(verb, &env),
        Verb::Daemon(args) => daemon::run(args, &env).await,
    }
}
