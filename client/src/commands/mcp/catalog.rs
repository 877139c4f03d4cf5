//! `tow mcp catalog`: manages the servers and services that the gateway offers.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use serde::Serialize;
use towline_mcp::catalog::{self, CatalogFile, Entries, Entry, Import, Index};
use towline_policy::Pattern;
use towline_sdk::human;
use towline_workspace::parse;

use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};

/// Maximum width of a description in the table.
const DESCRIPTION_WIDTH: usize = 60;

/// Arguments of `tow mcp catalog`.
#[derive(Debug, Args)]
pub struct CatalogArgs {
    /// Print one JSON object per entry
    #[arg(long, global = true)]
    pub json: bool,
    #[command(subcommand)]
    verb: CatalogVerb,
}

#[derive(Debug, Subcommand)]
enum CatalogVerb {
    /// Add an MCP server that runs in an image and speaks over stdio
    Add(Box<AddArgs>),
    /// List the entries, or those that match keywords
    Ls {
        /// Keywords; the best match comes first
        #[arg(value_name = "WORD")]
        query: Vec<String>,
    },
    /// Add the entries of a file in Towline's TOML format or Docker's YAML format
    Import {
        /// The file
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Add only these entries
        #[arg(value_name = "NAME")]
        names: Vec<String>,
        /// Replace entries that have the same names, including built-in ones
        #[arg(long)]
        replace: bool,
    },
    /// Remove entries that you added
    Rm {
        /// Names of the entries
        #[arg(value_name = "NAME", required = true)]
        names: Vec<String>,
    },
}

#[derive(Debug, Args)]
struct AddArgs {
    /// Name of the entry
    #[arg(value_name = "NAME")]
    name: String,
    /// Image of the server
    #[arg(long, value_name = "REF", required_unless_present = "service")]
    image: Option<String>,
    /// Add a service of this kind instead of a server: postgres or redis
    #[arg(long, value_name = "KIND")]
    service: Option<String>,
    /// Its purpose, in the words that an agent would search for
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Destination that the server may reach (repeatable) [default: no network]
    #[arg(long, value_name = "HOST", value_parser = Pattern::parse)]
    allow: Vec<Pattern>,
    /// Secret whose placeholder the server gets (repeatable)
    #[arg(long, value_name = "NAME")]
    secret: Vec<String>,
    /// Environment variable of the server (repeatable)
    #[arg(short, long, value_name = "NAME=VALUE")]
    env: Vec<String>,
    /// Memory size [default: 512m]
    #[arg(short, long, value_name = "SIZE", value_parser = parse::size_mib)]
    memory: Option<u64>,
    /// Run as this user instead of the image's
    #[arg(short, long, value_name = "USER")]
    user: Option<String>,
    /// Replace an entry that has the same name, even a built-in one
    #[arg(long)]
    replace: bool,
    /// Command, or arguments for the image's entrypoint
    #[arg(value_name = "CMD", last = true)]
    command: Vec<String>,
}

/// An entry in `--json`. It omits the values of variables.
#[derive(Serialize)]
struct EntryView<'a> {
    schema: &'static str,
    name: &'a str,
    kind: &'static str,
    built_in: bool,
    description: &'a str,
    image: &'a str,
    command: &'a [String],
    hosts: &'a [String],
    secrets: &'a [String],
    tools: Vec<&'a str>,
}

pub(super) fn run(args: CatalogArgs, env: &Env) -> Outcome {
    let file = CatalogFile::of_user()?;
    match args.verb {
        CatalogVerb::Add(args) => add(&file, *args, env)?,
        CatalogVerb::Ls { query } => list(&file, &query.join(" "), env)?,
        CatalogVerb::Import { file: path, names, replace } => {
            return import(&file, (&path, &names), replace, env);
        }
        CatalogVerb::Rm { names } => {
            let mut removed = file.entries()?;
            file.remove(&names)?;
            removed.retain(|name, _| names.contains(name));
            print_changed(&removed, env)?;
        }
    }
    Ok(Exit::OK)
}

