//! Deletes the embedded cluster with its data and caches, after naming the work that this loses.

use std::path::Path;
use std::{fs, io};

use anyhow::Context as _;
use towline_daemon::client::DaemonClient;
use towline_daemon::runtime_dir::RuntimeDir;
use towline_proto::v1;
use towline_sdk::config::{Config, EMBEDDED};
use towline_sdk::{env_vars, human};
use towline_workspace::{sandbox, state};

use super::layout::Layout;
use super::{enroll, start, stop};
use crate::error::Failure;
use crate::output::Printer;
use crate::prompt;

/// Stops and deletes the cluster. Workspace folders, the user's settings and other contexts stay.
pub(crate) async fn purge(
    layout: &Layout,
    is_confirmed: bool,
    printer: &Printer,
) -> anyhow::Result<()> {
    if layout.member().exists() {
        match sandboxes(layout, printer).await {
            Ok(all) => all.iter().for_each(|sandbox| printer.warning(describe_loss(sandbox))),
            Err(error) => printer.warning(format!("the sandboxes cannot be listed: {error:#}")),
        }
    }
    if !is_confirmed {
        confirm()?;
    }

    stop::stop(layout, printer).await?;
    let mut config = Config::load()?;
    if config.context.remove(EMBEDDED).is_some() {
        config.current.take_if(|current| current == EMBEDDED);
        config.store()?;
    }

    // Other clusters still need the daemon and their sync state.
    if config.context.is_empty() && env_vars::get(env_vars::TOWLINE_TOKEN).is_none() {
        DaemonClient::new(RuntimeDir::discover()?, EMBEDDED)?.shutdown().await?;
        remove(&env_vars::state_dir()?)?;
    }

    remove(&layout.keys)?;
    remove(&layout.data)?;
    if env_vars::get(env_vars::TOWLINE_CACHE).is_some() {
        // The directory that the user has named may contain other files, or serve another node.
        printer
            .note(format!("`{}` is kept, because TOWLINE_CACHE names it", layout.cache.display()));
        return Ok(());
    }

    // Another cluster of this user may not have moved its images out of the shared cache yet.
    let shared = env_vars::cache_dir()?;
    if let Some(other) = towline_images::relocate::other_node(&shared, &layout.node()) {
        let shared = shared.display();
        let other = other.display();
        printer.note(format!(
            "`{shared}` is kept, because the node in `{other}` has its images there"
        ));
        return Ok(());
    }
    remove(&shared)
}

async fn sandboxes(layout: &Layout, printer: &Printer) -> anyhow::Result<Vec<v1::Sandbox>> {
    start::ensure_started(layout, printer).await?;
    stop::list(&mut enroll::connect(layout).await?).await
}

fn describe_loss(sandbox: &v1::Sandbox) -> String {
    let folder = sandbox.spec.as_ref().and_then(|spec| spec.folder.as_ref());
    let folder = folder.map(|folder| human::printable(&String::from_utf8_lossy(&folder.path)));
    let lost = match folder {
        None => "all of its files".to_owned(),
        Some(folder) if state::is_fork(sandbox) => {
            format!("its changes to `{folder}` that you have not applied")
        }
        Some(folder) => format!("its files that have not been synced to `{folder}`"),
    };
    format!("this deletes sandbox {}, with {lost}", sandbox::name(sandbox))
}

fn confirm() -> Result<(), Failure> {
    const ALL: &str = "all sandboxes, images, checkpoints, named disks and secrets on this machine";
    if !prompt::can_ask() {
        let refusal = Failure::usage(format!("`--purge` deletes {ALL}"));
        return Err(refusal.hint("add `--yes` to confirm that; nothing was deleted"));
    }
    prompt::confirm(&format!("Delete {ALL} for good?"))
}

fn remove(directory: &Path) -> anyhow::Result<()> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.with_context(|| format!("could not delete `{}`", directory.display())),
    }
}
