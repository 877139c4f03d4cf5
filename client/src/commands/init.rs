//! `tow init`: writes a short `towline.toml` that suits the folder.

use clap::Args;
use serde::Serialize;
use towline_workspace::folder::ProjectFolder;
use towline_workspace::init::Proposal;
use towline_workspace::user;

use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};

/// Arguments of `tow init`.
#[derive(Debug, Args)]
pub struct InitArgs {
    /// Print the file instead of writing it
    #[arg(long, conflicts_with = "json")]
    print: bool,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Serialize)]
#[serde(tag = "schema", rename = "towline.init/1")]
struct InitView<'a> {
    path: &'a str,
    detected: &'a [&'a str],
    command: &'a str,
}

pub(super) fn run(args: &InitArgs, env: &Env) -> Outcome {
    let folder = ProjectFolder::find(&std::env::current_dir()?, user::home().as_deref())
        .map_err(|error| Failure::usage(error.to_string()).hint("change to a workspace folder"))?;
    let proposal = Proposal::for_folder(&folder.path, env);
    if args.print {
        env.printer.answer(proposal.text.trim_end())?;
        return Ok(Exit::OK);
    }

    let path = proposal.write(&folder.path)?.display().to_string();
    let Proposal { detected, command, .. } = &proposal;
    let detection_note = if detected.is_empty() {
        String::new()
    } else {
        format!(" (found: {})", detected.join(", "))
    };
    env.printer.result(
        &InitView { path: &path, detected, command },
        format!("wrote {path}{detection_note}"),
    )?;
    env.printer.hint(format!("try `{command}`"));
    Ok(Exit::OK)
}
