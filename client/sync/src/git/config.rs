//! Decides whether a sandbox's change to a repository's configuration is harmless.
//!
//! Git itself parses both versions. Only known settings may differ, and only with values that name
//! no program, no file and no new host.

use std::collections::HashSet;
use std::path::Path;

use bytes::Bytes;
use tokio::runtime::Handle;

use super::command::{git, output};

/// The switches of a sparse checkout.
const SPARSE_SWITCHES: [&str; 3] =
    ["core.sparsecheckout", "core.sparsecheckoutcone", "index.sparse"];

/// The switches that `git init` sets to describe the file system.
const INITIAL_SWITCHES: [&str; 5] = [
    "core.filemode",
    "core.ignorecase",
    "core.logallrefupdates",
    "core.precomposeunicode",
    "core.symlinks",
];

/// One configuration file, without those that it includes.
#[derive(Debug, Default)]
pub(crate) struct Config {
    text: Bytes,
    settings: Vec<Setting>,
}

#[derive(Debug, PartialEq, Eq)]
struct Setting {
    /// `section.name` or `section.subsection.name`. Only the subsection keeps its case.
    key: String,
    /// `None` for a name without `=`.
    value: Option<String>,
}

/// The circumstances of a change.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Circumstances<'a> {
    /// The file is the first configuration of a repository.
    pub(crate) is_new_repository: bool,
    /// The repository is a submodule.
    pub(crate) is_submodule: bool,
    /// The names of submodules whose registration is reviewed together with their repositories.
    pub(crate) new_submodules: &'a [String],
}

impl Config {
    /// Runs `git config` on a file's content; `None` if it is malformed, or if git is missing.
    /// Blocks.
    pub(crate) fn parse(text: Bytes) -> Option<Self> {
        let mut command = git(Path::new("/dev/null"), Path::new("/"));
        command.args(["config", "--file", "-", "--no-includes", "--null", "--list"]);
        let records = Handle::current().block_on(output(command, &text)).ok()?;
        let settings =
            str::from_utf8(&records).ok()?.split_terminator('\0').map(Setting::parse).collect();
        Some(Self { text, settings })
    }

    /// Returns whether `new` may replace this file without a review.
    pub(crate) fn may_become(&self, new: &Self, circumstances: Circumstances<'_>) -> bool {
        // Settings that a sandbox may add can appear anywhere. The others must keep their order, because
        // the last value of a key is in effect.
        let mut fixed_settings =
            new.settings.iter().filter(|setting| !self.may_gain(setting, circumstances)).peekable();
        for old in &self.settings {
            let is_retained = if self.may_gain(old, circumstances) {
                new.settings.contains(old)
            } else {
                fixed_settings.next_if_eq(&old).is_some()
            };
            if !is_retained && !old.may_go(circumstances) {
                return false;
            }
        }

        // Any fixed setting that is left over is a new one.
        fixed_settings.next().is_none() && self.gains_only_plain_lines(new)
    }

    /// Returns whether a sandbox may add a setting to this file.
    fn may_gain(&self, setting: &Setting, circumstances: Circumstances<'_>) -> bool {
        let Some(value) = setting.value.as_deref() else { return false };
        let is_switch = matches!(value, "true" | "false");
        if let Some((_, name)) = setting.in_section("branch") {
            return self.may_gain_for_branch(name, value);
        }
        if let Some((submodule, "url" | "active")) = setting.in_section("submodule") {
            return circumstances.new_submodules.iter().any(|new| new == submodule);
        }

        match setting.key.as_str() {
            key if SPARSE_SWITCHES.contains(&key) => is_switch,
            "extensions.worktreeconfig" => value == "true",
            "core.repositoryformatversion" => matches!(value, "0" | "1"),
            _ if !circumstances.is_new_repository => false,
            key if INITIAL_SWITCHES.contains(&key) => is_switch,
            "core.bare" => value == "false",
            "extensions.objectformat" => matches!(value, "sha1" | "sha256"),
            "extensions.refstorage" => matches!(value, "files" | "reftable"),
            "user.name" | "user.email" => true,
            _ => false,
        }
    }

    fn may_gain_for_branch(&self, name: &str, value: &str) -> bool {
        let is_known = match name {
            // Git takes any other value for a URL or a path.
            "remote" | "pushremote" => {
                value == "."
                    || self
                        .settings
                        .iter()
                        .any(|setting| setting.in_section("remote") == Some((value, "url")))
            }
            "merge" => value.starts_with("refs/") && !value.contains([':', ' ']),
            "rebase" => matches!(value, "true" | "false" | "merges"),
            _ => false,
        };
        if is_known {
            return true;
        }

        // Renaming or copying a branch repeats its settings.
        self.settings.iter().any(|setting| {
            setting.in_section("branch").is_some_and(|(_, other_name)| other_name == name)
                && setting.value.as_deref() == Some(value)
        })
    }

