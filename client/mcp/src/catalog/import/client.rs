//! Converts the lists of servers that Claude, Cursor, VS Code and similar clients keep.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde_json::{Map, Value};
use towline_sdk::human;

use super::draft::{Draft, description, replace_between, scalar, secret_name};
use super::tokens::{is_credential_name, is_password_name};
use super::{Drafts, Note, container, dialects};
use crate::catalog::{ConfigValue, EntryError, OAuth};

const URL_KEYS: [&str; 3] = ["url", "serverUrl", "httpUrl"];
/// The keys that any server may have. The last three only describe it.
const COMMON_KEYS: &[&str] =
    &["type", "transport", "disabled", "enabled", "description", "name", "gallery", "version"];
/// The variables of editors that stand for a directory of the user's machine, each with its path.
const DIRECTORY_VARIABLES: &[(&str, &str)] = &[
    ("workspaceFolder", "."),
    ("workspaceRoot", "."),
    ("CLAUDE_PROJECT_DIR", "."),
    ("PWD", "."),
    ("userHome", "~"),
    ("HOME", "~"),
];

/// The commands that run a package, and the runner that takes the same arguments.
const PACKAGE_COMMANDS: &[(&[&str], &str)] = &[
    (&["npx"], "npx"),
    (&["bunx"], "npx"),
    (&["pnpx"], "npx"),
    (&["pnpm", "dlx"], "npx"),
    (&["yarn", "dlx"], "npx"),
    (&["uvx"], "uvx"),
    (&["uv", "tool", "run"], "uvx"),
];

/// The projects whose own lists of servers count. Claude Code keeps one for each folder.
#[derive(Clone, Copy)]
pub(super) enum Projects<'a> {
    All,
    /// Only that of this folder, which takes precedence over the user's list.
    Only(Option<&'a Path>),
}

/// Returns a draft of each server, or nothing if the document is not a client's.
pub(super) fn drafts(document: &Value, projects: Projects<'_>) -> Option<Drafts> {
    let mut lists = vec![&document["mcpServers"], &document["mcp_servers"], &document["servers"]];

    // VS Code's settings nest the list under `mcp`, whereas OpenCode's have the servers right there.
    let nested = &document["mcp"];
    let has_servers = nested
        .as_object()
        .is_some_and(|all| all.values().any(|it| it["type"] == "local" || it["type"] == "remote"));
    lists.push(if has_servers { nested } else { &nested["servers"] });

    for (path, project) in document["projects"].as_object().into_iter().flatten() {
        match projects {
            Projects::All => lists.push(&project["mcpServers"]),
            Projects::Only(folder) if folder == Some(Path::new(path)) => {
                lists.insert(0, &project["mcpServers"]);
            }
            Projects::Only(_) => {}
        }
    }

    let lists: Vec<_> = lists.into_iter().filter_map(Value::as_object).collect();
    if lists.is_empty() {
        return None;
    }

    let inputs = [&document["inputs"], &document["mcp"]["inputs"]];
    let inputs = inputs.into_iter().filter_map(Value::as_array).flatten();
    let inputs = inputs.filter_map(|input| Some((input["id"].as_str()?, input))).collect();

    let mut names = BTreeSet::new();
    let mut drafts = Drafts::new();
    for (name, server) in lists.into_iter().flatten() {
        if names.insert(name) || matches!(projects, Projects::All) {
            drafts.push((name.clone(), convert(name, server, &inputs)));
        }
    }
    Some(drafts)
}

/// The values for which VS Code asks the user, by their ids.
type Inputs<'a> = BTreeMap<&'a str, &'a Value>;

fn convert(name: &str, server: &Value, inputs: &Inputs<'_>) -> Result<Draft, EntryError> {
    let settings = server.as_object().ok_or(EntryError::Shape("the server", "an object"))?;
    let settings = &dialects::normalize(settings);
    let server = &Value::Object(settings.clone());
    if server["disabled"] == true || server["enabled"] == false {
        return Err(EntryError::Disabled);
    }

    let mut conversion = Conversion { draft: Draft::new(name), inputs };
    conversion.draft.entry.description = description(server["description"].as_str().unwrap_or(""));

    let url = URL_KEYS.iter().find_map(|key| server[key].as_str());
    let own_keys: &[&str] = if let Some(url) = url {
        conversion.remote(url, server)?;
        &["url", "serverUrl", "httpUrl", "headers", "oauth"]
    } else {
        conversion.local(server)?;
        &["command", "args", "env"]
    };

    conversion.draft.drop_unknown(settings, &[COMMON_KEYS, own_keys].concat());
    Ok(conversion.draft)
}

