//! The data files that describe coding agents: the built-in ones, and the user's own.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::num::NonZeroU16;
use std::path::{Component, Path, PathBuf};

use serde::{Deserialize, Deserializer};
use towline_policy::Pattern;
use towline_sdk::{env_vars, human, small_file, suggest};

use crate::error::{Failure, Result};

const VERSION: u32 = 1;
/// Maximum length of a name, which leaves room for a suffix in a sandbox's name.
const NAME_MAX: usize = 32;
const BUILT_IN: [(&str, &str); 5] = [
    ("claude", include_str!("built_in/claude.toml")),
    ("codex", include_str!("built_in/codex.toml")),
    ("copilot", include_str!("built_in/copilot.toml")),
    ("gemini", include_str!("built_in/gemini.toml")),
    ("opencode", include_str!("built_in/opencode.toml")),
];

/// A coding agent and its data file.
#[derive(Debug)]
#[non_exhaustive]
pub struct Agent {
    /// The name that selects the agent.
    pub name: String,
    /// The user's file. `None` for a built-in agent.
    pub path: Option<PathBuf>,
    /// The text of the file.
    pub text: String,
    /// The content of the file.
    pub definition: Definition,
}

/// The content of a data file.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Definition {
    version: u32,
    /// One line for the list of agents.
    #[serde(default)]
    pub description: String,
    /// The shell script that starts the agent, with the user's arguments in `"$@"`.
    pub run: String,
    /// The arguments before a prompt that make the agent work on it alone, and then exit.
    #[serde(default)]
    #[doc(hidden)] // internal
    pub task: Vec<String>,
    #[serde(default, deserialize_with = "patterns")]
    pub(crate) hosts: Vec<Pattern>,
    /// The alternative API keys, in order of preference.
    #[serde(default, rename = "key")]
    pub keys: Vec<Key>,
    /// The needs of the agent's own login, if it has one.
    pub login: Option<Login>,
    pub(crate) install: Option<Install>,
    #[serde(default)]
    pub(crate) settings: Settings,
}

/// A secret that authenticates the agent.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Key {
    /// The name of the secret that stores the key.
    pub secret: String,
    /// The secret's header, for an agent that rejects the format of a placeholder.
    #[serde(default)]
    pub(crate) header: String,
    /// The hosts that receive the value.
    #[serde(deserialize_with = "patterns")]
    pub(crate) hosts: Vec<Pattern>,
}

/// The hosts and callback ports of the agent's own login.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Login {
    #[serde(default, deserialize_with = "patterns")]
    pub(crate) hosts: Vec<Pattern>,
    #[serde(default)]
    pub(crate) ports: Vec<NonZeroU16>,
}

/// A shell script that installs the agent into `$PREFIX`, and the hosts that it downloads from.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Install {
    pub(crate) script: String,
    #[serde(default, deserialize_with = "patterns")]
    pub(crate) hosts: Vec<Pattern>,
}

/// The user's files that the agent reads.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Settings {
    /// Files and directories, relative to the home directory.
    pub(crate) copy: Vec<PathBuf>,
    /// The dotted keys to leave out of the JSON and TOML files in `copy`.
    pub(crate) remove: Vec<String>,
    /// The dotted keys whose value is the path of a file, which is copied too. A relative path
    /// starts in the directory of the settings file.
    pub(crate) file_keys: Vec<String>,
    /// The places of the file that lists the user's MCP servers, relative to the home directory. The
    /// first that exists counts.
    pub(crate) servers: Vec<PathBuf>,
    /// The same for a project's own list, relative to the workspace folder.
    pub(crate) folder_servers: Vec<PathBuf>,
    /// The variables that move a directory on the user's machine, by that directory.
    pub(crate) moved_by: BTreeMap<PathBuf, String>,
}

fn patterns<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Pattern>, D::Error> {
    let texts = Vec::<String>::deserialize(from)?;
    texts.iter().map(|text| Pattern::parse(text).map_err(serde::de::Error::custom)).collect()
}

