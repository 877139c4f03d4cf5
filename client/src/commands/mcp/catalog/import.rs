//! `tow mcp catalog import`: adds a file's servers to the catalog, and its tokens to the secrets.

use std::path::PathBuf;

use clap::Args;
use towline_mcp::catalog::{CatalogFile, Imported};
use towline_sdk::human;
use towline_workspace::folder::ProjectFolder;

use super::{EntryView, view};
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::mcp::import::{add, give_rights};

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
