//! The settings that decide what git ignores and where its hooks are, from `git config`.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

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

impl Settings {
    /// Runs `git config`. Without a working tree, only the system's and the user's configuration
    /// count.
    pub(crate) async fn read(worktree: Option<&Worktree>) -> io::Result<Self> {
        let records = match config(worktree, &["--null", "--list"]).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                // Git is not installed.
                let excludes_file = ignore::gitignore::gitconfig_excludes_path();
                return Ok(Self { excludes_file, ..Self::default() });
            }
            records => records?,
        };

        let digest = blake3::hash(&records).into();
        let mut settings = Self { excludes_file: default_excludes(), digest, ..Self::default() };
        let mut has_excludes_file = false;
        // Records of `KEY LF VALUE NUL`; the last of a key is in effect.
        for record in records.split(|byte| *byte == 0) {
            let record = String::from_utf8_lossy(record).to_lowercase();
            match record.split_once('\n').unwrap_or((record.as_str(), "true")) {
                ("core.excludesfile", _) => has_excludes_file = true,
                ("core.ignorecase", value) => settings.ignore_case = is_true(value),
                ("core.precomposeunicode", value) => settings.precompose = is_true(value),
                _ => {}
            }
        }
        settings.hooks_path = worktree.and_then(|worktree| hooks_path(&records, &worktree.top));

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

/// Returns the effective `core.hooksPath` in the output of `git config`.
fn hooks_path(records: &[u8], top: &Path) -> Option<PathBuf> {
    let records = records.split(|byte| *byte == 0);
    let mut values: Vec<&[u8]> =
        records.filter_map(|record| record.strip_prefix(b"core.hookspath\n")).collect();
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
    let base = path_variable("XDG_CONFIG_HOME")
        .or_else(|| Some(path_variable("HOME")?.join(".config")))?;
    Some(base.join("git/ignore")).filter(|file| file.try_exists().is_ok())
}

fn path_variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}