#[derive(Debug, thiserror::Error)]
enum DefinitionError {
    #[error("{}", suggest::explain_toml(.0))]
    Toml(toml::de::Error),
    #[error("this version of tow reads only `version = {VERSION}`")]
    Version,
    #[error("`run` is empty")]
    NoScript,
    #[error("key: {0}")]
    Key(#[from] towline_policy::SecretError),
    #[error("settings: `{0}` is not a relative path without `..`, such as `.tool/rules`")]
    Path(String),
}

impl Definition {
    fn parse(text: &str) -> Result<Self, DefinitionError> {
        let definition: Self = towline_settings::from_toml(text).map_err(DefinitionError::Toml)?;
        if definition.version != VERSION {
            return Err(DefinitionError::Version);
        }
        if definition.run.trim().is_empty() {
            return Err(DefinitionError::NoScript);
        }

        // Check each key as the secret that the user will be told to create for it.
        for key in &definition.keys {
            let hosts = key.hosts.iter().map(Pattern::to_string).collect();
            let header = key.header.clone();
            let spec = towline_proto::v1::SecretSpec { hosts, header, ..Default::default() };
            towline_policy::check_secret(&key.secret, &spec)?;
        }

        let Settings { copy, servers, folder_servers, .. } = &definition.settings;
        match copy.iter().chain(servers).chain(folder_servers).find(|path| !is_below_home(path)) {
            Some(path) => Err(DefinitionError::Path(human::excerpt(&path.to_string_lossy()))),
            None => Ok(definition),
        }
    }
}

/// Returns whether a relative path stays below the home directory in which it starts.
fn is_below_home(path: &Path) -> bool {
    path.file_name().is_some()
        && !path.starts_with("~")
        && path.components().all(|part| matches!(part, Component::Normal(_)))
}

impl Key {
    /// Returns the command that stores the key.
    pub(crate) fn command(&self) -> String {
        let hosts: String = self.hosts.iter().map(|host| format!(" --host {host}")).collect();
        let header = match self.header.as_str() {
            "" => String::new(),
            header => format!(" --header '{}'", header.replace('\'', r"'\''")),
        };
        format!("tow secret set {}{hosts}{header}", self.secret)
    }
}

/// Returns the directory of the user's data files.
pub fn directory() -> Result<PathBuf> {
    Ok(env_vars::config_dir()?.join("agents"))
}

fn is_name(name: &str) -> bool {
    name.len() <= NAME_MAX && towline_policy::check_policy_name(name).is_ok()
}

/// Returns the names of all agents.
pub fn names(directory: &Path) -> BTreeSet<String> {
    let files = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let own =
        files.filter_map(|entry| Some(entry.file_name().to_str()?.strip_suffix(".toml")?.into()));
    let built_in = BUILT_IN.iter().map(|(name, _)| (*name).to_owned());
    built_in.chain(own).filter(|name| is_name(name)).collect()
}

/// Reads the user's file in `directory`, or else the built-in one. A file in the project `folder`
/// is refused, because a sandbox could add hosts and paths to it.
pub fn load(directory: &Path, name: &str, folder: Option<&Path>) -> Result<Agent, Failure> {
    if !is_name(name) {
        return Err(unknown_agent(directory, name));
    }

    let path = directory.join(format!("{name}.toml"));
    let shown = format!("`{}`", path.display());

    // The user's file takes precedence. Only a missing one falls back on the built-in agent: an
    // unreadable one is an error.
    let (text, path) = match small_file::read_config(&path) {
        Ok(text) => (text, Some(path)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let (_, text) = BUILT_IN
                .iter()
                .find(|built_in| built_in.0 == name)
                .ok_or_else(|| unknown_agent(directory, name))?;
            ((*text).to_owned(), None)
        }
        Err(error) => return Err(Failure::usage(format!("could not read {shown}")).because(error)),
    };

    // Every ancestor is resolved, because a link that lies in the folder can be changed by a sandbox
    // even if the file that it leads to is outside.
    if let (Some(path), Some(folder)) = (&path, folder)
        && path
            .ancestors()
            .any(|above| above.canonicalize().is_ok_and(|above| above.starts_with(folder)))
    {
        let text = format!("{shown} is in the workspace folder, where a sandbox can change it");
        return Err(Failure::usage(text).hint("keep an agent's file outside the folder"));
    }

    let definition =
        Definition::parse(&text).map_err(|error| Failure::usage(format!("{shown}: {error}")))?;
    Ok(Agent { name: name.to_owned(), path, text, definition })
}

fn unknown_agent(directory: &Path, name: &str) -> Failure {
    let names = Vec::from_iter(names(directory)).join(", ");
    Failure::usage(format!("there is no agent `{}`", human::excerpt(name)))
        .hint(format!("choose one of {names}, or add NAME.toml to `{}`", directory.display()))
}

#[cfg(test)]
mod tests {
    use towline_filesync::{TreePath, guard};

