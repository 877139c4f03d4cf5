//! Converts the catalog format of Docker's MCP gateway.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;
use towline_sdk::human;

use super::draft::{Draft, description, replace_between, scalar};
use super::tokens::is_password_name;
use super::{Drafts, Note, mounts};
use crate::catalog::entry::{DESCRIPTION_MAX, TOOLS_MAX, VALUE_MAX};
use crate::catalog::launch::reference;
use crate::catalog::{ConfigValue, EntryError, Folder, FormatError};

/// Maximum number of YAML nodes, and of parser events.
const NODES_MAX: usize = 4_000_000;
/// The keys that only describe a server. `longLived` asks for what every server here does.
const DESCRIPTIVE_KEYS: &[&str] = &[
    "dateAdded",
    "icon",
    "longLived",
    "name",
    "prompts",
    "readme",
    "ref",
    "resources",
    "source",
    "toolsUrl",
    "upstream",
];
/// The endings of the names of secrets that are addresses or signing keys, or go into a request's body.
const NOT_HTTPS_ENDINGS: &[&str] =
    &["CONNECTION_STRING", "_DSN", "_URI", "_URL", "SECRET_ACCESS_KEY", "PRIVATE_KEY", "_SECRET"];
/// Stands for a volume's target that is the same as its source.
const SAME_PATH: &str = "=";