    /// Returns whether the new lines are free of escapes and control characters, which libgit2 and
    /// the other parsers in editors might read differently.
    fn gains_only_plain_lines(&self, new: &Self) -> bool {
        let old_lines: HashSet<&[u8]> = self.text.split(|byte| *byte == b'\n').collect();
        new.text
            .split(|byte| *byte == b'\n')
            .all(|line| is_plain_line(line) || old_lines.contains(line))
    }
}

fn is_plain_line(line: &[u8]) -> bool {
    line.iter().all(|byte| *byte == b'\t' || !byte.is_ascii_control() && *byte != b'\\')
}

impl Setting {
    /// Parses `KEY LF VALUE` or just `KEY`, a record of `git config --null --list`.
    fn parse(record: &str) -> Self {
        match record.split_once('\n') {
            Some((key, value)) => Self { key: key.to_owned(), value: Some(value.to_owned()) },
            None => Self { key: record.to_owned(), value: None },
        }
    }

    /// Returns the subsection and the name, if the setting is in a subsection of this section.
    fn in_section(&self, section: &str) -> Option<(&str, &str)> {
        let rest = self.key.strip_prefix(section)?.strip_prefix('.')?;
        rest.rsplit_once('.').filter(|(subsection, _)| !subsection.is_empty())
    }

    /// Returns whether a sandbox may remove the setting.
    fn may_go(&self, circumstances: Circumstances<'_>) -> bool {
        SPARSE_SWITCHES.contains(&self.key.as_str())
            || self.key == "core.repositoryformatversion"
            || self.in_section("branch").is_some()
            // `git submodule deinit` removes these.
            || matches!(self.in_section("submodule"), Some((_, "url" | "active")))
            || circumstances.is_submodule && self.key == "core.worktree"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: &str = "[core]\n\tpager = less\n\tpager = more\n[extensions]\n\tworktreeConfig = true\n\
        [remote \"origin\"]\n\turl = ../a\n[submodule \"s\"]\n\turl = ../s\n\
        [branch \"main\"]\n\tremote = origin\n\tnote = \"a\\nb\"\n";

    fn is_harmless(old: &str, new: &str, circumstances: Circumstances<'_>) -> bool {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let _entered = runtime.enter();
        let [old, new] = [old, new].map(|text| Config::parse(text.to_owned().into()));
        new.is_some_and(|new| old.unwrap().may_become(&new, circumstances))
    }

    #[test]
    fn only_known_settings_with_plain_values_may_be_added() {
        for (added, is_allowed) in [
            ("", true),
            ("[branch \"a.b\"]\nremote = origin\nmerge = refs/heads/a\n", true),
            ("[branch \"a\"]\nremote = .\nrebase = true\n", true),
            ("[CORE]\nsparseCheckout = true\n", true),
            ("[core]\nsparseCheckout = perhaps\n", false),
            ("[core]\nsparseCheckout = true\nfsmonitor = program\n", false),
            ("[branch \"a\"] remote = .\n[core] hooksPath = hooks\n", false),
            ("[core]\npager = less\n", false),
            ("[branch \"a\"]\nremote = ext::program\n", false),
            ("[branch \"a\"]\nremote = unknown\n", false),
            ("[branch \"a\"]\nremote\n", false),
            ("[branch \"a\"]\nmerge = --upload-pack=program\n", false),
            ("[branch \"a\"]\nmergeOptions = -s program\n", false),
            ("[remote \"other\"]\nurl = ../b\n", false),
            ("[submodule \"t\"]\nurl = ../t\n", false),
            ("[include]\npath = ../settings\n", false),
            ("[extensions]\nworktreeConfig = false\n", false),
            ("[user]\nname = Other\n", false),
            ("# \r[core]\rfsmonitor = program\n", false),
            ("[unclosed\n", false),
        ] {
            let new = format!("{OLD}{added}");
            assert_eq!(is_harmless(OLD, &new, Circumstances::default()), is_allowed, "{added}");
        }
    }

    #[test]
    fn other_settings_keep_their_values_and_their_order() {
        for (from, to, is_allowed) in [
            ("\"main\"", "\"renamed\"", true),
            ("\turl = ../s\n", "", true),
            ("../s", "../t", false),
            ("../a", "../b", false),
            ("\tpager = more\n", "", false),
            ("less\n\tpager = more", "more\n\tpager = less", false),
            ("\tworktreeConfig = true\n", "", false),
        ] {
            let new = OLD.replace(from, to);
            assert_eq!(is_harmless(OLD, &new, Circumstances::default()), is_allowed, "{from}");
        }
    }

    #[test]
    fn a_new_repository_has_only_what_git_init_writes_and_an_identity() {
        let circumstances = Circumstances { is_new_repository: true, ..Circumstances::default() };
        let initial = "[core]\nfilemode = true\nbare = false\n[user]\nname = Ada\n";
        assert!(is_harmless("", initial, circumstances));
        for added in ["[core]\nworktree = /\n", "[core]\nbare = true\n", "[alias]\na = !b\n"] {
            assert!(!is_harmless("", &format!("{initial}{added}"), circumstances), "{added}");
        }
    }
}
