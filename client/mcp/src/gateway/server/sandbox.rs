//! Creates, renews and removes a server's sandbox.

use std::time::Duration;

use towline_proto::v1;
use towline_sdk::admin::Expect;
use towline_sdk::images::ImageName;
use towline_sdk::removal::Intent;
use towline_sdk::user::UserSpec;
use towline_sdk::{Client, exec, ids, sandboxes};
use towline_workspace::sync::granted::Step;

use super::{Server, disks, folders};
use crate::catalog::{self, Definition};
use crate::gateway::rights::Policy;
use crate::gateway::{GatewayHost, Settings};
use crate::host::{Host, HostError};

/// Bounds of the timeout in seconds. Within them, it lasts as long as the idle timeout.
const TIMEOUT_MIN_S: u64 = 6;
const TIMEOUT_MAX_S: u64 = 60;
const DISK_MIB: u64 = 2048;

fn timeout_s(settings: &Settings) -> u64 {
    settings.idle.as_secs().clamp(TIMEOUT_MIN_S, TIMEOUT_MAX_S)
}

/// Returns a random name for a server's sandbox.
pub(super) fn new_name(server: &str) -> String {
    format!("mcp-{}-{:08x}", server.replace(['.', '_'], "-"), u32::from_le_bytes(ids::random()))
}

/// Creates the sandbox, waits until it is running, and connects to it. Also returns the server's
/// entry with the placeholders of the secrets that the sandbox has.
pub(super) async fn start<H: GatewayHost>(
    host: &H,
    name: &str,
    server: &Server,
    settings: &Settings,
) -> Result<(H::Transport, Definition), HostError> {
    let plan = &server.plan;
    if !plan.unset.is_empty() {
        let command = catalog::set_command(&server.name, &plan.unset);
        return Err(
            format!("it needs configuration. A person can supply it with `{command}`").into()
        );
    }

    let secrets = secrets(host, &plan.entry).await?;
    let shape =
        v1::Shape { cpus: 1, memory_mib: plan.memory_mib, disk_mib: DISK_MIB, processes_max: 0 };
    let mut spec = v1::SandboxSpec {
        name: name.to_owned(),
        shape: Some(shape),
        isolation: settings.isolation.into(),
        pool: settings.pool.clone(),
        policy: policy_name(&host.client().await?, &plan.policy).await?,
        allow: plan.allow.clone(),
        secrets: secrets.clone(),
        timeout_s: timeout_s(settings),
        remove_on_timeout: true,
        ..sandboxes::spec(image(host, server).await?)
    };
    // The gateway removes an idle server, whatever the project's default is.
    towline_sdk::sleep::set_idle(&mut spec, 0);
    folders::prepare(&mut spec, &server.name, plan).await?;
    disks::attach(host, &mut spec, &plan.entry).await?;

    let created = host.create(spec).await?;
    server.sandbox.replace(Some(created.clone()));
    let running = host.start(created).await?;
    server.sync_folders(host, Step::Before).await?;

    let placeholders = plan.entry.all_secrets().map(|name| {
        let placeholder = towline_policy::placeholder(&running.project, name);
        (name.as_str(), secrets.contains(name).then_some(placeholder))
    });
    let entry = plan.entry.filled(&placeholders.collect());
    Ok((host.connect(&running).await?, entry))
}

/// Returns the server's image. For a built-in server, the project's own copy takes precedence.
async fn image<'a>(host: &impl Host, server: &'a Server) -> Result<&'a str, HostError> {
    let pinned = &server.plan.entry.image;
    let Some(plain) = catalog::unpinned_image(&server.name, pinned) else { return Ok(pinned) };

    let images = host.client().await?.list_images().await?;
    let has_copy = images.iter().any(|image| ImageName::resolves_to(plain, &image.name));
    Ok(if has_copy { plain } else { pinned })
}

/// Returns an entry's required secrets, and those of its optional ones that are set.
async fn secrets(host: &impl Host, entry: &Definition) -> Result<Vec<String>, HostError> {
    let mut secrets = entry.secrets.clone();
    if entry.optional_secrets.is_empty() {
        return Ok(secrets);
    }

    for secret in host.client().await?.admin().list::<v1::SecretSpec>().await? {
        if entry.optional_secrets.contains(&secret.name) && !secrets.contains(&secret.name) {
            secrets.push(secret.name);
        }
    }
    Ok(secrets)
}

/// Returns the name of a server's policy, after storing it if necessary. Servers with the same rules
/// share one.
async fn policy_name(client: &Client, policy: &Policy) -> towline_sdk::Result<String> {
    let rules = match policy {
        Policy::Named(name) => return Ok(name.clone()),
        Policy::Minimal(ranges) => format!("deny = {ranges:?}\n"),
        Policy::WithFiles { is_public, files } => {
            let allow = if *is_public { "[\"*\"]" } else { "[]" };
            let hide = toml::Value::from(files.hide.clone());
            let read_only = toml::Value::from(files.read_only.clone());
            format!("allow = {allow}\n[files]\nhide = {hide}\nread_only = {read_only}\n")
        }
    };
    let document = format!(
        "# The policy of MCP servers, whose hosts are allowances. The gateway overwrites it.\n\
         [egress]\n{rules}"
    );

    let name = format!("mcp-servers-{}", &blake3::hash(document.as_bytes()).to_hex()[..12]);
    let admin = client.admin();
    let spec = v1::PolicySpec { document };
    if admin.get::<v1::PolicySpec>(&name).await?.is_none_or(|stored| stored.spec != spec) {
        admin.put(&name, spec, Expect::Any).await?;
    }
    Ok(name)
}

/// Returns the command that runs the server. Its arguments follow the image's entrypoint.
pub(super) fn command(entry: &Definition) -> v1::ExecStart {
    let mut start = exec::command(entry.command.clone());
    start.no_entrypoint = false;
    start.env = entry.env.iter().map(|(name, value)| format!("{name}={value}").into()).collect();
    if let Some(user) = entry.user.as_ref().and_then(|user| user.parse::<UserSpec>().ok()) {
        user.apply(&mut start);
    }
    start
}

/// Renews the timeout of the server's sandbox. Never returns.
pub(super) async fn renew(host: &impl Host, server: &Server, settings: &Settings) {
    let timeout_s = timeout_s(settings);
    loop {
        tokio::time::sleep(Duration::from_secs(timeout_s) / 3).await;
        let Some(sandbox) = server.sandbox.borrow().clone() else { continue };
        let Ok(client) = host.client().await else { continue };
        if let Err(error) = client.set_ttl(&sandbox, timeout_s).await {
            tracing::debug!(%error, "could not renew the timeout of a server's sandbox");
        }
    }
}

/// Requests the removal of the sandbox. It is found by name, as its creation may have been cut short.
pub(super) async fn remove(host: &impl Host, name: &str) -> Result<(), HostError> {
    let client = host.client().await?;
    if let Some(sandbox) = client.find_sandbox(name).await? {
        client.delete_sandbox(&sandbox, Intent::Forced).await?;
    }
    Ok(())
}
