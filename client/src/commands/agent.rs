//! `tow agent`: runs a coding agent, as a `tow run` whose flags come from the agent's data file.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use clap::Args;
use serde::Serialize;
use towline_policy::Pattern;
use towline_proto::v1;
use towline_sdk::human;

use super::run::{self, RunArgs};
use crate::agent::definition::{self, Agent, Key};
use crate::agent::{self, Installer, Launch};
use crate::cluster::{Cluster, Start};
use crate::consent::Consent;
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::folder::{self, ProjectFolder};
use crate::ports::PortSpec;
use crate::spec::{EnvArgs, SpecArgs};
use crate::{sandbox, sync, user};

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
    /// Print the agent's data file
    #[arg(long, requires = "agent")]
    show: bool,
    /// The flags of `tow run`.
    #[command(flatten)]
    pub run: RunArgs,
}

const POLICY_HELP: &str = "Policy that the agent's hosts are added to, such as `dev` for package \
                           registries and git hosts (default: only the agent's hosts)";

pub(super) async fn run(args: AgentArgs, env: &Env) -> Outcome {
    let directory = definition::directory()?;
    let Some(name) = &args.agent else { return list(&directory, env) };
    let folder = ProjectFolder::find(&std::env::current_dir()?, user::home().as_deref());
    let path = folder.as_ref().ok().map(|folder| folder.path.clone());
    let agent = definition::load(&directory, name, path.as_deref())?;
    if args.show {
        agent.text.lines().try_for_each(|line| env.printer.answer(line))?;
        return Ok(Exit::OK);
    }
    if args.login && agent.definition.login.is_none() {
        return Err(Failure::usage(format!("{name} has no login: its file lacks `[login]`")).into());
    }
    let mut flags = RunArgs { mcp: !args.no_mcp && !args.run.detach, ..args.run };
    let folder = if flags.no_sync { folder.ok() } else { Some(folder?) };
    let cluster = Cluster::open(env, Start::Always).await?;
    let found = existing(&cluster, &agent, &flags, folder.as_ref(), args.login).await?;
    let key = match args.login {
        true => None,
        false => key(&cluster, &agent, &flags.spec, found.as_ref()).await?,
    };
    match &found {
        Some(found) => reuse(found, &mut flags.spec, env),
        None => {
            if flags.spec.policy.is_none() {
                folder.iter().try_for_each(|folder| check_folder_policy(folder, env))?;
                flags.spec.policy = Some(agent::default_policy(&cluster).await?);
            }
            flags.spec.name.get_or_insert_with(|| agent::sandbox_name(name));
        }
    }
    // An env file may be in the folder, and other folders share the installation.
    let typed = EnvArgs { env: flags.env.env.clone(), ..EnvArgs::default() }.collect()?;
    let installer = Installer::new(args.update, flags.spec.allow.clone(), typed);
    add_access(&mut flags, &agent, key, args.login);
    if flags.entrypoint.is_none() {
        flags.entrypoint = Some("sh".into());
        flags.command.splice(..0, ["-ec", &agent.definition.run, name].map(OsString::from));
    }
    let launch = Rc::new(Launch {
        agent,
        installer: (!args.no_install).then_some(installer),
        copies_settings: !args.no_settings,
        user: flags.user.clone(),
        folder: path,
    });
    let outcome = Box::pin(run::run_with(flags, Some(Rc::clone(&launch)), env)).await;
    if let Some(installer) = &launch.installer {
        installer.clean_up(&cluster, env).await;
    }
    outcome
}

/// Returns the sandbox to reuse. Without `--name`, that is only one that was created for this
/// agent: any other has a wider policy or lacks the key, and neither can be changed.
async fn existing(
    cluster: &Cluster,
    agent: &Agent,
    flags: &RunArgs,
    folder: Option<&ProjectFolder>,
    wants_login: bool,
) -> anyhow::Result<Option<v1::Sandbox>> {
    let folder = match (&flags.spec.name, folder) {
        _ if flags.new || flags.rm => return Ok(None),
        (Some(name), _) => return Ok(cluster.find_sandbox(name).await?),
        (None, Some(folder)) if !flags.spec.private => folder,
        (None, _) => return Ok(None),
    };
    let is_suitable = |found: &v1::Sandbox| {
        run::usable(found)
            && !sync::fork::is_fork(found)
            && agent::of_sandbox(found).as_ref() == Some(&agent.name)
            && !(wants_login && key_of(agent, found).is_some())
    };
    let all = cluster.list_sandboxes(Some(folder.to_proto())).await?;
    Ok(all.into_iter().filter(is_suitable).max_by_key(|it| (it.created_ms, it.id.clone())))
}

