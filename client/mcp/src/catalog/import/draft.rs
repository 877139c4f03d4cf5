//! An entry that is being converted from another format.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use towline_sdk::human;
use url::Url;

use super::tokens::{self, Token};
use super::{Note, mounts};
use crate::catalog::entry::{DESCRIPTION_MAX, is_config_character};
use crate::catalog::launch::reference;
use crate::catalog::{ConfigValue, Definition, EntryError, RemoteTransport};

/// The memory of a server from npm or PyPI, whose sandbox also installs it.
const PACKAGE_MEMORY_MIB: u64 = 1024;
/// The names by which a server or its container reaches the machine that it runs on.
const LOCAL_HOSTS: [&str; 5] =
    ["localhost", "127.0.0.1", "[::1]", "0.0.0.0", "host.docker.internal"];

pub(super) struct Draft {
    pub(super) name: String,
    pub(super) entry: Definition,
    pub(super) notes: Vec<Note>,
    pub(super) tokens: Vec<Token>,
    /// Whether each secret that the user has to set gets a note. A public catalog has too many.
    pub(super) names_secrets: bool,
    /// The secrets that the server probably does not send in an HTTPS header.
    pub(super) not_https: BTreeSet<String>,
    /// The path that the file had for each of the entry's folders. Only the user can grant it.
    pub(super) suggested_folders: BTreeMap<String, String>,
}

/// Returns the name of the entry for a server, such as `brave-search` for `Brave Search`.
pub(super) fn entry_name(given: &str) -> String {
    let lower = given.to_ascii_lowercase();
    let words = lower.split(|c: char| !c.is_ascii_alphanumeric() && !"-_.".contains(c));
    words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join("-")
}

/// Returns a text as the name of a secret, such as `API_KEY` for `api-key`.
pub(super) fn secret_name(text: &str) -> String {
    let name = text.to_ascii_uppercase().replace(|c: char| !c.is_ascii_alphanumeric(), "_");
    let name = name.trim_matches('_');
    if name.starts_with(|c: char| c.is_ascii_digit()) { format!("_{name}") } else { name.into() }
}

pub(super) fn description(text: &str) -> String {
    human::shortened(text.trim(), DESCRIPTION_MAX)
}

/// Returns a JSON string, number or boolean as text. People write all three as a variable's value.
pub(super) fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

/// Returns whether a setting's value asks for nothing, so that dropping it loses nothing.
fn is_blank(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(members) => members.values().all(is_blank),
        Value::Bool(_) | Value::Number(_) => false,
    }
}

/// Replaces each part of a text that lies between `open` and `close`. If `replace` returns nothing,
/// the part stays as it is.
pub(super) fn replace_between(
    text: &str,
    (open, close): (&str, &str),
    mut replace: impl FnMut(&str) -> Option<String>,
) -> String {
    let mut result = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once(open)
        && let Some((inside, remainder)) = after.split_once(close)
    {
        result.push_str(before);
        if let Some(replacement) = replace(inside) {
            result.push_str(&replacement);
            rest = remainder;
        } else {
            result.push_str(open);
            rest = after;
        }
    }
    result + rest
}

impl Draft {
    /// Starts an entry that may reach any host, as the server could under the tool that it came from.
    pub(super) fn new(given: &str) -> Self {
        Self {
            name: entry_name(given),
            entry: Definition { hosts: vec!["*".into()], ..Definition::default() },
            notes: Vec::new(),
            tokens: Vec::new(),
            names_secrets: true,
            not_https: BTreeSet::new(),
            suggested_folders: BTreeMap::new(),
        }
    }

    pub(super) fn note(&mut self, note: Note) {
        if !self.notes.contains(&note) {
            self.notes.push(note);
        }
    }

