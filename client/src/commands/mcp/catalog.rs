//! `tow mcp catalog`: manages the servers and services that the gateway offers.

mod import;

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use serde::Serialize;
use towline_mcp::catalog::{
    self, CatalogError, CatalogFile, Definition, Definitions, Folder, Grant, Index,
};
use towline_policy::Pattern;
use towline_sdk::human;
use towline_workspace::{input, parse};

use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::prompt;

/// Maximum width of a description in the table.
const DESCRIPTION_WIDTH: usize = 60;
/// Maximum size of a value on standard input.
const INPUT_MAX: usize = 64 << 10;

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
    /// Add an MCP server from an image, from npm or PyPI, or at a URL
    Add(Box<AddArgs>),
    /// List the entries, or those that match keywords
    Ls {
        /// Keywords; the best match comes first
        #[arg(value_name = "WORD")]
        query: Vec<String>,
    },
    /// Add the servers of a coding agent's or an editor's file, a `server.json`, or Docker's or
    /// Towline's catalog
    Import(import::ImportArgs),
    /// Set configuration values of an entry, or grant it folders
    Set {
        /// Name of the entry
        #[arg(value_name = "NAME")]
        name: String,
        /// A value, or `DIR[:ro]` for a folder; an empty one unsets it, and KEY alone prompts for it
        #[arg(value_name = "KEY=VALUE", required = true)]
        values: Vec<String>,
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
    /// Image of the server; a command of `npx` or `uvx` needs none
    #[arg(long, value_name = "REF", required_unless_present_any = ["service", "url", "command"])]
    image: Option<String>,
    /// Address of a remote server; a path that ends in /sse selects the SSE transport
    #[arg(long, value_name = "URL")]
    url: Option<String>,
    /// Header for the remote server, as in 'Authorization: Bearer {{SECRET}}' (repeatable)
    #[arg(long, value_name = "HEADER", requires = "url")]
    header: Vec<String>,
    /// Keep this directory in a named disk, which is created if it is missing (repeatable)
    #[arg(long, value_name = "NAME:PATH")]
    disk_mount: Vec<String>,
    /// Grant the server a folder, which syncs; with :ro it cannot change it (repeatable)
    #[arg(long, value_name = "HOST:GUEST[:ro]")]
    volume: Vec<String>,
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
    optional_secrets: &'a [String],
    disks: &'a [String],
    url: Option<&'a str>,
    config: Vec<ConfigView<'a>>,
    folders: Vec<FolderView<'a>>,
    /// The settings that an import could not keep, and those that the user has to supply.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    notes: Vec<String>,
}

#[derive(Serialize)]
struct ConfigView<'a> {
    name: &'a str,
    description: &'a str,
    required: bool,
    set: bool,
}

#[derive(Serialize)]
struct FolderView<'a> {
    name: &'a str,
    description: &'a str,
    required: bool,
    path: Option<&'a str>,
    granted: Vec<Grant>,
}

pub(super) async fn run(args: CatalogArgs, env: &Env) -> Outcome {
    let file = CatalogFile::of_user()?;
    match args.verb {
        CatalogVerb::Add(args) => add(&file, *args, env)?,
        CatalogVerb::Ls { query } => list(&file, &query.join(" "), env)?,
        CatalogVerb::Import(args) => return import::run(&file, args, env).await,
        CatalogVerb::Set { name, values } => set(&file, &name, values, env).await?,
        CatalogVerb::Rm { names } => {
            let mut removed = file.definitions()?;
            file.remove(&names)?;
            removed.retain(|name, _| names.contains(name));
            print_changed(&removed, env)?;
            for name in &names {
                super::login::sign_out(&file, name, env).await?;
            }
        }
    }
    Ok(Exit::OK)
}

/// Splits each text into a name and a value. Returns nothing if one lacks the separator.
fn pairs<C: FromIterator<(String, String)>>(texts: &[String], separator: char) -> Option<C> {
    let split = texts.iter().map(|text| text.split_once(separator));
    split.map(|pair| pair.map(|(name, value)| (name.into(), value.into()))).collect()
}

fn add(file: &CatalogFile, args: AddArgs, env: &Env) -> anyhow::Result<()> {
    let variables = pairs(&args.env, '=');
    let headers: BTreeMap<String, String> =
        pairs(&args.header, ':').ok_or_else(|| Failure::usage("`--header` needs 'NAME: VALUE'"))?;
    let entry = Definition {
        description: args.description.unwrap_or_default(),
        service: args.service,
        image: args.image.unwrap_or_default(),
        command: args.command,
        user: args.user,
        memory_mib: args.memory,
        hosts: args.allow.iter().map(Pattern::to_string).collect(),
        secrets: args.secret,
        disks: args.disk_mount,
        folders: folders_of(&args.volume)?,
        url: args.url,
        headers: headers.into_iter().map(|(name, value)| (name, value.trim().into())).collect(),
        env: variables.ok_or_else(|| {
            Failure::usage("`--env` needs NAME=VALUE").hint("for a credential, use `--secret NAME`")
        })?,
        ..Definition::default()
    };

    let name = args.name;
    let refusal = format!("cannot add `{}`", human::excerpt(&name));
    entry.check(&name).map_err(|error| Failure::usage(format!("{refusal}: {error}")))?;

    let new = Definitions::from([(name.clone(), entry)]);
    if let Some((_, conflict)) = file.add_definitions(new.clone(), args.replace)?.first() {
        let hint = "choose another name, or use `--replace`";
        return Err(Failure::new(format!("{refusal}: {conflict}")).hint(hint).into());
    }
    report_grants(&new, env);
    Ok(print_changed(&new, env)?)
}

