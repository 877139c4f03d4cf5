//! Adds services to a sandbox and waits until they are ready. The control plane stops, starts and
//! removes them with their owner.

pub(crate) mod plan;

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use towline_proto::v1;
use towline_sdk::exec::{self, ExitStatus};
use towline_sdk::removal::Intent;
use towline_sdk::{ErrorKind, Reason, human, ids, logs};

use crate::cluster::Cluster;
use crate::error::{Context as _, Failure, Result};
use crate::frontend::Frontend;
use crate::guest::Guest;
use crate::images::pull;
use crate::sandbox;

pub use plan::{ServiceConfig, short_name};

/// Time that a running service has to accept connections.
const READY_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Lines of a failed server's output that an error shows.
const LOG_LINES: usize = 10;

/// Returns a service's URL, which is the value of its first variable.
pub fn url(variables: &[String]) -> &str {
    variables.first().and_then(|variable| variable.split_once('=')).map_or("", |(_, url)| url)
}

/// Adds the missing services of `towline.toml` to a running sandbox, and waits for all of its services.
pub async fn ensure_all(
    cluster: &Cluster,
    owner: &v1::Sandbox,
    wanted: &BTreeMap<String, ServiceConfig>,
    frontend: &dyn Frontend,
) -> Result<()> {
    // An existing service is never replaced, because that would delete its data. A difference from
    // the file gets a warning.
    for service in &owner.services {
        let sandbox = find(cluster, service).await?;
        if let Some(config) = wanted.get(&service.name) {
            let name = &service.name;
            let warning = differs(&config.to_spec(name, owner, "")?, &sandbox).then(|| {
                format!(
                    "the service {name} differs from `{}`; `tow service rm {name}` removes it with \
                     its data, and the next run creates it again",
                    crate::folder::FILE
                )
            });
            let topic = format!("service {name}");
            crate::reported::warn_once(owner, &topic, warning, frontend.reporter());
        }
        until_ready(cluster, sandbox, frontend).await?;
    }

    for (name, config) in wanted {
        if owner.services.iter().all(|service| service.name != *name) {
            add(cluster, owner, name, config, frontend).await?;
        }
    }
    Ok(())
}

/// Returns whether a service has another image, port or command than `wanted`.
fn differs(wanted: &v1::SandboxSpec, sandbox: &v1::Sandbox) -> bool {
    sandbox.spec.as_ref().map(compared_settings) != Some(compared_settings(wanted))
}

fn compared_settings(spec: &v1::SandboxSpec) -> impl PartialEq + use<> {
    (spec.image.clone(), spec.service.clone().map(|service| (service.ports, service.argv)))
}

/// Creates a service unless the owner has one of that name, waits until it is ready and returns its
/// URL. A new service that does not become ready is removed.
pub async fn add(
    cluster: &Cluster,
    owner: &v1::Sandbox,
    name: &str,
    config: &ServiceConfig,
    frontend: &dyn Frontend,
) -> Result<String> {
    // Build the spec first, so that an invalid description fails even if the service exists.
    let password = blake3::hash(&ids::random::<32>()).to_hex();
    let spec = config.to_spec(name, owner, &password[..32])?;
    if let Some(url) = existing(cluster, owner, name, frontend).await? {
        return Ok(url);
    }

    pull::ensure(cluster, &spec, frontend).await?;
    let created = match cluster.create_sandbox(spec.clone()).await {
        // Another command may have added it in the meantime.
        Err(error) if error.kind() == ErrorKind::Refused(Reason::AlreadyExists) => {
            return existing(cluster, owner, name, frontend).await?.ok_or_else(|| error.into());
        }
        created => created?,
    };

    if let Err(error) = until_ready(cluster, created.clone(), frontend).await {
        // If this fails too, the service still ends with its owner.
        let _ = cluster.delete_sandbox(&created, Intent::Forced).await;
        return Err(error);
    }
    Ok(url(&spec.service.unwrap_or_default().owner_env).to_owned())
}

/// Returns the sandbox of the service that `spec` describes, which is created if the owner lacks it.
pub(crate) async fn find_or_create(
    cluster: &Cluster,
    owner: &v1::Sandbox,
    spec: v1::SandboxSpec,
    frontend: &dyn Frontend,
) -> Result<v1::Sandbox> {
    let name = spec.service.as_ref().map(|service| &service.name);
    let owner = current(cluster, owner).await?;
    if let Some(service) = owner.services.iter().find(|service| Some(&service.name) == name) {
        return find(cluster, service).await;
    }
    pull::ensure(cluster, &spec, frontend).await?;
    Ok(cluster.create_sandbox(spec).await?)
}

