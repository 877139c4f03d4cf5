//! `tow service`: manages the databases and other servers that run beside a sandbox.

use clap::{Args, Subcommand};
use serde::Serialize;
use towline_proto::{services, v1};
use towline_sdk::human;
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::sandbox;
use towline_workspace::select::named_or_current;
use towline_workspace::service::{self, ServiceConfig};

use crate::args::EnvArgs;
use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::output::json;

/// Arguments of `tow service`.
#[derive(Debug, Args)]
pub struct ServiceArgs {
    /// The sandbox that owns the services [default: this folder's]
    #[arg(long, global = true, value_name = "NAME")]
    sandbox: Option<String>,
    /// Print one JSON object per service
    #[arg(long, global = true)]
    pub json: bool,
    #[command(subcommand)]
    verb: ServiceVerb,
}

#[derive(Debug, Subcommand)]
enum ServiceVerb {
    /// Start a server that only the sandbox can reach, wait until it is ready, and print its URL
    Add(Box<AddArgs>),
    /// List the sandbox's services
    Ls,
    /// Remove a service with its data
    Rm {
        /// Name of the service
        #[arg(value_name = "NAME")]
        name: String,
    },
}

#[derive(Debug, Args)]
struct AddArgs {
    /// `postgres`, `redis`, or an image
    #[arg(value_name = "IMAGE")]
    image: String,
    /// Name of the service, which determines its host name and variables [default: the image's]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// The server's TCP port; needed except for PostgreSQL and Redis
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
    /// Memory size [default: 512m]
    #[arg(short, long, value_name = "SIZE")]
    memory: Option<String>,
    /// Disk size [default: 4g]
    #[arg(long, value_name = "SIZE")]
    disk: Option<String>,
    #[command(flatten)]
    env: EnvArgs,
    /// The server's command [default: the image's]
    #[arg(value_name = "CMD", last = true)]
    command: Vec<String>,
}

/// One line of `--json` output.
#[derive(Serialize)]
#[serde(tag = "schema", rename = "towline.service/1")]
struct ServiceView<'a> {
    name: &'a str,
    sandbox: String,
    owner: String,
    image: String,
    phase: String,
    host: String,
    url: &'a str,
    env: &'a [String],
}

pub(super) async fn run(args: ServiceArgs, env: &Env) -> Outcome {
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let owner = named_or_current(&cluster, args.sandbox.as_deref()).await?;
    match args.verb {
        ServiceVerb::Add(args) => add(&cluster, owner, *args, env).await?,
        ServiceVerb::Ls => list(&cluster, &owner, env).await?,
        ServiceVerb::Rm { name } => remove(&cluster, &owner, &name, env).await?,
    }
    Ok(Exit::OK)
}

async fn add(
    cluster: &Cluster,
    owner: v1::Sandbox,
    args: AddArgs,
    env: &Env,
) -> anyhow::Result<()> {
    let AddArgs { image, name, port, memory, disk, env: variables, command } = args;
    let name = name.unwrap_or_else(|| service::short_name(&image).replace(['_', '.'], "-"));
    let variables = variables.collect()?.into_iter().filter_map(|variable| {
        let text = String::from_utf8_lossy(&variable);
        text.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()))
    });
    let (kind, image) = match image.as_str() {
        "postgres" | "redis" => (Some(image), None),
        _ => (None, Some(image)),
    };
    let config =
        ServiceConfig { kind, image, port, env: variables.collect(), command, memory, disk };

    let owner = sandbox::ensure_running(cluster, owner, &env.printer).await?;
    if owner.services.iter().any(|it| it.name == name) {
        env.printer.note(format!("the service {name} exists already; `--name` adds another one"));
    }
    let url = service::add(cluster, &owner, &name, &config, env).await?;

    let owner = cluster.sandbox_by_id(&owner.id).await?.unwrap_or(owner);
    let service = owner.services.iter().find(|it| it.name == name);
    if env.printer.json()
        && let Some(service) = service
    {
        return Ok(env.printer.view(&view(cluster, &owner, service).await?)?);
    }
    env.printer.answer(human::printable(&url))?;

    let names = service.iter().flat_map(|it| &it.env).filter_map(|it| Some(it.split_once('=')?.0));
    let names: Vec<&str> = names.collect();
    env.printer.hint(format!("new commands in {} get {}", sandbox::name(&owner), names.join(", ")));
    Ok(())
}

async fn remove(
    cluster: &Cluster,
    owner: &v1::Sandbox,
    name: &str,
    env: &Env,
) -> anyhow::Result<()> {
    // Describe the service while its sandbox still exists.
    let before = match owner.services.iter().find(|service| service.name == name) {
        Some(service) => Some(view(cluster, owner, service).await?),
        None => None,
    };
    service::remove(cluster, owner, name, env).await?;

    if env.printer.json()
        && let Some(before) = before
    {
        env.printer.view(&ServiceView { phase: "gone".into(), ..before })?;
    } else {
        env.printer.answer(name)?;
    }
    Ok(())
}

async fn list(cluster: &Cluster, owner: &v1::Sandbox, env: &Env) -> anyhow::Result<()> {
    let mut rows = vec![["NAME", "IMAGE", "STATUS", "URL"].map(String::from).to_vec()];
    for service in &owner.services {
        let view = view(cluster, owner, service).await?;
        if env.printer.json() {
            env.printer.view(&view)?;
        }
        rows.push([view.name, &view.image, &view.phase, view.url].map(human::printable).to_vec());
    }
    if !env.printer.json() {
        env.printer.answer_lines(&human::table(&rows))?;
    }
    Ok(())
}

async fn view<'a>(
    cluster: &Cluster,
    owner: &v1::Sandbox,
    service: &'a v1::ServiceRef,
) -> anyhow::Result<ServiceView<'a>> {
    let sandbox = service::find(cluster, service).await?;
    let has_exited = sandbox.phase() == v1::Phase::Running
        && sandbox.observed.as_ref().is_some_and(|it| it.main_exit.is_some());
    Ok(ServiceView {
        name: &service.name,
        sandbox: sandbox::name(&sandbox),
        owner: sandbox::name(owner),
        image: sandbox.spec.as_ref().map(json::image).unwrap_or_default(),
        phase: if has_exited { "exited".into() } else { towline_sdk::views::state(&sandbox) },
        host: services::host(&service.name),
        url: service::url(&service.env),
        env: &service.env,
    })
}