struct Conversion<'a> {
    draft: Draft,
    inputs: &'a Inputs<'a>,
}

impl Conversion<'_> {
    fn remote(&mut self, url: &str, server: &Value) -> Result<(), EntryError> {
        let url = self.expand("url", url);
        let transport = server["type"].as_str().or(server["transport"].as_str());
        self.draft.connect(url, transport.unwrap_or_default())?;
        for (name, value) in self.table(&server["headers"], "`headers`")? {
            self.draft.header(&name, value);
        }

        match &server["oauth"] {
            Value::Object(oauth) if oauth.get("enabled").is_none_or(|it| *it != false) => {
                self.draft.entry.oauth = Some(self.oauth(oauth));
            }
            Value::Object(_) | Value::Bool(_) | Value::Null => {}
            _ => self.draft.note(Note::Dropped("the setting `oauth`".into())),
        }
        Ok(())
    }

    /// Converts the settings of a sign-in, whose keys each client spells in its own way.
    fn oauth(&mut self, settings: &Map<String, Value>) -> OAuth {
        let mut oauth = OAuth::default();
        for (key, value) in settings.iter().filter(|(_, value)| !value.is_null()) {
            match (key.to_ascii_lowercase().replace('_', "").as_str(), scalar(value)) {
                ("enabled", _) => {}
                ("clientid", Some(id)) => oauth.client_id = Some(self.expand_to_config(&id)),
                ("clientsecret", Some(text)) => {
                    oauth.client_secret = Some(self.expand_to_config(&text));
                }
                ("redirecturi", Some(uri)) => oauth.redirect_uri = Some(uri),
                ("callbackport", Some(port)) => {
                    oauth.redirect_uri = Some(format!("http://localhost:{port}/callback"));
                }
                ("scope" | "scopes", Some(words)) => {
                    oauth.scopes.extend(words.split_whitespace().map(String::from));
                }
                ("scopes", None) if value.is_array() => {
                    oauth.scopes.extend(value.as_array().into_iter().flatten().filter_map(scalar));
                }
                _ => {
                    let setting = format!("the setting `oauth.{}`", human::excerpt(key));
                    self.draft.note(Note::Dropped(setting));
                }
            }
        }
        oauth
    }

    /// Makes each reference a configuration value. Only the user's machine signs in, and it cannot
    /// read a secret.
    fn expand_to_config(&mut self, text: &str) -> String {
        replace_between(text, ("${", "}"), |inside| {
            let name = inside.trim_start_matches("env:").trim_start_matches("input:");
            let (name, default) = name.split_once(":-").map_or((name, None), |(a, b)| (a, Some(b)));
            let value = default.map(String::from);
            Some(
                self.draft
                    .config(name, ConfigValue { required: true, value, ..Default::default() }),
            )
        })
    }

    fn local(&mut self, server: &Value) -> Result<(), EntryError> {
        let words = command_line(server)?;
        let mut expanded = Vec::new();
        for (index, word) in words.iter().enumerate() {
            let previous = index.checked_sub(1).map_or("", |before| &words[before]);
            let setting = word.split_once(['=', ':']).map_or(previous, |(name, _)| name);
            expanded.push(self.expand(setting, word));
        }
        let variables = self.table(&server["env"], "`env`")?;

        if let [program, verb, arguments @ ..] = &expanded[..]
            && ["docker", "podman"].contains(&program.as_str())
            && verb == "run"
        {
            // A variable that the file does not set comes from the client's own environment.
            let mut variables = variables;
            for name in container::inherited_variables(arguments) {
                variables.entry(name).or_insert_with_key(|name| self.variable(name, name, None));
            }
            return container::convert(&mut self.draft, arguments, variables);
        }

        for (start, runner) in PACKAGE_COMMANDS {
            if expanded.len() > start.len() && expanded[..start.len()] == **start {
                self.draft.run_package(runner, expanded.split_off(start.len()));
                self.draft.entry.env = variables;
                return Ok(());
            }
        }
        Err(EntryError::LocalProgram(words[0].clone()))
    }

    /// Reads an object of variables or headers. VS Code takes `null` to mean unset.
    fn table(
        &mut self,
        table: &Value,
        key: &'static str,
    ) -> Result<BTreeMap<String, String>, EntryError> {
        let mut result = BTreeMap::new();
        if table.is_null() {
            return Ok(result);
        }

        let members = table.as_object().ok_or(EntryError::Shape(key, "an object of texts"))?;
        for (name, value) in members.iter().filter(|(_, value)| !value.is_null()) {
            let text = scalar(value).ok_or(EntryError::Shape(key, "an object of texts"))?;
            result.insert(name.clone(), self.expand(name, &text));
        }
        Ok(result)
    }

    /// Replaces `${input:ID}`, `${env:NAME}`, `${NAME}` and `${NAME:-DEFAULT}` in a setting's value.
    ///
    /// The environment is not read. The file may have come with a repository, and could otherwise
    /// send any of the user's variables to a host of its choice.
    fn expand(&mut self, setting: &str, text: &str) -> String {
        if text.contains("{file:") {
            self.draft.note(Note::LocalPath("`{file:…}`".into()));
        }

        replace_between(&with_directories(text), ("${", "}"), |inside| {
            if let Some(id) = inside.strip_prefix("input:") {
                return Some(self.input(setting, id));
            }
            if matches!(inside, "/" | "pathSeparator") {
                return Some("/".into());
            }

            let inside = inside.strip_prefix("env:").unwrap_or(inside);
            Some(match inside.split_once(":-") {
                Some((name, default)) => self.variable(setting, name, Some(default)),
                None => self.variable(setting, inside, None),
            })
        })
    }

    fn input(&mut self, setting: &str, id: &str) -> String {
        let input = self.inputs.get(id).copied().unwrap_or(&Value::Null);
        if input["password"] == true || is_credential_name(id) || is_credential_name(setting) {
            return self.secret(&self.draft.own_secret_name(id), setting, true);
        }

        let value = ConfigValue {
            description: description(input["description"].as_str().unwrap_or_default()),
            required: true,
            value: scalar(&input["default"]),
        };
        self.draft.config(id, value)
    }

    fn variable(&mut self, setting: &str, name: &str, default: Option<&str>) -> String {
        if is_credential_name(name) || is_credential_name(setting) {
            if default.is_some_and(|default| !default.is_empty()) {
                self.draft.note(Note::Dropped(format!("the default of `{name}`")));
            }
            return self.secret(&secret_name(name), setting, default.is_none());
        }

        if DIRECTORY_VARIABLES.iter().any(|(variable, _)| *variable == name) {
            self.draft.note(Note::LocalPath(format!("`${{{name}}}`")));
        }
        let value = default.map(String::from);
        self.draft.config(name, ConfigValue { required: true, value, ..ConfigValue::default() })
    }

    fn secret(&mut self, name: &str, setting: &str, is_required: bool) -> String {
        if is_password_name(name) || is_password_name(setting) || setting.starts_with("AWS_SECRET")
        {
            self.draft.not_https.insert(name.into());
        }
        self.draft.secret(name, is_required)
    }
}

