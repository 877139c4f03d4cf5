//! Offers to bring the MCP servers of an agent's own configuration along, through the gateway.

use std::path::{Path, PathBuf};

use towline_mcp::catalog::{CatalogError, CatalogFile, FormatError, Offer};
use towline_policy::Rules;
use towline_sdk::human;
use towline_workspace::agent::definition::Agent;
use towline_workspace::cluster::Cluster;
use towline_workspace::spec::SpecOptions;

use crate::env::Env;
use crate::mcp::import;
use crate::prompt;

/// A file in which an agent finds MCP servers.
pub(super) struct List {
    file: PathBuf,
    /// The file is the workspace folder's, so a stranger or a sandbox may have written it.
    is_folders: bool,
}

/// Returns the user's own list, and then that of the workspace folder.
pub(super) fn lists(agent: &Agent, folder: Option<&Path>) -> Vec<List> {
    let own = agent.users_servers().map(|file| List { file, is_folders: false });
    let folders = folder.and_then(|folder| agent.folders_servers(folder));
    own.into_iter().chain(folders.map(|file| List { file, is_folders: true })).collect()
}

/// Makes an offer for each list. A failure is only a warning, because the agent works without them.
pub(super) async fn offer(
    lists: &[List],
    folder: Option<&Path>,
    spec: &SpecOptions,
    cluster: &Cluster,
    env: &Env,
) {
    for list in lists {
        // The box keeps the import out of the future of every command.
        if let Err(error) = Box::pin(offer_list(list, folder, spec, cluster, env)).await {
            let text = format!("could not bring your MCP servers along: {error:#}");
            env.printer.warning(human::printable(&text));
        }
    }
}

async fn offer_list(
    list: &List,
    folder: Option<&Path>,
    spec: &SpecOptions,
    cluster: &Cluster,
    env: &Env,
) -> anyhow::Result<()> {
    let catalog = CatalogFile::of_user()?;
    let mut offer = match Offer::read(&list.file, folder, &catalog) {
        // Most of these files are an agent's general settings, which need not list any server.
        Err(CatalogError::Invalid(_, FormatError::Unknown)) => return Ok(()),
        offer => offer?,
    };
    if offer.is_empty() {
        return Ok(());
    }

    let policy = policy_of(spec, cluster).await?;
    offer.retain_useful(&policy, &Rules::new(&cluster.policy_access("", &policy).await?)?);
    if offer.is_empty() {
        return Ok(());
    }

    let file = human::printable(&list.file.to_string_lossy());
    let found = if list.is_folders {
        format!("`{file}` has MCP servers, which came with this folder and may be anybody's")
    } else {
        format!("`{file}` has MCP servers that the agent lacks in its sandbox")
    };
    if !prompt::can_ask() {
        env.printer.caveat(format!("{found}; `{}` brings them along", offer.command(&policy)));
        return Ok(());
    }

    let mut question = format!("{found}:\n{}\n", offer.summary().join("\n"));
    if !offer.import.tokens.is_empty() {
        question += "Their tokens become secrets, which all users of your project can use.\n";
    }
    if towline_policy::built_in(&policy).is_none() {
        question += &format!("Your project's policy `{policy}` will name them under `[mcp]`.\n");
    }
    if !prompt::ask(&format!("{question}Bring them along, each in a sandbox of its own?"))? {
        offer.decline()?;
        env.printer.hint(format!("`{}` does it later", offer.command(&policy)));
        return Ok(());
    }

    // The import uses what the user has just seen. The file may have changed since.
    import::add(&catalog, &mut offer.import, false, env)?;
    import::give_rights(&offer.import, Some(&policy), env).await?;
    Ok(offer.accept(&policy)?)
}

/// Returns the policy under which the agent is about to run. A plan names it, or a sandbox to reuse.
async fn policy_of(spec: &SpecOptions, cluster: &Cluster) -> anyhow::Result<String> {
    if let Some(policy) = &spec.policy {
        return Ok(policy.clone());
    }

    let sandbox = cluster.find_sandbox(spec.name.as_deref().unwrap_or_default()).await?;
    let policy = sandbox.and_then(|sandbox| sandbox.spec).map(|spec| spec.policy);
    Ok(policy.filter(|it| !it.is_empty()).unwrap_or_else(|| towline_policy::BUILT_IN[0].into()))
}