    use super::*;

    /// Returns the files of a project through which a built-in agent runs programs.
    fn project_settings(agent: &str) -> &'static [&'static str] {
        match agent {
            "claude" => &[
                ".claude/settings.json",
                ".claude/settings.local.json",
                ".claude/skills/a/SKILL.md",
                ".mcp.json",
            ],
            "codex" => &[".codex/config.toml", ".codex/hooks.json", ".agents/skills/a/SKILL.md"],
            "copilot" => &[
                ".github/hooks/a.json",
                ".github/copilot/settings.json",
                ".github/agents/a.agent.md",
                ".github/extensions/a/extension.mjs",
                ".github/lsp.json",
                ".github/mcp.json",
            ],
            "gemini" => &[".gemini/settings.json", ".gemini/commands/a.toml"],
            "opencode" => &["opencode.json", "opencode.jsonc", ".opencode/plugins/a.js"],
            _ => panic!("list the project settings of `{agent}` here, and have sync guard them"),
        }
    }

    #[test]
    fn sync_guards_the_settings_of_every_built_in_agent() {
        for (name, text) in BUILT_IN {
            let agent = Definition::parse(text).unwrap();
            let home_settings = agent.settings.copy.iter().map(|path| path.to_str().unwrap());

            for file in home_settings.chain(project_settings(name).iter().copied()) {
                let path = TreePath::from_bytes(file.as_bytes()).unwrap();
                assert!(guard::guarded(&path, |_| false).is_some(), "{name}: {file}");
            }
        }
    }

    #[test]
    fn built_in_agents_are_complete() {
        for (name, text) in BUILT_IN {
            let agent = Definition::parse(text).unwrap_or_else(|error| panic!("{name}: {error}"));
            assert!(agent.install.is_some() && agent.login.is_some(), "{name}");
            assert!(!agent.keys.is_empty() && !agent.settings.copy.is_empty(), "{name}");
            assert!(!agent.settings.servers.is_empty(), "{name}");
        }
    }

    #[test]
    fn version_1_is_read() {
        let agent = Definition::parse(include_str!("../../tests/golden/agent-1.toml")).unwrap();
        assert_eq!(agent.keys[0].command(), "tow secret set TOOL_KEY --host api.tool.example");
        assert_eq!(agent.hosts[0].to_string(), "*.tool.example");
        assert_eq!(agent.login.unwrap().ports[0].get(), 8123);
        assert_eq!(agent.install.unwrap().hosts[0].to_string(), "packages.example");
        assert_eq!(agent.settings.moved_by[Path::new(".tool")], "TOOL_HOME");
    }

    #[test]
    fn invalid_files_are_refused() {
        use DefinitionError as E;
        let error =
            |rest: &str| Definition::parse(&format!("version = 1\nrun = 'x'\n{rest}")).unwrap_err();
        assert!(matches!(Definition::parse("version = 2\nrun = 'x'"), Err(E::Version)));
        assert!(matches!(Definition::parse("version = 1\nrun = ' '"), Err(E::NoScript)));
        assert!(matches!(error("host = []"), E::Toml(_)));
        assert!(matches!(error("hosts = ['https://a.example/']"), E::Toml(_)));
        assert!(matches!(error("key = [{ secret = 'K', hosts = ['*.a.example'] }]"), E::Key(_)));
        for path in ["", ".", "..", "/etc", "a/../..", "~/.tool"] {
            assert!(matches!(error(&format!("settings.copy = ['{path}']")), E::Path(_)), "{path}");
        }
    }
}