#[derive(Deserialize)]
struct Catalog {
    registry: BTreeMap<String, Server>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Server {
    r#type: Option<String>,
    image: Option<String>,
    title: Option<String>,
    description: Option<String>,
    user: Option<String>,
    disable_network: bool,
    allow_hosts: Option<Vec<String>>,
    command: Option<Vec<String>>,
    volumes: Option<Vec<String>>,
    secrets: Option<Vec<Secret>>,
    env: Option<Vec<Variable>>,
    tools: Option<Vec<Tool>>,
    /// JSON schemas of the configuration values, each with a `name`.
    config: Option<Vec<Value>>,
    metadata: Option<Metadata>,
    remote: Option<Remote>,
    sse_endpoint: Option<String>,
    oauth: Option<OAuth>,
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

#[derive(Deserialize)]
struct Secret {
    name: Option<String>,
    env: Option<String>,
    required: Option<bool>,
}

#[derive(Deserialize)]
struct Variable {
    name: String,
    value: Option<String>,
}

#[derive(Deserialize)]
struct Tool {
    name: String,
    description: Option<String>,
}

#[derive(Default, Deserialize)]
struct Metadata {
    category: Option<String>,
    tags: Option<Vec<String>>,
}

#[derive(Default, Deserialize)]
struct Remote {
    url: Option<String>,
    transport_type: Option<String>,
    headers: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize)]
struct OAuth {
    providers: Option<Vec<Value>>,
}

pub(super) fn drafts(text: &str) -> Result<Drafts, FormatError> {
    let options = serde_saphyr::options! {
        with_snippet: false,
        budget: serde_saphyr::budget! { max_nodes: NODES_MAX, max_events: NODES_MAX },
    };
    let catalog: Catalog = serde_saphyr::from_str_with_options(text, options)
        .map_err(|error| FormatError::Yaml(Box::new(error)))?;

    let drafts = catalog.registry.into_iter().map(|(name, server)| {
        let draft = convert(&name, &server);
        (name, draft)
    });
    Ok(drafts.collect())
}

fn convert(name: &str, server: &Server) -> Result<Draft, EntryError> {
    let mut draft = Draft::new(name);
    draft.names_secrets = false;
    describe(&mut draft, server);
    declare_secrets(&mut draft, server.secrets.as_deref().unwrap_or_default());
    draft.drop_unknown(&server.others, DESCRIPTIVE_KEYS);

    let remote = server.remote.as_ref();
    let url = remote.and_then(|remote| remote.url.as_deref()).filter(|url| !url.is_empty());
    match (remote.zip(url), &server.sse_endpoint, server.r#type.as_deref()) {
        (Some((remote, url)), _, _) => convert_remote(&mut draft, server, remote, url)?,
        (None, Some(url), _) => draft.connect(url.clone(), "sse")?,
        (None, None, None | Some("server")) => convert_image(&mut draft, server),
        (None, None, Some(other)) => return Err(EntryError::DockerType(other.into())),
    }

    if server.config.iter().flatten().any(|schema| schema["anyOf"].is_array()) {
        draft.note(Note::Dropped("`anyOf`, the check that one group of values is set".into()));
    }
    Ok(draft)
}

fn describe(draft: &mut Draft, server: &Server) {
    let entry = &mut draft.entry;
    entry.description = description(server.description.as_deref().unwrap_or_default());
    entry.tags.extend(server.title.clone());
    if let Some(metadata) = &server.metadata {
        entry.tags.extend(metadata.category.iter().chain(metadata.tags.iter().flatten()).cloned());
    }

    for tool in server.tools.iter().flatten().take(TOOLS_MAX) {
        let text = description(tool.description.as_deref().unwrap_or_default());
        entry.tools.insert(tool.name.clone(), text);
    }
}

/// Docker starts a server without its secrets, and several of them are often alternatives. So only
/// a server's single secret counts as required, unless the catalog says otherwise.
fn declare_secrets(draft: &mut Draft, secrets: &[Secret]) {
    for secret in secrets {
        let Some(name) = secret.env.as_deref().filter(|name| !name.is_empty()) else {
            let name = secret.name.as_deref().unwrap_or_default();
            draft.note(Note::Dropped(format!("the secret `{name}`, which has no variable")));
            continue;
        };

        draft.secret(name, secret.required.unwrap_or(secrets.len() == 1));
        if is_password_name(name) || NOT_HTTPS_ENDINGS.iter().any(|it| name.ends_with(it)) {
            draft.not_https.insert(name.into());
        }
    }
}

fn uses_oauth(server: &Server) -> bool {
    server.oauth.iter().flat_map(|oauth| &oauth.providers).any(|providers| !providers.is_empty())
}

fn convert_remote(
    draft: &mut Draft,
    server: &Server,
    remote: &Remote,
    url: &str,
) -> Result<(), EntryError> {
    let url = expand(draft, server, url);
    draft.connect(url, remote.transport_type.as_deref().unwrap_or_default())?;
    for (name, value) in remote.headers.iter().flatten() {
        let value = expand(draft, server, value);
        draft.header(name, value);
    }

    // A token in a header is an alternative to the sign-in, which then is not needed.
    let has_token = draft.entry.headers.keys().any(|it| it.eq_ignore_ascii_case("authorization"));
    if uses_oauth(server) && !has_token {
        draft.entry.oauth = Some(crate::catalog::OAuth::default());
    }

    // A secret that no request carries must not keep the server from starting.
    let texts = draft.entry.headers.values().chain(&draft.entry.url);
    let texts: String = texts.map(String::as_str).collect();
    let unused = draft.entry.secrets.extract_if(.., |name| !texts.contains(&reference(name)));
    draft.entry.optional_secrets.extend(unused);
    Ok(())
}

fn convert_image(draft: &mut Draft, server: &Server) {
    draft.entry.image = server.image.clone().unwrap_or_default();

    // Docker does not restrict a server that lists no hosts.
    if server.disable_network {
        draft.entry.hosts.clear();
    } else if let Some(hosts) = server.allow_hosts.as_ref().filter(|hosts| !hosts.is_empty()) {
        draft.entry.hosts.clone_from(hosts);
    }

    // The volumes come first, because variables and arguments can refer to their folders.
    for volume in server.volumes.iter().flatten() {
        convert_volume(draft, server, volume);
    }

    // Docker leaves out an empty variable. Here it would hide the secret of the same name.
    for variable in server.env.iter().flatten() {
        let value = expand(draft, server, variable.value.as_deref().unwrap_or_default());
        if !value.is_empty() {
            draft.entry.env.insert(variable.name.clone(), value);
        }
    }
    for word in server.command.iter().flatten() {
        let word = expand(draft, server, word);
        draft.entry.command.push(word);
    }

    match server.user.as_deref() {
        None | Some("") => {}
        Some(user) if user.contains("{{") => draft.note(Note::Dropped("the setting `user`".into())),
        Some(user) => draft.entry.user = Some(user.into()),
    }
    if uses_oauth(server) {
        draft.note(Note::Dropped("the sign-in with OAuth; its secret takes a token".into()));
    }
}

/// Converts a volume. One whose source is a configuration value becomes a request for a folder.
fn convert_volume(draft: &mut Draft, server: &Server, volume: &str) {
    let Some((inside, rest)) = volume.strip_prefix("{{").and_then(|it| it.split_once("}}")) else {
        return draft.volume(volume);
    };
    let expression = Expression::parse(server, inside);

    // The filters `volume` and `mount_as` supply the target, which is otherwise the rest of the text.
    let full = match expression.filters.iter().find_map(|it| it.strip_prefix("mount_as:")) {
        Some(target) => format!(":{}{rest}", target.trim()),
        None if expression.filters.contains(&"volume") => format!(":{{{{{inside}}}}}{rest}"),
        None => rest.to_owned(),
    };
    let full = full.replace(&format!("{{{{{inside}}}}}"), SAME_PATH);

    let (path, read_only) = match mounts::split_volume(&full) {
        Some(("", SAME_PATH, read_only)) => (None, read_only),
        Some(("", target, read_only)) if mounts::is_folder_target(target) => {
            (Some(target.to_owned()), read_only)
        }
        _ => return draft.note(Note::Mount(human::shortened(volume, DESCRIPTION_MAX))),
    };
    let folder = Folder {
        description: expression.description(),
        required: expression.is_required,
        path,
        read_only,
        grants: Vec::new(),
    };
    draft.entry.folders.insert(expression.key.to_owned(), folder);
}

/// Converts `{{SERVER.KEY|FILTER}}`, which is a configuration value or a folder, and `$NAME` or
/// `${NAME}`, which is a secret or an earlier variable.
fn expand(draft: &mut Draft, server: &Server, text: &str) -> String {
    let text = replace_between(text, ("{{", "}}"), |inside| Some(config(draft, server, inside)));

    let mut pieces = text.split('$');
    let mut result = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let name_end = piece.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let braced = piece.strip_prefix('{').and_then(|rest| rest.split_once('}'));
        let (name, rest) = braced.unwrap_or(piece.split_at(name_end.unwrap_or(piece.len())));

        // Variables that repeat one another could double in size at each step.
        match draft.entry.env.get(name) {
            _ if draft.entry.has_secret(name) => result.extend([&reference(name), rest]),
            Some(value) if result.len() + value.len() <= VALUE_MAX => result.extend([value, rest]),
            Some(_) => {
                draft.note(Note::Dropped(format!("the replacement of `${name}` with its value")));
                result.extend(["$", piece]);
            }
            None => result.extend(["$", piece]),
        }
    }
    result
}