/// Reads the arguments of `set`. A key alone gets its value from the user, so that a password stays out
/// of the list of processes and the shell's history.
async fn read_values(
    texts: Vec<String>,
    entry: &Definition,
) -> anyhow::Result<Vec<(String, String)>> {
    let mut values = Vec::new();
    for text in texts {
        if let Some((key, value)) = text.split_once('=') {
            values.push((key.to_owned(), value.to_owned()));
            continue;
        }
        if !entry.has_secret(&text) && !entry.config.contains_key(&text) {
            return Err(Failure::usage("a configuration value or a folder is KEY=VALUE").into());
        }

        let typed = if prompt::can_ask() {
            String::from_utf8(prompt::hidden(&text, "nothing was changed").await?)?
        } else {
            input::read(Path::new("-"), INPUT_MAX).context("could not read standard input")?
        };
        let value = typed.trim_end_matches(['\r', '\n']);
        if value.is_empty() {
            let hint = format!("`{text}=` unsets it");
            return Err(Failure::usage(format!("`{text}` got no value")).hint(hint).into());
        }
        values.push((text, value.to_owned()));
    }
    Ok(values)
}

async fn set(file: &CatalogFile, name: &str, texts: Vec<String>, env: &Env) -> anyhow::Result<()> {
    let entry = file.definitions()?.remove(name);
    let entry = entry.ok_or_else(|| CatalogError::NotFound(name.into()))?;
    let values = read_values(texts, &entry).await?;
    file.configure(name, &values)?;

    for (key, _) in values.iter().filter(|(key, value)| entry.has_secret(key) && !value.is_empty())
    {
        env.printer.warning(format!(
            "`{name}` now gets the value of {key} instead of a secret; it is stored in `{}`",
            file.path().display()
        ));
    }

    let mut changed = file.definitions()?;
    changed.retain(|other, _| other == name);
    if values.iter().any(|(key, _)| entry.folders.contains_key(key)) {
        report_grants(&changed, env);
    }
    Ok(print_changed(&changed, env)?)
}

/// Names the granted folders by their real paths, which may differ from those that were typed.
fn report_grants(entries: &Definitions, env: &Env) {
    for (name, entry) in entries {
        for folder in entry.folders.values() {
            for grant in &folder.grants {
                let access = if folder.is_writable(grant) { "read and change" } else { "read" };
                env.printer
                    .caveat(format!("`{name}` can {access} {}", human::printable(&grant.path)));
            }
        }
    }
}

/// Converts each `HOST:GUEST[:ro]` into a folder with its grant.
fn folders_of(volumes: &[String]) -> anyhow::Result<BTreeMap<String, Folder>> {
    let mut folders = BTreeMap::new();
    for (index, volume) in volumes.iter().enumerate() {
        let (grant, path) = match volume.split(':').collect::<Vec<_>>()[..] {
            [host, path] => (Grant::parse(host)?, path),
            [host, path, access @ ("ro" | "rw")] => {
                (Grant::parse(&format!("{host}:{access}"))?, path)
            }
            _ => return Err(Failure::usage("`--volume` needs HOST:GUEST or HOST:GUEST:ro").into()),
        };

        let name = if index == 0 { "folder".into() } else { format!("folder{}", index + 1) };
        let path = Some(path.to_owned());
        folders.insert(
            name,
            Folder { required: true, path, grants: vec![grant], ..Folder::default() },
        );
    }
    Ok(folders)
}

fn list(file: &CatalogFile, query: &str, env: &Env) -> anyhow::Result<()> {
    let mut all = catalog::built_in_definitions();
    let mut own = file.definitions()?;
    let built_in: Vec<String> = all.keys().filter(|it| !own.contains_key(*it)).cloned().collect();
    all.append(&mut own);

    let index = if query.is_empty() { None } else { Some(Index::of(&all)) };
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

        let secrets = [&entry.secrets[..], &entry.optional_secrets].concat();
        rows.push(vec![
            name.to_owned(),
            entry.kind().to_owned(),
            if is_built_in { "built-in" } else { "user" }.to_owned(),
            list_or_dash(&entry.resolved().hosts),
            list_or_dash(&secrets),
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

fn print_changed(entries: &Definitions, env: &Env) -> std::io::Result<()> {
    entries.iter().try_for_each(|(name, entry)| env.printer.result(&view(name, entry, false), name))
}

fn view<'a>(name: &'a str, entry: &'a Definition, built_in: bool) -> EntryView<'a> {
    let config = entry.config.iter().map(|(name, value)| ConfigView {
        name,
        description: &value.description,
        required: value.required,
        set: value.value.is_some(),
    });
    let folders = entry.folders.iter().map(|(name, folder)| FolderView {
        name,
        description: &folder.description,
        required: folder.required,
        path: folder.path.as_deref(),
        granted: (folder.grants.iter())
            .map(|grant| Grant { path: grant.path.clone(), read_only: !folder.is_writable(grant) })
            .collect(),
    });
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
        optional_secrets: &entry.optional_secrets,
        disks: &entry.disks,
        url: entry.url.as_deref(),
        config: config.collect(),
        folders: folders.collect(),
        notes: Vec::new(),
    }
}
