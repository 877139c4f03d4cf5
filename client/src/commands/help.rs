//! `tow help`: prints the help of a command.

use clap::Args;
use towline_sdk::{human, suggest};

use crate::error::{Exit, Failure, Outcome};

/// Arguments of `tow help`.
#[derive(Debug, Args)]
pub struct HelpArgs {
    /// The command and any subcommand, for example `run` or `image pull`
    #[arg(value_name = "COMMAND")]
    pub words: Vec<String>,
}

pub(super) fn run(args: &HelpArgs) -> Outcome {
    let mut command = crate::cli::command();
    // Building gives each subcommand its full name.
    command.build();
    for word in &args.words {
        let Some(found) = command.find_subcommand(word) else {
            let parent = command.get_bin_name().unwrap_or("tow");
            let known: Vec<&str> = command.get_subcommands().map(clap::Command::get_name).collect();
            let hint = match suggest::nearest(word, &known) {
                Some(near) => format!("did you mean `{parent} {near}`?"),
                None => format!("see `{parent} --help`"),
            };
            let text = format!("there is no command `{parent} {}`", human::excerpt(word));
            return Err(Failure::usage(text).hint(hint).into());
        };
        command = found.clone();
    }
    // clap returns the help as an error, in the short or the long form.
    let words = args.words.iter().map(String::as_str);
    if let Err(help) =
        crate::cli::parse(["tow"].into_iter().chain(words).chain(["--help"]).map(Into::into))
    {
        help.print()?;
    }
    Ok(Exit::OK)
}