/// Declares the configuration value that an expression names, and returns the reference to it.
fn config(draft: &mut Draft, server: &Server, inside: &str) -> String {
    let expression = Expression::parse(server, inside);
    if draft.entry.folders.contains_key(expression.key) {
        return reference(expression.key);
    }

    // A configuration value is one text, so it cannot become several arguments.
    if expression.schema["type"] == "array" && expression.filters.contains(&"into") {
        let key = human::excerpt(expression.key);
        draft.note(Note::Dropped(format!("the splitting of `{key}` into several arguments")));
    }

    let fallback = expression.filters.iter().find_map(|filter| filter.strip_prefix("or:"));
    let fallback = fallback.filter(|it| *it != "[]").map(String::from);
    let value = ConfigValue {
        description: expression.description(),
        required: expression.is_required,
        value: scalar(&expression.schema["default"]).or(fallback).filter(|it| !it.is_empty()),
    };
    draft.config(expression.key, value)
}

/// The inside of `{{SERVER.KEY|FILTER}}`, with the schema of that value.
struct Expression<'a> {
    key: &'a str,
    filters: Vec<&'a str>,
    schema: &'a Value,
    is_required: bool,
}

impl<'a> Expression<'a> {
    fn parse(server: &'a Server, text: &'a str) -> Self {
        let mut parts = text.split('|').map(str::trim);
        let path = parts.next().unwrap_or_default();
        let (section, key) = path.split_once('.').unwrap_or(("", path));

        // A nested value is required only if each object above it is.
        let mut schemas = server.config.iter().flatten();
        let mut schema = schemas.find(|schema| schema["name"] == section).unwrap_or(&Value::Null);
        let mut is_required = true;
        for name in key.split('.') {
            is_required &=
                schema["required"].as_array().is_some_and(|all| all.iter().any(|it| it == name));
            schema = &schema["properties"][name];
        }
        Self { key, filters: parts.collect(), schema, is_required }
    }

    fn description(&self) -> String {
        description(self.schema["description"].as_str().unwrap_or_default())
    }
}
