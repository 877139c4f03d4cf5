//! Tells the user how the node's settings allow a blocked destination.

use std::path::{Path, PathBuf};

/// The path that the packages use.
const INSTALLED: &str = "/etc/towline/node-agent.toml";

/// The file in which a person changes the node's egress settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SettingsFile {
    /// The node agent's own configuration, which an operator edits.
    Operator(PathBuf),
    /// The user's settings of an embedded node, from which `tow up` writes its configuration.
    Embedded(PathBuf),
}

impl Default for SettingsFile {
    fn default() -> Self {
        Self::Operator(INSTALLED.into())
    }
}

impl SettingsFile {
    /// Returns the file for a node agent whose configuration is at `path`.
    pub(crate) fn of(path: &Path, is_embedded: bool) -> Self {
        if !is_embedded {
            return Self::Operator(std::path::absolute(path).unwrap_or_else(|_| path.to_owned()));
        }

        // An embedded node inherits the environment of `tow up`.
        let directory = match variable("XDG_CONFIG_HOME") {
            Some(directory) => directory,
            None => variable("HOME").unwrap_or_default().join(".config"),
        };
        Self::Embedded(directory.join("towline/node-agent.toml"))
    }

    /// Returns the steps that add an `[[egress.allow]]` rule. `subject` is its `name` or `range` line,
    /// and has no character that a shell or `printf` would interpret.
    ///
    /// A hint is one line and a TOML table is several, so it is a command that appends the table.
    pub(crate) fn to_allow(&self, subject: &str, port: u16) -> String {
        let table = format!(r"printf '\n[[egress.allow]]\n{subject}\nports = [{port}]\n'");
        let path = format!("'{}'", self.path().replace('\'', r"'\''"));
        let restart = self.restart();
        match self {
            Self::Operator(_) => format!(
                "an operator allows it on the node with `{table} | sudo tee -a {path}`, {restart}"
            ),
            Self::Embedded(_) => format!("allow it with `{table} >>{path}`, {restart}"),
        }
    }

    /// Returns the steps that let the proxy resolve a name.
    pub(crate) fn to_resolve_by_proxy(&self, name: &str) -> String {
        let action = match self {
            Self::Operator(_) => "an operator puts",
            Self::Embedded(_) => "put",
        };
        format!(
            "if only the proxy can resolve it, {action} `proxy_names = [\"{name}\"]` under `[egress]` \
             in {}, {}",
            self.path(),
            self.restart()
        )
    }

    fn path(&self) -> String {
        let (Self::Operator(path) | Self::Embedded(path)) = self;
        path.display().to_string()
    }

    fn restart(&self) -> &'static str {
        match self {
            Self::Operator(_) => {
                "then restarts the node agent (`sudo systemctl restart towline-node-agent`)"
            }
            Self::Embedded(_) => {
                "then restart the embedded cluster with `tow down && tow up --detach`"
            }
        }
    }
}

/// Returns the path in an environment variable, unless it is unset or empty.
fn variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_appends_a_valid_rule_each_time() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("my settings.toml");
        std::fs::write(&path, "[gc]\ncollect_below = '9%'").unwrap();
        for name in ["a.example", "b.example"] {
            let hint =
                SettingsFile::Embedded(path.clone()).to_allow(&format!("name = \"{name}\""), 443);
            let command = hint.split('`').nth(1).unwrap();
            assert!(
                std::process::Command::new("sh").args(["-c", command]).status().unwrap().success()
            );
        }
        let written: toml::Table = std::fs::read_to_string(path).unwrap().parse().unwrap();
        let expected = "gc.collect_below = '9%'\negress.allow = [{ name = 'a.example', ports = [443] }, \
                        { name = 'b.example', ports = [443] }]";
        assert_eq!(written, expected.parse().unwrap());
    }
}
