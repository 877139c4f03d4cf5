//! `tow agent`: runs a coding agent, as a `tow run` whose flags come from the agent's data file.

mod servers;

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::Args;
use serde::Serialize;
use towline_proto::signal;
use towline_proto::v1::exit_status::How;
use towline_sdk::human;
use towline_workspace::agent::definition::{self, Agent};
use towline_workspace::agent::plan::{AgentOptions, plan};
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::command::outcome::Ended;
use towline_workspace::folder::ProjectFolder;
use towline_workspace::workspace::Workspace;
use towline_workspace::{session, user};

use crate::args::{EnvArgs, RunArgs};
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::foreground::{self, Terminal};

/// Arguments of `tow agent`.
#[derive(Debug, Args)]
#[command(mut_arg("command", |it| it.value_name("ARGS").help("Arguments for the agent")))]
#[command(mut_arg("entrypoint", |it| it.help("Run this program instead of the agent")))]
#[command(mut_arg("json", |it| it.help("Print the list of agents, or with -d the sandbox, as JSON")))]
#[command(mut_arg("mcp", |it| it.hide(true)))]
#[command(mut_arg("policy", |it| it.help(POLICY_HELP)))]
pub struct AgentArgs {
    /// claude, codex, copilot, gemini, opencode or one of your own; without it, list the agents
    #[arg(value_name = "AGENT")]
    agent: Option<String>,
    /// Use the agent's own login instead of an API key; the sandbox then holds its token
    #[arg(long, requires = "agent")]
    login: bool,
    /// Install the agent again, to get its latest version
    #[arg(long, requires = "agent", conflicts_with = "no_install")]
    update: bool,
    /// Use the agent that the image has
    #[arg(long)]
    no_install: bool,
    /// Do not copy your settings, instructions and skills
    #[arg(long)]
    no_settings: bool,
    /// Do not give the agent the MCP gateway
    #[arg(long, conflicts_with = "mcp")]
    no_mcp: bool,
    /// Print each command of the agent's start script before it runs
    #[arg(long, requires = "agent", conflicts_with = "entrypoint")]
    trace: bool,
    /// Print the agent's data file
    #[arg(long, requires = "agent")]
    show: bool,
    /// The flags of `tow run`.
    #[command(flatten)]
    pub run: RunArgs,
}

const POLICY_HELP: &str = "Policy that the agent's hosts are added to, such as `dev` for package \
                           registries and git hosts (default: only the agent's hosts)";

pub(super) async fn run(args: AgentArgs, branch: Option<String>, env: &Env) -> Outcome {
    let directory = definition::directory()?;
    let Some(name) = &args.agent else { return list(&directory, env) };

    let working_directory = std::env::current_dir()?;
    let folder = ProjectFolder::find(&working_directory, user::home().as_deref());
    let path = folder.as_ref().ok().map(|folder| folder.path.clone());
    let agent = definition::load(&directory, name, path.as_deref())?;
    if args.show {
        agent.text.lines().try_for_each(|line| env.printer.answer(line))?;
        return Ok(Exit::OK);
    }
    if args.login && agent.definition.login.is_none() {
        return Err(Failure::usage(format!("{name} has no login: its file lacks `[login]`")).into());
    }

    // Unless --entrypoint replaces it, the command is the agent's start script. The shell gets the
    // agent's name as `$0`, and the user's words as the script's arguments.
    let mut flags = RunArgs { mcp: !args.no_mcp && !args.run.detach, ..args.run };
    let runs_agent = flags.entrypoint.is_none();
    if runs_agent {
        let options = if args.trace { "-exc" } else { "-ec" };
        flags.entrypoint = Some("sh".into());
        flags.command.splice(..0, [options, &agent.definition.run, name].map(OsString::from));
    }

    let mut agent_options = AgentOptions::default();
    agent_options.login = args.login;
    agent_options.update = args.update;
    agent_options.no_install = args.no_install;
    agent_options.no_settings = args.no_settings;
    agent_options.user.clone_from(&flags.user);
    // The installation gets only the variables of --env. An env file may come from this folder, which
    // must not influence an installation that other folders share.
    agent_options.install_variables =
        EnvArgs { env: flags.env.env.clone(), ..EnvArgs::default() }.collect()?;

    let folder = if flags.no_sync { folder.ok() } else { Some(folder?) };
    let cluster = Cluster::open(env, Start::Always).await?;
    let mut options = flags.options(branch);
    let lists = if flags.mcp { servers::lists(&agent, path.as_deref()) } else { Vec::new() };
    let launch = plan(&cluster, agent, agent_options, folder.as_ref(), &mut options, env).await?;
    flags.check_docker_syntax(&env.printer)?;
    servers::offer(&lists, path.as_deref(), &options.spec, &cluster, env).await;
    let workspace = Workspace::new(folder, options, env)?.with_agent(launch);
    let command = flags.command(&workspace, &working_directory).await?;

    let sandbox = workspace.find_or_create(&cluster).await?;
    let terminal = Terminal::new(&flags, env);
    let finished = session::run(&workspace, &cluster, &sandbox, &command, &terminal).await?;

    if runs_agent && let Some(failure) = failure(&finished.ended) {
        let advice = if args.trace { "" } else { "; `--trace` shows the commands that start it" };
        env.printer.warning(format!("{name} {failure}{advice}"));
    }
    foreground::report(&cluster, &sandbox, &finished, flags.detach, &terminal).await
}

/// Describes how the agent failed, unless the user asked it to end. Neither a failed step under `sh -e`
/// nor a crash prints a message of its own.
fn failure(ended: &Ended) -> Option<String> {
    let Ended::Exited(status) = ended else { return None };
    let is_asked = [signal::HUP, signal::INT, signal::PIPE, signal::TERM]
        .map(Exit::of_signal)
        .contains(&ended.exit());
    match status.how? {
        _ if is_asked => None,
        How::Code(0) => None,
        How::Code(code) => Some(format!("exited with code {code}")),
        How::Signal(signal) => Some(format!("was killed by signal {signal}")),
    }
}

/// The `--json` form of an agent.
#[derive(Serialize)]
struct AgentView<'a> {
    name: &'a str,
    description: &'a str,
    secrets: Vec<&'a str>,
    /// `null` for a built-in agent.
    file: Option<&'a PathBuf>,
}

fn list(directory: &Path, env: &Env) -> Outcome {
    let mut rows = vec![["NAME", "DESCRIPTION", "SECRETS", "FILE"].map(String::from).to_vec()];
    for name in definition::names(directory) {
        let Agent { name, path, definition, .. } = match definition::load(directory, &name, None) {
            Ok(agent) => agent,
            Err(error) => {
                env.printer.warning(error.to_string());
                continue;
            }
        };

        let secrets: Vec<&str> = definition.keys.iter().map(|key| key.secret.as_str()).collect();
        let description = &definition.description;
        let file = path.as_ref().map_or_else(|| "built in".into(), |it| it.display().to_string());
        rows.push(vec![name.clone(), description.clone(), secrets.join(", "), file]);
        if env.printer.json() {
            env.printer.view(&AgentView {
                name: &name,
                description,
                secrets,
                file: path.as_ref(),
            })?;
        }
    }

    if !env.printer.json() {
        env.printer.answer_lines(&human::table(&rows))?;
    }
    Ok(Exit::OK)
}
