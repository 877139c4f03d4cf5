//! Converts the catalog format of Docker's MCP gateway. Unknown keys are ignored.

use std::collections::BTreeMap;

use serde::Deserialize;
use towline_sdk::human;

use super::entry::{DESCRIPTION_MAX, TOOLS_MAX};
use super::{ENTRIES_MAX, Entry, EntryError, FormatError, Import};

/// Maximum number of YAML nodes, and of parser events.
const NODES_MAX: usize = 4_000_000;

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
    secrets: Option<Vec<Secret>>,
    env: Option<Vec<Variable>>,
    tools: Option<Vec<Tool>>,
    config: Option<Vec<Config>>,
    metadata: Option<Metadata>,
}

#[derive(Deserialize)]
struct Secret {
    env: Option<String>,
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

#[derive(Deserialize)]
struct Config {
    required: Option<Vec<String>>,
}

#[derive(Default, Deserialize)]
struct Metadata {
    category: Option<String>,
    tags: Option<Vec<String>>,
}

pub(super) fn parse(text: &str) -> Result<Import, FormatError> {
    let options = serde_saphyr::options! {
        with_snippet: false,
        budget: serde_saphyr::budget! { max_nodes: NODES_MAX, max_events: NODES_MAX },
    };
    let catalog: Catalog = serde_saphyr::from_str_with_options(text, options)
        .map_err(|error| FormatError::Yaml(Box::new(error)))?;
    if catalog.registry.len() > ENTRIES_MAX {
        return Err(FormatError::TooMany);
    }

    let mut import = Import::default();
    for (given, server) in catalog.registry {
        let name = given.to_ascii_lowercase();
        match convert(server).and_then(|entry| entry.check(&name).map(|()| entry)) {
            Ok(_) if import.entries.contains_key(&name) => {
                import.skipped.push((given, EntryError::Duplicate));
            }
            Ok(entry) => drop(import.entries.insert(name, entry)),
            Err(error) => import.skipped.push((given, error)),
        }
    }
    Ok(import)
}

fn convert(server: Server) -> Result<Entry, EntryError> {
    if let Some(other) = server.r#type.filter(|kind| kind != "server") {
        return Err(EntryError::DockerType(other));
    }
    let command = server.command.unwrap_or_default();
    let mut required =
        server.config.iter().flatten().flat_map(|config| config.required.iter().flatten());
    if required.next().is_some() || command.iter().any(|word| is_template(word)) {
        return Err(EntryError::DockerConfig);
    }

    let metadata = server.metadata.unwrap_or_default();
    let tags = server.title.into_iter().chain(metadata.category);
    let env = server
        .env
        .into_iter()
        .flatten()
        .map(|variable| (variable.name, variable.value.unwrap_or_default()));
    let tools = server.tools.into_iter().flatten().take(TOOLS_MAX);
    Ok(Entry {
        description: short(server.description),
        tags: tags.chain(metadata.tags.into_iter().flatten()).collect(),
        image: server.image.unwrap_or_default(),
        command,
        user: server.user.filter(|user| !user.is_empty() && !is_template(user)),
        // Docker does not restrict a server that lists no hosts.
        hosts: match server.allow_hosts.filter(|hosts| !hosts.is_empty()) {
            _ if server.disable_network => Vec::new(),
            hosts => hosts.unwrap_or_else(|| vec!["*".into()]),
        },
        secrets: server.secrets.into_iter().flatten().filter_map(|secret| secret.env).collect(),
        env: env.filter(|(_, value)| !is_template(value)).collect(),
        tools: tools.map(|tool| (tool.name, short(tool.description))).collect(),
        ..Entry::default()
    })
}

/// Returns whether a text has a placeholder for one of Docker's configuration values.
fn is_template(text: &str) -> bool {
    text.contains("{{")
}

fn short(description: Option<String>) -> String {
    human::shortened(description.unwrap_or_default().trim(), DESCRIPTION_MAX)
}