fn add(file: &CatalogFile, args: AddArgs, env: &Env) -> anyhow::Result<()> {
    let variables: Option<BTreeMap<String, String>> = args
        .env
        .iter()
        .map(|text| text.split_once('=').map(|(name, value)| (name.into(), value.into())))
        .collect();
    let entry = Entry {
        description: args.description.unwrap_or_default(),
        service: args.service,
        image: args.image.unwrap_or_default(),
        command: args.command,
        user: args.user,
        memory_mib: args.memory,
        hosts: args.allow.iter().map(Pattern::to_string).collect(),
        secrets: args.secret,
        env: variables.ok_or_else(|| {
            Failure::usage("`--env` needs NAME=VALUE").hint("for a credential, use `--secret NAME`")
        })?,
        ..Entry::default()
    };

    let name = args.name;
    let refusal = format!("cannot add `{}`", human::excerpt(&name));
    entry.check(&name).map_err(|error| Failure::usage(format!("{refusal}: {error}")))?;

    let new = Entries::from([(name.clone(), entry)]);
    if let Some((_, conflict)) = file.add(new.clone(), args.replace)?.first() {
        let hint = "choose another name, or use `--replace`";
        return Err(Failure::new(format!("{refusal}: {conflict}")).hint(hint).into());
    }
    Ok(print_changed(&new, env)?)
}

/// Imports the usable entries, and fails if a named one is left out, or all are.
fn import(
    file: &CatalogFile,
    (path, names): (&Path, &[String]),
    replace: bool,
    env: &Env,
) -> Outcome {
    let Import { mut entries, mut skipped } = Import::read(path)?;
    if !names.is_empty() {
        entries.retain(|name, _| names.iter().any(|wanted| wanted.eq_ignore_ascii_case(name)));
        skipped.retain(|(name, _)| names.iter().any(|wanted| wanted.eq_ignore_ascii_case(name)));
    }
    let present: Vec<&String> =
        entries.keys().chain(skipped.iter().map(|(name, _)| name)).collect();
    if let Some(name) =
        names.iter().find(|wanted| !present.iter().any(|name| name.eq_ignore_ascii_case(wanted)))
    {
        let text = format!("`{}` has no entry `{}`", path.display(), human::excerpt(name));
        return Err(Failure::new(text).into());
    }

    let conflicts = file.add(entries.clone(), replace)?;
    for (name, reason) in &skipped {
        env.printer.warning(format!("skipped `{}`: {reason}", human::excerpt(name)));
    }
    for (name, conflict) in &conflicts {
        env.printer.warning(format!("skipped `{name}`: {conflict}; `--replace` replaces it"));
        entries.remove(name);
    }

    print_changed(&entries, env)?;
    let left_out = skipped.len() + conflicts.len();
    env.printer.hint(format!(
        "imported {}, skipped {left_out}; `tow mcp catalog ls` shows their hosts and secrets",
        entries.len()
    ));
    let failed = left_out > 0 && (entries.is_empty() || !names.is_empty());
    Ok(if failed { Exit::NO } else { Exit::OK })
}

fn list(file: &CatalogFile, query: &str, env: &Env) -> anyhow::Result<()> {
    let mut all = catalog::built_in();
    let mut own = file.entries()?;
    let built_in: Vec<String> = all.keys().filter(|it| !own.contains_key(*it)).cloned().collect();
    all.append(&mut own);

    let index = if query.is_empty() { None } else { Some(Index::new(&all)) };
    let names = match &index {
        Some(index) => index.search(query),
        None => all.keys().map(String::as_str).collect(),
    };

    let heading = ["NAME", "KIND", "SOURCE", "HOSTS", "SECRETS", "DESCRIPTION"];
    let mut rows = vec![heading.map(String::from).to_vec()];
    for name in names {
        let entry = &all[name];
        let is_built_in = built_in.iter().any(|it| it == name);
        if env.printer.json() {
            env.printer.view(&view(name, entry, is_built_in))?;
            continue;
        }
        rows.push(vec![
            name.to_owned(),
            entry.kind().to_owned(),
            if is_built_in { "built-in" } else { "user" }.to_owned(),
            list_or_dash(&entry.hosts),
            list_or_dash(&entry.secrets),
            human::shortened(entry.description.lines().next().unwrap_or(""), DESCRIPTION_WIDTH),
        ]);
    }

    if !env.printer.json() {
        env.printer.answer_lines(&human::table(&rows))?;
    }
    Ok(())
}

fn list_or_dash(list: &[String]) -> String {
    if list.is_empty() { "-".into() } else { list.join(", ") }
}

fn print_changed(entries: &Entries, env: &Env) -> std::io::Result<()> {
    entries.iter().try_for_each(|(name, entry)| env.printer.result(&view(name, entry, false), name))
}

fn view<'a>(name: &'a str, entry: &'a Entry, built_in: bool) -> EntryView<'a> {
    EntryView {
        schema: "towline.mcp-entry/1",
        name,
        kind: entry.kind(),
        built_in,
        description: &entry.description,
        image: &entry.image,
        command: &entry.command,
        hosts: &entry.hosts,
        secrets: &entry.secrets,
        tools: entry.tools().map(|(name, _)| name).collect(),
    }
}