/// Waits for the owner's service of this name, if there is one, and returns its URL.
async fn existing(
    cluster: &Cluster,
    owner: &v1::Sandbox,
    name: &str,
    frontend: &dyn Frontend,
) -> Result<Option<String>> {
    let owner = current(cluster, owner).await?;
    let Some(service) = owner.services.iter().find(|service| service.name == name) else {
        return Ok(None);
    };
    until_ready(cluster, find(cluster, service).await?, frontend).await?;
    Ok(Some(url(&service.env).to_owned()))
}

/// Removes a service with its data.
pub async fn remove(
    cluster: &Cluster,
    owner: &v1::Sandbox,
    name: &str,
    frontend: &dyn Frontend,
) -> Result<()> {
    let owner = current(cluster, owner).await?;
    let service = owner.services.iter().find(|service| service.name == name).ok_or_else(|| {
        let owner = sandbox::name(&owner);
        let name = human::printable(name);
        Failure::new(format!("sandbox {owner} has no service `{name}`"))
            .hint("`tow service ls` lists them")
    })?;
    let progress = frontend.reporter().progress(format!("removing {name}"));
    cluster.remove_sandbox(&find(cluster, service).await?, &progress).await?;
    Ok(())
}

/// Returns the sandbox of a service.
pub async fn find(cluster: &Cluster, service: &v1::ServiceRef) -> Result<v1::Sandbox> {
    let sandbox = cluster.sandbox_by_id(&service.sandbox_id).await?;
    sandbox.with_context(|| format!("the service {} was removed", service.name))
}

async fn current(cluster: &Cluster, sandbox: &v1::Sandbox) -> Result<v1::Sandbox> {
    let current = cluster.sandbox_by_id(&sandbox.id).await?;
    current.with_context(|| format!("sandbox {} was removed", sandbox::name(sandbox)))
}

/// Starts a service's sandbox if necessary, and waits until its server accepts connections.
async fn until_ready(
    cluster: &Cluster,
    service: v1::Sandbox,
    frontend: &dyn Frontend,
) -> Result<()> {
    let running = sandbox::ensure_running(cluster, service, frontend.reporter()).await?;
    let spec = running.spec.as_ref().and_then(|spec| spec.service.clone()).unwrap_or_default();
    // A service of a Compose file has no URL, and its dev container knows when it is ready.
    if spec.owner_env.is_empty() {
        return Ok(());
    }

    let guest = Guest::of(frontend, cluster.clone(), &running)?;
    let _progress = frontend.reporter().progress(format!("waiting for the service {}", spec.name));
    let deadline = Instant::now() + READY_TIMEOUT;
    while !is_ready(&guest, &spec).await? {
        let exit =
            current(cluster, &running).await?.observed.and_then(|observed| observed.main_exit);
        let problem = match exit {
            Some(exit) if exit.reason.is_empty() => "has exited".to_owned(),
            Some(exit) => format!("has exited: {}", human::printable(&exit.reason)),
            None if Instant::now() < deadline => {
                sleep(POLL_INTERVAL).await;
                continue;
            }
            None => format!(
                "did not listen on port {} within {} s",
                spec.ports.first().unwrap_or(&0),
                READY_TIMEOUT.as_secs()
            ),
        };

        let text = format!("the service {} {problem}{}", spec.name, last_output(&guest).await);
        let hint =
            "check its image, port and variables; stopping and starting its owner restarts it";
        return Err(Failure::new(text).hint(hint));
    }
    Ok(())
}

async fn is_ready(guest: &Guest<'_>, spec: &v1::ServiceSpec) -> Result<bool> {
    let listeners = match towline_sdk::ports::listening(guest).await {
        // The caller's deadline decides when a slow service has failed. The link may also be one to a
        // node agent that has since restarted.
        Err(error) if error.is_retryable() => return Ok(false),
        listeners => listeners?,
    };
    if !spec.ports.iter().all(|port| listeners.iter().any(|listener| listener.port == *port)) {
        return Ok(false);
    }

    if spec.ports != [u32::from(plan::POSTGRES_PORT)] {
        return Ok(true);
    }
    // PostgreSQL listens during its recovery, and rejects clients. Not every image has the tool.
    let probe = exec::output(guest, exec::command(["pg_isready", "-q", "-h", "127.0.0.1"])).await;
    Ok(!probe.is_ok_and(|probe| matches!(probe.status, ExitStatus::Code(1 | 2))))
}

/// Returns the last lines of a server's output, each on a new line.
pub(crate) async fn last_output(guest: &Guest<'_>) -> String {
    let records = logs::read(guest).await.map(|log| log.records).unwrap_or_default();
    let bytes: Vec<u8> = records.into_iter().flat_map(|record| record.data).collect();
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    let last = &lines[lines.len().saturating_sub(LOG_LINES)..];
    last.iter().flat_map(|line| ["\n  ".to_owned(), human::printable(line)]).collect()
}
