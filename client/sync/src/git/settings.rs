//! The settings that decide what git ignores and where its hooks are, from `git config`.

mod files;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use self::files::Contents;
use super::command::{git, output};
use super::worktree::Worktree;

/// The effective configuration of one working tree.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Settings {
    /// `core.excludesFile`, or its default.
    pub(crate) excludes_file: Option<PathBuf>,
    /// `core.hooksPath`, as an absolute path.
    pub(crate) hooks_path: Option<PathBuf>,
    /// `core.ignoreCase`.
    pub(crate) ignore_case: bool,
    /// `core.precomposeUnicode`.
    pub(crate) precompose: bool,
    /// The digest of all settings, so that comparison notices any change.
    digest: [u8; 32],
}

/// Reads the settings of one working tree, and runs git again only after its configuration has changed.
#[derive(Debug, Default)]
pub(crate) struct SettingsReader {
    /// The files that the latest settings came from.
    known_files: BTreeSet<PathBuf>,
    latest: Option<Answer>,
}

/// Settings, and all that git has derived them from.
#[derive(Debug)]
struct Answer {
    worktree: Option<Worktree>,
    contents: Contents,
    settings: Settings,
}

/// One setting in the output of `git config --null --list --show-origin`.
struct Record<'a> {
    /// Such as `file:/etc/gitconfig`.
    origin: &'a [u8],
    /// The section and the name are in lower case.
    key: &'a [u8],
    /// `None` for a name without `=`.
    value: Option<&'a [u8]>,
}

impl SettingsReader {
    /// Without a working tree, only the system's and the user's configuration count.
    pub(crate) async fn read(&mut self, worktree: Option<&Worktree>) -> io::Result<Settings> {
        // The files are read before git reads them, so that an edit in between is found next time.
        let mut files = files::standard(worktree);
        files.extend(self.known_files.iter().cloned());
        let contents = Contents::read(&files);

        if let Some(latest) = &self.latest
            && latest.worktree.as_ref() == worktree
            && Some(&latest.contents) == contents.as_ref()
        {
            return Ok(latest.settings.clone());
        }
        self.latest = None;

        let listing = match config(worktree, &["--null", "--list", "--show-origin"]).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                // Git is not installed.
                let excludes_file = ignore::gitignore::gitconfig_excludes_path();
                return Ok(Settings { excludes_file, ..Settings::default() });
            }
            listing => listing?,
        };
        let records = records(&listing);
        let settings = Settings::new(&records, blake3::hash(&listing).into(), worktree).await?;

        // A file that git names for the first time was not read above, so git runs once more.
        if let Some(used_files) = files::behind(&records) {
            if let Some(contents) = contents.filter(|contents| contents.has_all(&used_files)) {
                let worktree = worktree.cloned();
                self.latest = Some(Answer { worktree, contents, settings: settings.clone() });
            }
            self.known_files = used_files;
        }
        Ok(settings)
    }
}

impl Settings {
    async fn new(
        records: &[Record<'_>],
        digest: [u8; 32],
        worktree: Option<&Worktree>,
    ) -> io::Result<Self> {
        let mut settings = Self { excludes_file: default_excludes(), digest, ..Self::default() };
        let mut has_excludes_file = false;
        // The last record of a key is in effect.
        for record in records {
            let value = String::from_utf8_lossy(record.value.unwrap_or(b"true")).to_lowercase();
            match record.key {
                b"core.excludesfile" => has_excludes_file = true,
                b"core.ignorecase" => settings.ignore_case = is_true(&value),
                b"core.precomposeunicode" => settings.precompose = is_true(&value),
                _ => {}
            }
        }
        settings.hooks_path = worktree.and_then(|worktree| hooks_path(records, &worktree.top));

        if has_excludes_file {
            // Git expands `~` and `%(prefix)` only when asked for a path.
            let path = config(worktree, &["--null", "--path", "core.excludesFile"]).await?;
            let path = path.strip_suffix(b"\0").filter(|path| !path.is_empty());
            let top = worktree.map_or(Path::new("/"), |worktree| &worktree.top);
            settings.excludes_file = path.map(|path| top.join(OsStr::from_bytes(path)));
        }
        Ok(settings)
    }
}

/// Parses records of `ORIGIN NUL KEY LF VALUE NUL`.
fn records(listing: &[u8]) -> Vec<Record<'_>> {
    let mut fields = listing.split(|byte| *byte == 0);
    let mut records = Vec::new();
    while let (Some(origin), Some(setting)) = (fields.next(), fields.next()) {
        let mut parts = setting.splitn(2, |byte| *byte == b'\n');
        let key = parts.next().unwrap_or_default();
        records.push(Record { origin, key, value: parts.next() });
    }
    records
}

/// Returns the effective `core.hooksPath`.
fn hooks_path(records: &[Record<'_>], top: &Path) -> Option<PathBuf> {
    let records = records.iter().filter(|record| record.key == b"core.hookspath");
    let mut values: Vec<&[u8]> = records.filter_map(|record| record.value).collect();
    // One value is from the command line, with which Towline disables the hooks.
    values.remove(values.iter().position(|value| *value == b"/dev/null")?);
    let path = Path::new(OsStr::from_bytes(values.pop()?));
    match path.strip_prefix("~") {
        Ok(in_home) => Some(Path::new(&std::env::var_os("HOME")?).join(in_home)),
        Err(_) => Some(top.join(path)),
    }
}

fn is_true(value: &str) -> bool {
    !matches!(value, "" | "0" | "false" | "no" | "off")
}

async fn config(worktree: Option<&Worktree>, arguments: &[&str]) -> io::Result<Vec<u8>> {
    let mut command = match worktree {
        None => git(Path::new("/dev/null"), Path::new("/")),
        Some(worktree) => {
            let mut command = git(&worktree.git_directory, &worktree.top);
            // Git skips these files if `HEAD` is invalid, and a sandbox can write `HEAD`.
            for file in [worktree.config(), worktree.git_directory.join("config.worktree")] {
                let mut include = OsString::from("include.path=");
                include.push(file);
                command.arg("-c").arg(include);
            }
            command
        }
    };

    command.arg("config").args(arguments);
    output(command, b"").await.map_err(|error| {
        io::Error::new(
            error.kind(),
            format!("`git config` failed to name git's ignore files: {error}"),
        )
    })
}

/// Returns the default of `core.excludesFile`, if its directory is accessible.
fn default_excludes() -> Option<PathBuf> {
    Some(user_directory()?.join("ignore")).filter(|file| file.try_exists().is_ok())
}

/// Returns git's directory in the user's configuration.
fn user_directory() -> Option<PathBuf> {
    let base = path_variable("XDG_CONFIG_HOME")
        .or_else(|| Some(path_variable("HOME")?.join(".config")))?;
    Some(base.join("git"))
}

fn path_variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}
