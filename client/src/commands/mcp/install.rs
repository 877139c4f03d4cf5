//! `tow mcp install`: adds the server or the gateway to the user's configuration of an MCP client.

use anyhow::Context as _;
use clap::{Args, ValueEnum};
use towline_mcp::install::{self, Client, Entry, flags};
use towline_sdk::env_vars;
use towline_sdk::human::printable;

use crate::args::CheckWords;
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};

/// The variables that locate the daemon and the user's contexts. Most clients do not pass them on.
const LOCATIONS: [&str; 6] = [
    env_vars::XDG_RUNTIME_DIR,
    env_vars::XDG_CONFIG_HOME,
    env_vars::XDG_DATA_HOME,
    env_vars::XDG_STATE_HOME,
    env_vars::XDG_CACHE_HOME,
    env_vars::TOWLINE_CACHE,
];

/// Arguments of `tow mcp install`.
#[derive(Debug, Args)]
pub struct InstallArgs {
    /// The MCP client
    #[arg(value_enum, value_name = "CLIENT")]
    pub client: ClientName,
    /// Add `tow mcp gateway` instead of `tow mcp serve`
    #[arg(long)]
    pub gateway: bool,
    /// Print the entry, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Flags of the server [default: those of an existing entry]
    #[arg(last = true, value_name = "FLAGS")]
    pub flags: Vec<String>,
}

/// The clients that `tow mcp install` knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ClientName {
    /// Claude Code
    Claude,
    /// Cursor
    Cursor,
    /// Visual Studio Code
    Vscode,
    /// Codex
    Codex,
    /// Gemini CLI
    Gemini,
}

impl InstallArgs {
    /// Returns whether the server's flags include this one, with or without a value.
    fn has_flag(&self, flag: &str) -> bool {
        self.flags.iter().any(|word| word.split('=').next() == Some(flag))
    }
}

pub(super) fn run(args: &InstallArgs, check: CheckWords, env: &Env) -> Outcome {
    let client = match args.client {
        ClientName::Claude => Client::Claude,
        ClientName::Cursor => Client::Cursor,
        ClientName::Vscode => Client::VsCode,
        ClientName::Codex => Client::Codex,
        ClientName::Gemini => Client::Gemini,
    };
    let path = client.path()?;
    let mut entry = entry(args, check, env)?;

    let unchanged = format!("`{}` was not changed", path.display());
    let before = install::read(&path).context(unchanged.clone())?;
    let installed = client.installed(&before, &entry.name).context(unchanged.clone())?;
    if args.flags.is_empty() {
        flags::inherit(&installed, &mut entry);
    }
    let (after, words) = client.edit(&before, &entry).context(unchanged.clone())?;

    let name = &entry.name;
    let shown = path.display();
    let line = printable(&words.join(" "));
    if args.dry_run {
        // Print only this entry, because the rest of the file may contain the tokens of other servers.
        let (alone, _) = client.edit("", &Entry { args: words, ..entry.clone() })?;
        env.printer.answer(alone.trim())?;
        let verb = if after == before { "is already" } else { "would be" };
        env.printer.note(format!("this entry {verb} in `{shown}`"));
    } else if after == before {
        env.printer.answer(format!("{name} is already in `{shown}`: tow {line}"))?;
    } else {
        install::write(&path, &after).context(unchanged)?;
        env.printer.answer(format!("installed {name} in `{shown}`: tow {line}"))?;
        env.printer.hint("restart the client to load it");
    }

    let dropped = flags::dropped(&installed, &entry);
    if !dropped.is_empty() {
        let verb = if args.dry_run { "would no longer have" } else { "no longer has" };
        env.printer.warning(format!(
            "the entry {verb} `{}`, which may have restricted the agent; flags after `--` replace \
             all earlier ones, so repeat those that you need",
            printable(&dropped.join("`, `"))
        ));
    }
    Ok(Exit::OK)
}

fn entry(args: &InstallArgs, check: CheckWords, env: &Env) -> anyhow::Result<Entry> {
    let (name, verb) =
        if args.gateway { ("towline-gateway", "gateway") } else { ("towline", "serve") };
    if args.has_flag("--listen") {
        return Err(Failure::usage("a client that starts the server cannot use `--listen`").into());
    }

    let mut words = vec!["mcp".to_owned(), verb.to_owned()];
    words.extend(env.context.iter().map(|context| format!("--context={context}")));
    // Cursor starts a user's servers outside the project.
    if args.client == ClientName::Cursor
        && !args.gateway
        && !args.has_flag("--folder")
        && !args.has_flag("--no-sync")
    {
        words.push("--folder=${workspaceFolder}".to_owned());
    }
    words.extend(args.flags.iter().cloned());

    check(&words).map_err(|error| {
        let is_help = !error.use_stderr();
        let text = if is_help { "these flags start no server".into() } else { error.to_string() };
        let cause = text.lines().next().unwrap_or_default().trim_start_matches("error: ");
        Failure::usage(cause).hint(format!("`tow mcp {verb} --help` lists the flags"))
    })?;

    let tow = crate::own_path::lasting().context("finding the path of `tow`")?;
    let variables = LOCATIONS
        .into_iter()
        .filter_map(|name| Some((name.to_owned(), env_vars::get(name)?.into_string().ok()?)));
    Ok(Entry {
        name: name.to_owned(),
        command: tow.to_str().context("the path of `tow` is not UTF-8")?.to_owned(),
        args: words,
        keep_args: false,
        env: variables.collect(),
    })
}