fn reuse(found: &v1::Sandbox, flags: &mut SpecArgs, env: &Env) {
    let name = flags.name.insert(sandbox::name(found));
    let is_public = found.spec.as_ref().is_some_and(|spec| spec.policy == "public");
    if is_public && flags.policy.is_none() {
        env.printer.warning(format!("sandbox {name} can reach the whole public internet"));
    }
}

/// Fails if the folder selects a policy, or did so. Ignoring that policy would drop its file rules,
/// and following it would let a sandbox choose its successor's network.
fn check_folder_policy(folder: &ProjectFolder, env: &Env) -> anyhow::Result<()> {
    let (config, no_flags) = (folder.config()?, SpecArgs::default());
    let policy = no_flags.policy(&config)?;
    if policy.is_empty() || policy == agent::POLICY {
        return Consent::check((folder, &config), &no_flags, &env.printer).map(drop);
    }
    let text =
        format!("`{}` selects the policy `{policy}`, which needs your consent", folder::FILE);
    let hint = format!(
        "`--policy {policy}` adds the agent's hosts to it, and `--policy {}` allows only those",
        agent::POLICY
    );
    Err(Failure::new(text).hint(hint).into())
}

fn key_of<'a>(agent: &'a Agent, found: &v1::Sandbox) -> Option<&'a Key> {
    let secrets = &found.spec.as_ref()?.secrets;
    agent.definition.keys.iter().find(|key| secrets.contains(&key.secret))
}

/// Returns the key that the sandbox has or `--secret` names, or else the first that the project
/// has. Returns `None` if the agent needs no key, or its sandbox was created for a login.
async fn key<'a>(
    cluster: &Cluster,
    agent: &'a Agent,
    flags: &SpecArgs,
    found: Option<&v1::Sandbox>,
) -> anyhow::Result<Option<&'a Key>> {
    let Agent { name, definition, .. } = agent;
    let named = definition.keys.iter().find(|key| flags.secret.contains(&key.secret));
    let chosen = named.or_else(|| key_of(agent, found?));
    let is_own = found.and_then(agent::of_sandbox).as_ref() == Some(name);
    let candidates = match chosen {
        Some(key) => std::slice::from_ref(key),
        None if is_own || definition.keys.is_empty() => return Ok(None),
        None => &definition.keys,
    };
    for key in candidates {
        let Some(stored) = cluster.admin().get::<v1::SecretSpec>(&key.secret).await? else {
            continue;
        };
        let is_bound = |host: &String| {
            stored.spec.hosts.iter().any(|it| it == host || it.strip_suffix(":443") == Some(host))
        };
        let lacks = match key.hosts.iter().map(Pattern::to_string).find(|it| !is_bound(it)) {
            Some(host) => format!("the host {host}"),
            None if !key.header.is_empty() && stored.spec.header.is_empty() => "a header".into(),
            None => return Ok(Some(key)),
        };
        let text = format!("secret {} lacks {lacks}, which {name} needs", key.secret);
        return Err(Failure::new(text).hint(format!("`{}`", key.command())).into());
    }
    let mut ways: Vec<String> = candidates.iter().map(|it| format!("`{}`", it.command())).collect();
    if definition.login.is_some() {
        ways.push(format!("`tow agent {name} --login` to log in from the sandbox"));
    }
    Err(Failure::new(format!("{name} needs an API key")).hint(ways.join("\n  or ")).into())
}

/// Adds the agent's hosts, and either its key or the needs of its login.
fn add_access(flags: &mut RunArgs, agent: &Agent, key: Option<&Key>, wants_login: bool) {
    let mut hosts = agent.definition.hosts.clone();
    for key in &agent.definition.keys {
        if flags.spec.secret.contains(&key.secret) {
            hosts.extend(key.hosts.iter().cloned());
        }
    }
    if let Some(key) = key {
        hosts.extend(key.hosts.iter().cloned());
        flags.spec.secret.push(key.secret.clone());
    }
    if let Some(login) = agent.definition.login.as_ref().filter(|_| wants_login) {
        hosts.extend(login.hosts.iter().cloned());
        let ports = login.ports.iter().map(|port| u32::from(port.get()));
        let ports =
            ports.map(|port| v1::PortMapping { host_port: port, port, ..Default::default() });
        flags.ports.publish.push(PortSpec(ports.collect()));
    }
    // Under `public`, an allowance would only cause a warning.
    if flags.spec.policy.as_deref() != Some("public") {
        hosts.sort();
        hosts.dedup();
        flags.spec.allow.extend(hosts);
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
        human::table(&rows).iter().try_for_each(|line| env.printer.answer(line))?;
    }
    Ok(Exit::OK)
}
