//! Registers a server in the user's configuration of an MCP client.
//!
//! A project's own configuration is never edited: a sandbox can write that folder.

pub mod flags;
mod json;
mod toml;

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use towline_sdk::{BoxError, env_vars, small_file};

/// Maximum size of a configuration file. Claude Code's also contains its history.
const FILE_MAX: u64 = 64 << 20;
const BYTE_ORDER_MARK: &str = "\u{feff}";

/// An MCP client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Client {
    /// Claude Code.
    Claude,
    /// Cursor.
    Cursor,
    /// Visual Studio Code.
    VsCode,
    /// Codex.
    Codex,
    /// Gemini CLI.
    Gemini,
}

/// A server that a client starts and reaches over standard input and output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The name of the server.
    pub name: String,
    /// The path of the program.
    pub command: String,
    /// Its arguments.
    pub args: Vec<String>,
    /// Whether the arguments of an existing entry are kept instead.
    pub keep_args: bool,
    /// Variables for the program. Those of an existing entry are kept.
    pub env: Vec<(String, String)>,
}

/// The command line of an entry that a configuration already has.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Installed {
    /// The program. Empty if the entry names none.
    pub command: String,
    /// Its arguments.
    pub args: Vec<String>,
}

/// The reason why a configuration was left unchanged.
#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    /// The file could not be read or written.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The user has no home directory.
    #[error("cannot locate the client's configuration: set HOME")]
    NoHome,
    /// The file has another encoding.
    #[error("it is not UTF-8 text; save it as UTF-8")]
    NotUtf8,
    /// The file is not valid in its format.
    #[error("it has a syntax error: {0}")]
    Syntax(BoxError),
    /// A value has an unexpected type.
    #[error("`{0}` has an unexpected type; correct or remove it")]
    Type(String),
    /// The name belongs to a server that is reached over HTTP.
    #[error("its server `{0}` has a URL; rename or remove that entry")]
    Remote(String),
}

/// The keys by which the clients mark a server that is reached over HTTP.
const URL_KEYS: [&str; 2] = ["url", "httpUrl"];

impl Client {
    /// Returns the path of the user's configuration.
    pub fn path(self) -> Result<PathBuf, InstallError> {
        Ok(match self {
            Self::Claude => or_home("CLAUDE_CONFIG_DIR", "")?.join(".claude.json"),
            Self::Cursor => or_home(env_vars::HOME, "")?.join(".cursor/mcp.json"),
            Self::VsCode if cfg!(target_os = "macos") => {
                or_home(env_vars::HOME, "")?.join("Library/Application Support/Code/User/mcp.json")
            }
            Self::VsCode => {
                or_home(env_vars::XDG_CONFIG_HOME, ".config")?.join("Code/User/mcp.json")
            }
            Self::Codex => or_home("CODEX_HOME", ".codex")?.join("config.toml"),
            Self::Gemini => or_home("GEMINI_CLI_HOME", "")?.join(".gemini/settings.json"),
        })
    }

    /// Returns the command line of the server `name`, which is empty if there is no such entry.
    pub fn installed(self, file: &str, name: &str) -> Result<Installed, InstallError> {
        let text = file.strip_prefix(BYTE_ORDER_MARK).unwrap_or(file);
        match self {
            Self::Codex => toml::installed(text, name),
            Self::VsCode => json::installed(text, "servers", name),
            Self::Claude | Self::Cursor | Self::Gemini => json::installed(text, "mcpServers", name),
        }
    }

    /// Returns a configuration with the entry added or updated, and the entry's arguments in it.
    pub fn edit(self, file: &str, entry: &Entry) -> Result<(String, Vec<String>), InstallError> {
        let text = file.strip_prefix(BYTE_ORDER_MARK).unwrap_or(file);
        let (edited, args) = match self {
            Self::Codex => toml::edit(text, entry)?,
            Self::VsCode => json::edit(text, "servers", true, entry)?,
            Self::Claude | Self::Cursor => json::edit(text, "mcpServers", true, entry)?,
            Self::Gemini => json::edit(text, "mcpServers", false, entry)?,
        };
        Ok(([&file[..file.len() - text.len()], &edited].concat(), args))
    }
}

