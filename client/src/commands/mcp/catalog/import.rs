//! `tow mcp catalog import`: adds a file's servers to the catalog, and its tokens to the secrets.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::Args;
use towline_mcp::catalog::{AllowError, CatalogFile, Imported, Token, allow_servers};
use towline_sdk::human;
use towline_workspace::cluster::{Start, project_admin};
use towline_workspace::folder::ProjectFolder;

use super::{EntryView, view};
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};

#[derive(Debug, Args)]
pub(super) struct ImportArgs {
    /// The file
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Add only these entries
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// Replace entries that have the same names, including built-in ones
    #[arg(long)]
    replace: bool,
    /// Also name the servers in this policy, so that its sandboxes can use them
    #[arg(long, value_name = "NAME")]
    policy: Option<String>,
}

/// Imports the usable entries, and fails if a named one is left out, or all are.
pub(super) async fn run(catalog: &CatalogFile, args: ImportArgs, env: &Env) -> Outcome {
    let ImportArgs { file, names, replace, policy } = args;
    let mut import = if policy.is_some() {
        let folder = ProjectFolder::current().map(|folder| folder.path);
        Imported::read_for_policy(&file, folder.as_deref())?
    } else {
        Imported::read(&file)?
    };
    if !names.is_empty() {
        import.select(&names).map_err(|name| {
            Failure::new(format!("`{}` has no entry `{}`", file.display(), human::excerpt(name)))
        })?;
    }

    let left_out = add(catalog, &mut import, replace, env)?;
    for (name, entry) in &import.entries {
        let notes = import.notes.iter().filter(|(server, _)| server == name);
        let notes = notes.map(|(_, note)| note.to_string()).collect();
        env.printer.result(&EntryView { notes, ..view(name, entry, false) }, name)?;
    }
    give_rights(&import, policy.as_deref(), env).await?;

    env.printer.hint(format!(
        "imported {}, skipped {left_out}; `tow mcp catalog ls` shows their hosts and secrets",
        import.entries.len()
    ));
    let failed = left_out > 0 && (import.entries.is_empty() || !names.is_empty());
    Ok(if failed { Exit::NO } else { Exit::OK })
}

/// Adds the entries, and warns of what they lose or need. Those whose names are taken are removed from
/// `import`. Returns the number of servers that are left out.
pub(crate) fn add(
    catalog: &CatalogFile,
    import: &mut Imported,
    replace: bool,
    env: &Env,
) -> anyhow::Result<usize> {
    let conflicts = catalog.add_definitions(import.entries.clone(), replace)?;
    for (name, reason) in &import.skipped {
        env.printer.warning(format!("skipped `{}`: {reason}", human::excerpt(name)));
    }
    for (name, conflict) in &conflicts {
        env.printer.warning(format!("skipped `{name}`: {conflict}; `--replace` replaces it"));
        import.remove(name);
    }

    for (name, note) in &import.notes {
        env.printer.warning(format!("`{name}`: {note}"));
    }
    Ok(import.skipped.len() + conflicts.len())
}

/// Stores the tokens of the added entries, and names the entries in a policy if there is one.
pub(crate) async fn give_rights(
    import: &Imported,
    policy: Option<&str>,
    env: &Env,
) -> anyhow::Result<()> {
    store_tokens(&import.tokens, env).await.context(
        "the entries were added, but not their secrets; repeat the import to store them",
    )?;

    let names: Vec<&str> = import.entries.keys().map(String::as_str).collect();
    let Some(policy) = policy.filter(|_| !names.is_empty()) else { return Ok(()) };
    let admin = project_admin(env, Start::Always).await?;
    match allow_servers(&admin, policy, &names).await {
        Ok(()) => env.printer.note(format!("the policy `{policy}` now names {}", names.join(", "))),
        Err(error @ AllowError::BuiltIn(_)) => env.printer.warning(error.to_string()),
        Err(error) => {
            return Err(error).context("the entries were added, but no policy names them");
        }
    }
    Ok(())
}

/// Stores an import's tokens as secrets. Without any, the cluster is not needed.
async fn store_tokens(tokens: &[Token], env: &Env) -> anyhow::Result<()> {
    if tokens.is_empty() {
        return Ok(());
    }

    let admin = project_admin(env, Start::Always).await?;
    for token in tokens {
        let Token { server, name, hosts, .. } = token;
        if token.store(&admin).await? {
            let hosts = hosts.join(", ");
            env.printer.note(format!(
                "`{server}`: its token is now the secret {name}, which your project's users can \
                 send to {hosts}"
            ));
        } else {
            let command = token.command();
            env.printer.warning(format!(
                "`{server}`: it uses the existing secret {name}; `{command}` replaces that"
            ));
        }
    }
    Ok(())
}