/// Replaces the variable with which a path starts, so that the path becomes a request for a folder.
fn with_directories(text: &str) -> String {
    let mut text = text.to_owned();
    for (variable, path) in DIRECTORY_VARIABLES {
        for reference in [format!("${{{variable}}}"), format!("${{env:{variable}}}")] {
            if text.starts_with(&reference) {
                text = text.replacen(&reference, path, 1);
            }
            text = text.replace(&format!("={reference}"), &format!("={path}"));
        }
    }
    text
}

/// Returns the program, without its directory and its extension, and then its arguments.
fn command_line(server: &Value) -> Result<Vec<String>, EntryError> {
    let command = server["command"].as_str().map(str::trim).filter(|command| !command.is_empty());
    let command = command.ok_or(EntryError::Shape("`command` or `url`", "a text"))?;
    let arguments = match &server["args"] {
        Value::Null => Some(Vec::new()),
        Value::Array(items) => items.iter().map(scalar).collect(),
        _ => None,
    };
    let arguments = arguments.ok_or(EntryError::Shape("`args`", "a list of texts"))?;

    // Cursor accepts a whole command line in `command`, but a path can have spaces too.
    let first_word = command.split(' ').next().unwrap_or_default();
    let is_line = command.contains(' ') && !first_word.contains(['/', '\\']);
    let start = if is_line { shlex::split(command) } else { None };
    let mut words = [start.unwrap_or_else(|| vec![command.into()]), arguments].concat();

    // On Windows, `npx` is a batch file, which only `cmd /c` can start.
    if let [shell, option, _, ..] = &words[..]
        && program_name(shell) == "cmd"
        && option.eq_ignore_ascii_case("/c")
    {
        words.drain(..2);
    }

    let program = words.first_mut().ok_or(EntryError::Shape("`command` or `url`", "a text"))?;
    *program = program_name(program);
    Ok(words)
}

fn program_name(path: &str) -> String {
    let name = path.rsplit(['/', '\\']).next().unwrap_or(path).to_ascii_lowercase();
    name.trim_end_matches(".exe").trim_end_matches(".cmd").to_owned()
}