/// Returns the directory that a variable names, or else `below` in the home directory.
fn or_home(variable: &str, below: &str) -> Result<PathBuf, InstallError> {
    match env_vars::get(variable) {
        Some(folder) => Ok(PathBuf::from(folder)),
        None => std::env::home_dir().map(|home| home.join(below)).ok_or(InstallError::NoHome),
    }
}

/// Returns the text of a configuration, which is empty if the file is missing.
pub fn read(path: &Path) -> Result<String, InstallError> {
    match small_file::read(path, FILE_MAX) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        bytes => {
            let text = String::from_utf8(bytes?).ok().filter(|text| !text.contains('\0'));
            text.ok_or(InstallError::NotUtf8)
        }
    }
}

/// Replaces a configuration atomically. Keeps its mode, and a symbolic link to it.
pub fn write(path: &Path, text: &str) -> Result<(), InstallError> {
    let path = if path.is_symlink() { fs::canonicalize(path)? } else { path.to_owned() };
    let folder = path.parent().unwrap_or(Path::new("."));
    fs::create_dir_all(folder)?;

    // Write beside the file and rename, so that a client never reads half a configuration.
    let mut file = tempfile::NamedTempFile::new_in(folder)?;
    if let Ok(metadata) = fs::metadata(&path) {
        file.as_file().set_permissions(metadata.permissions())?;
    }
    file.write_all(text.as_bytes())?;
    file.as_file().sync_all()?;
    file.persist(&path).map_err(io::Error::from)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(flags: &[&str]) -> Entry {
        let args = ["mcp", "serve"].iter().chain(flags).map(ToString::to_string).collect();
        let command = r#"/opt/a "b"\c/tow"#.into();
        let env = vec![("A".into(), "1".into())];
        Entry { name: "towline".into(), command, args, keep_args: flags.is_empty(), env }
    }

    #[test]
    fn other_text_is_kept_and_a_second_edit_changes_nothing() {
        let json = "\u{feff}{\r\n  // mine\r\n  \"mcpServers\": {\r\n    \"a\": {}, /* b */\r\n  },\r\n}\r\n";
        let toml = "\u{feff}# mine\r\nmodel = 'm'\r\n\r\n[mcp_servers.a] # b\r\ncommand = 'a'\r\n";
        let inline = "mcp_servers = { a = { command = 'a' } } # mine\n";
        for (client, before) in
            [(Client::Gemini, json), (Client::Codex, toml), (Client::Codex, inline)]
        {
            let (after, _) = client.edit(before, &entry(&["--policy", "dev"])).unwrap();
            let mut rest = after.chars();
            assert!(before.chars().all(|kept| rest.any(|it| it == kept)), "{after}");
            let (again, args) = client.edit(&after, &entry(&[])).unwrap();
            assert_eq!((again, args), (after, entry(&["--policy", "dev"]).args));
        }
    }

    #[test]
    fn text_is_escaped() {
        let (json, _) = Client::Claude.edit("", &entry(&[])).unwrap();
        let json: serde_json::Value = serde_json::from_str(&json).unwrap();
        assert_eq!(json["mcpServers"]["towline"]["command"], entry(&[]).command);
    }

    #[test]
    fn an_unexpected_file_is_refused() {
        let edit = |client: Client, text| client.edit(text, &entry(&[])).unwrap_err();
        assert!(matches!(edit(Client::Claude, r#"{"a": 1 "b": 2}"#), InstallError::Syntax(_)));
        assert!(matches!(edit(Client::Codex, "a = "), InstallError::Syntax(_)));
        assert!(matches!(edit(Client::VsCode, r#"{"servers": []}"#), InstallError::Type(_)));
        assert!(matches!(edit(Client::Codex, "mcp_servers = 1"), InstallError::Type(_)));
        assert!(matches!(
            edit(Client::Codex, "mcp_servers.towline.url = ''"),
            InstallError::Remote(_)
        ));
    }
}
