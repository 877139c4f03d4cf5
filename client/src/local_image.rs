//! This machine's own system as the image of sandboxes on other machines: what there is of it is
//! written down when a sandbox is made, and the daemon lends it from then on.
//!
//! Only its user can want that, by `--image local` when the sandbox is made. That is noted here:
//! nothing that a cluster says has anything lent. A node on this machine reads the files itself.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
pub use towline_daemon::MANIFEST;
use towline_daemon::client::DaemonClient;
use towline_daemon::runtime_dir::RuntimeDir;
use towline_images::local;
use towline_proto::v1::{self, image_ref::Source};
use towline_sdk::config::{self, EMBEDDED};
use towline_sdk::env_vars;
use towline_sdk::session::RpcClient;
use towline_sync;

use crate::cluster::Cluster;
use crate::output::Printer;
use crate::tunnel::guest::open_failed;
use crate::user;

/// There as well if its user has said that it may have this system.
const ALLOWED: &str = "local.allowed";

/// Whether its user says that a new sandbox may be lent this system.
pub fn is_lent(spec: &v1::SandboxSpec) -> bool {
    let image = spec.image.as_ref().and_then(|image| image.source.as_ref());
    matches!(image, Some(Source::Local(image)) if image.lent)
}

/// Notes that for sandboxes that were made so.
pub fn allow(
    cluster: &Cluster,
    spec: &v1::SandboxSpec,
    made: &[v1::Sandbox],
) -> anyhow::Result<()> {
    if cluster.context() == EMBEDDED || !is_lent(spec) {
        return Ok(());
    }
    for sandbox in made {
        let folder = towline_sync::state_directory(&sandbox.id)?;
        config::ensure_private_dir(&folder)
            .and_then(|()| fs::write(folder.join(ALLOWED), b""))
            .with_context(|| format!("could not write in `{}`", folder.display()))?;
    }
    Ok(())
}

/// Has the daemon lend this system to those of the sandboxes whose image it is.
pub async fn lend(
    cluster: &Cluster,
    sandboxes: &[v1::Sandbox],
    printer: &Printer,
) -> anyhow::Result<()> {
    // That cluster's node is on this machine.
    if cluster.context() == EMBEDDED {
        return Ok(());
    }
    let mut written = None;
    for sandbox in sandboxes {
        let image = sandbox.spec.as_ref().and_then(|spec| spec.image.as_ref());
        if !matches!(image.and_then(|image| image.source.as_ref()), Some(Source::Local(_))) {
            continue;
        }
        let manifest = manifest_of(&sandbox.id)?;
        if !manifest.exists() {
            let Some(from) = write_down(cluster, sandbox, &mut written, printer).await? else {
                continue;
            };
            keep(&from, &manifest)
                .with_context(|| format!("could not write `{}`", manifest.display()))?;
        }
        let (sandbox_id, manifest) = (sandbox.id.clone(), manifest.into_os_string().into_vec());
        let daemon = DaemonClient::new(RuntimeDir::discover()?, cluster.context())?;
        daemon.lend(v1::LendSystem { sandbox_id, manifest }).await.map_err(open_failed)?;
    }
    Ok(())
}

fn manifest_of(sandbox_id: &[u8]) -> anyhow::Result<PathBuf> {
    Ok(towline_sync::state_directory(sandbox_id)?.join(MANIFEST))
}

/// Returns the manifest for a sandbox that has none yet; `None` where it gets none of this machine.
/// Those that are made together have the same: `written`, after the first.
async fn write_down(
    cluster: &Cluster,
    sandbox: &v1::Sandbox,
    written: &mut Option<PathBuf>,
    printer: &Printer,
) -> anyhow::Result<Option<PathBuf>> {
    if let Some(origin) = &sandbox.forked_from {
        return Ok(Some(manifest_of(&origin.sandbox_id)?).filter(|source| source.exists()));
    }
    // One that has an image already has another machine's, or is on this one.
    let observed = sandbox.observed.as_ref();
    let has_one = observed.is_some_and(|observed| !observed.image_digest.is_empty());
    if has_one || !towline_sync::state_directory(&sandbox.id)?.join(ALLOWED).exists() {
        return Ok(None);
    }
    if written.is_none() {
        let call =
            |mut client: RpcClient| async move { client.list_nodes(v1::ListNodesRequest {}).await };
        let nodes = cluster.call(call).await?.nodes;
        if nodes.iter().any(|node| node.embedded && node.id == sandbox.node_id) {
            return Ok(None);
        }
        let _progress = printer.progress("looking at this machine's own system");
        let home = PathBuf::from(OsString::from_vec(user::current()?.home));
        let cache = env_vars::cache_dir()?;
        let build = move || local::build(&cache, Path::new("/"), &home, &mut |_| {});
        let built = tokio::task::spawn_blocking(build).await?;
        *written = Some(built.context("could not look at this machine's own system")?.path);
    }
    Ok(written.clone())
}

/// Gives a manifest another name: where it was written, it is forgotten after a while.
fn keep(from: &Path, to: &Path) -> io::Result<()> {
    if let Some(folder) = to.parent() {
        config::ensure_private_dir(folder)?;
    }
    match fs::hard_link(from, to) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        // Another file system.
        Err(_) => config::write_private(to, &fs::read(from)?),
        Ok(()) => Ok(()),
    }
}
