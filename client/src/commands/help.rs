//! `tow help`: prints the help of a command.

use clap::Args;
use towline_sdk::{human, suggest};

use crate::args::CheckWords;
use crate::error::{Exit, Failure, Outcome};

/// Arguments of `tow help`.
#[derive(Debug, Args)]
pub struct HelpArgs {
    /// The command and any subcommand, for example `run` or `image pull`; `--all` lists every command
    #[arg(value_name = "COMMAND", allow_hyphen_values = true)]
    pub words: Vec<String>,
}

pub(super) fn run(args: &HelpArgs, mut command: clap::Command, check: CheckWords) -> Outcome {
    if matches!(&args.words[..], [word] if word == "--all" || word == "-a") {
        command.print_help()?;
        return Ok(Exit::OK);
    }

    // Building gives each subcommand its full name.
    command.build();
    for word in &args.words {
        let Some(subcommand) = command.find_subcommand(word) else {
            let parent = command.get_bin_name().unwrap_or("tow");
            let known: Vec<&str> = command.get_subcommands().map(clap::Command::get_name).collect();
            let hint = match suggest::nearest(word, &known) {
                Some(near) => format!("did you mean `{parent} {near}`?"),
                None if parent == "tow" => "see `tow help --all`".to_owned(),
                None => format!("see `{parent} --help`"),
            };
            let text = format!("there is no command `{parent} {}`", human::excerpt(word));
            return Err(Failure::usage(text).hint(hint).into());
        };
        command = subcommand.clone();
    }

    // clap returns the help as an error, in the short or the long form.
    if let Err(help) = check(&[&args.words[..], &["--help".to_owned()]].concat()) {
        help.print()?;
    }
    Ok(Exit::OK)
}