    /// Notes the loss of each of these settings that asks for something and is not among `known`.
    pub(super) fn drop_unknown<'a>(
        &mut self,
        settings: impl IntoIterator<Item = (&'a String, &'a Value)>,
        known: &[&str],
    ) {
        for (key, value) in settings {
            if !known.contains(&key.as_str()) && !is_blank(value) {
                self.note(Note::Dropped(format!("the setting `{}`", human::excerpt(key))));
            }
        }
    }

    /// Declares a configuration value, and returns the text that refers to it.
    pub(super) fn config(&mut self, name: &str, value: ConfigValue) -> String {
        let name = name.trim_start_matches('-').replace(|c| !is_config_character(c), "_");
        let text = reference(&name);
        self.entry.config.entry(name).or_insert(value);
        text
    }

    /// Declares a secret, and returns the text that refers to it.
    pub(super) fn secret(&mut self, name: &str, is_required: bool) -> String {
        let Definition { secrets, optional_secrets, .. } = &mut self.entry;
        if !secrets.iter().chain(&*optional_secrets).any(|known| known == name) {
            let list = if is_required { secrets } else { optional_secrets };
            list.push(name.to_owned());
        }
        reference(name)
    }

    /// Returns a secret's name that starts with the server's. Secrets belong to the whole project,
    /// and two servers may both call theirs `API_KEY`.
    pub(super) fn own_secret_name(&self, setting: &str) -> String {
        let server = secret_name(&self.name);
        let name = secret_name(setting);
        if name.starts_with(&format!("{server}_")) { name } else { format!("{server}_{name}") }
    }

    /// Makes the entry run a package with `npx` or `uvx`.
    pub(super) fn run_package(&mut self, runner: &str, arguments: Vec<String>) {
        self.entry.command = [vec![runner.to_owned()], arguments].concat();
        self.entry.memory_mib = Some(PACKAGE_MEMORY_MIB);
    }

    /// Makes the entry a remote server. `transport` is the name that the file has for its protocol.
    pub(super) fn connect(&mut self, url: String, transport: &str) -> Result<(), EntryError> {
        let protocol = transport.to_ascii_lowercase().replace(['-', '_'], "");
        self.entry.url = Some(url);
        self.entry.hosts.clear();

        // The entry names its transport only if its address suggests the other one.
        let has_sse_path = self.entry.speaks_sse();
        self.entry.transport = match protocol.as_str() {
            "sse" if !has_sse_path => Some(RemoteTransport::Sse),
            "http" | "streamablehttp" if has_sse_path => Some(RemoteTransport::Http),
            "" | "remote" | "sse" | "http" | "streamablehttp" => None,
            _ => return Err(EntryError::Transport(transport.into())),
        };
        Ok(())
    }

    /// Adds a header, unless it is one that the protocol sets itself.
    pub(super) fn header(&mut self, name: &str, value: String) {
        if !["accept", "content-type"].contains(&name.to_ascii_lowercase().as_str()) {
            self.entry.headers.insert(name.to_owned(), value);
        }
    }

    /// Moves the credentials into secrets, adds the notes on the whole entry, and validates it.
    pub(super) fn finish(mut self) -> Result<Self, EntryError> {
        // The checks below look at every text, so their number must be bounded first.
        self.entry.check_sizes()?;
        if self.entry.command.iter().chain(self.entry.env.values()).any(|it| it.contains('\0')) {
            return Err(EntryError::Shape("each argument and variable", "free of NUL characters"));
        }

        tokens::extract(&mut self);
        self.request_named_folders();
        self.note_local_references();

        // A secret's own variable has its placeholder anyway.
        let Definition { env, secrets, optional_secrets, .. } = &mut self.entry;
        for name in secrets.iter().chain(&*optional_secrets) {
            if env.get(name) == Some(&reference(name)) {
                env.remove(name);
            }
        }

        self.note_needs();
        self.entry.check(&self.name)?;
        Ok(self)
    }

    /// Notes what the user has to supply, each with its command.
    fn note_needs(&mut self) {
        let server = &self.name;
        for name in &self.not_https {
            let command = format!("tow mcp catalog set {server} {name}");
            self.notes.push(Note::NotHttps { name: name.clone(), command });
        }

        let unset = self.entry.unset_config();
        if !unset.is_empty() {
            let command = crate::catalog::set_command(server, &unset);
            self.notes.push(Note::NeedsConfig { command });
        }

        self.notes.extend(mounts::request(server, &self.entry, &self.suggested_folders));
        if self.entry.oauth.is_some() {
            self.notes.push(Note::NeedsSignIn { command: format!("tow mcp login {server}") });
        }
    }

    /// Notes the settings that point at the user's machine, where the server used to run.
    fn note_local_references(&mut self) {
        let entry = &self.entry;
        let arguments = entry.command.iter().enumerate().map(|(index, word)| {
            let value = word.split_once('=').filter(|_| word.starts_with('-'));
            (format!("word {} of the command", index + 1), value.map_or(&**word, |(_, it)| it))
        });
        let variables = entry.env.iter().map(|(name, value)| (format!("`{name}`"), &**value));
        let address = entry.url.iter().map(|url| ("the URL".to_owned(), &**url));

        let mut notes = Vec::new();
        for (setting, value) in arguments.chain(variables).chain(address) {
            let url = Url::parse(value).ok();
            let host = url.as_ref().and_then(Url::host_str).unwrap_or(value);
            if entry.runs_package() && mounts::is_path(value) {
                notes.push(Note::LocalPath(setting));
            } else if LOCAL_HOSTS.contains(&host) && value != "0.0.0.0" {
                notes.push(Note::LocalAddress(setting));
            }
        }
        self.notes.extend(notes);
    }
}
