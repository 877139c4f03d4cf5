//! The steps of an import of MCP servers that `tow mcp catalog import` and `tow agent` share.

use anyhow::Context as _;
use towline_mcp::catalog::{AllowError, CatalogFile, Imported, Token, allow_servers};
use towline_sdk::human;
use towline_workspace::cluster::{Start, project_admin};

use crate::env::Env;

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
