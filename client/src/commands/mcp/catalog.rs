//! `tow mcp catalog`: manages the servers and services that the gateway offers.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::{Args, Subcommand};
use serde::Serialize;
use towline_mcp::catalog::{self, CatalogFile, Definition, Definitions, Imported, Index, Token};
use towline_policy::Pattern;
use towline_sdk::human;
use towline_workspace::cluster::{Start, project_admin};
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
    /// Add an MCP server from an image, from npm or PyPI, or at a URL
    Add(Box<AddArgs>),
    /// List the entries, or those that match keywords
    Ls {
        /// Keywords; the best match comes first
        #[arg(value_name = "WORD")]
        query: Vec<String>,
    },
    /// Add the servers of a client's `mcpServers` file, a `server.json`, or Docker's or Towline's
    /// catalog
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
    /// Set configuration values of an entry
    Set {
        /// Name of the entry
        #[arg(value_name = "NAME")]
        name: String,
        /// A value; an empty one unsets it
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
    /// Address of a remote server that speaks Streamable HTTP
    #[arg(long, value_name = "URL")]
    url: Option<String>,
    /// Header for the remote server, as in 'Authorization: Bearer {{SECRET}}' (repeatable)
    #[arg(long, value_name = "HEADER", requires = "url")]
    header: Vec<String>,
    /// Keep this directory in a named disk, which is created if it is missing (repeatable)
    #[arg(long, value_name = "NAME:PATH")]
    disk_mount: Vec<String>,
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

pub(super) async fn run(args: CatalogArgs, env: &Env) -> Outcome {
    let file = CatalogFile::of_user()?;
    match args.verb {
        CatalogVerb::Add(args) => add(&file, *args, env)?,
        CatalogVerb::Ls { query } => list(&file, &query.join(" "), env)?,
        CatalogVerb::Import { file: path, names, replace } => {
            return import(&file, (&path, &names), replace, env).await;
        }
        CatalogVerb::Set { name, values } => {
            let values: Vec<_> = pairs(&values, '=')
                .ok_or_else(|| Failure::usage("a configuration value is KEY=VALUE"))?;
            file.configure(&name, &values)?;
            let mut changed = file.definitions()?;
            changed.retain(|other, _| *other == name);
            print_changed(&changed, env)?;
        }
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
    Ok(print_changed(&new, env)?)
}

/// Imports the usable entries, and fails if a named one is left out, or all are.
async fn import(
    file: &CatalogFile,
    (path, names): (&Path, &[String]),
    replace: bool,
    env: &Env,
) -> Outcome {
    let mut import = Imported::read(path)?;
    if !names.is_empty() {
        import.select(names).map_err(|name| {
            Failure::new(format!("`{}` has no entry `{}`", path.display(), human::excerpt(name)))
        })?;
    }

    let conflicts = file.add_definitions(import.entries.clone(), replace)?;
    for (name, reason) in &import.skipped {
        env.printer.warning(format!("skipped `{}`: {reason}", human::excerpt(name)));
    }
    for (name, conflict) in &conflicts {
        env.printer.warning(format!("skipped `{name}`: {conflict}; `--replace` replaces it"));
        import.remove(name);
    }

    let mut notes = BTreeMap::<_, Vec<String>>::new();
    for (name, note) in &import.notes {
        env.printer.warning(format!("`{name}`: {note}"));
        notes.entry(name).or_default().push(note.to_string());
    }
    for (name, entry) in &import.entries {
        let notes = notes.remove(name).unwrap_or_default();
        env.printer.result(&EntryView { notes, ..view(name, entry, false) }, name)?;
    }

    store_tokens(&import.tokens, env).await.context(
        "the entries were added, but not their secrets; repeat the import to store them",
    )?;

    let left_out = import.skipped.len() + conflicts.len();
    env.printer.hint(format!(
        "imported {}, skipped {left_out}; `tow mcp catalog ls` shows their hosts and secrets",
        import.entries.len()
    ));
    let failed = left_out > 0 && (import.entries.is_empty() || !names.is_empty());
    Ok(if failed { Exit::NO } else { Exit::OK })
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
        notes: Vec::new(),
    }
}
