//! The flags that select what is synced.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;

use clap::Args;
use towline_sdk::human;
use towline_workspace::sync::settings::SyncOptions;

/// Flags that select what is synced.
#[derive(Debug, Clone, Default, Args)]
pub struct SyncFlags {
    /// Sync another folder to this path in the sandbox; `:ro` makes it read-only (repeatable)
    #[arg(long, value_name = "HOST:GUEST[:ro]", conflicts_with = "no_sync")]
    pub volume: Vec<String>,
    /// Do not upload git-ignored dependency directories, such as .venv and node_modules, to this
    /// sandbox
    #[arg(long)]
    pub no_dependencies: bool,
}

impl SyncFlags {
    pub(crate) fn options(&self) -> SyncOptions {
        let mut options = SyncOptions::default();
        options.volumes.clone_from(&self.volume);
        options.no_dependencies = self.no_dependencies;
        options
    }
}

/// Returns the advice for a word that looks like the value of Docker's `-v`.
pub(crate) fn volume_advice(word: &OsStr) -> Option<String> {
    let bytes = word.as_bytes();
    let at = bytes.iter().position(|byte| *byte == b':').filter(|at| *at > 0)?;
    let is_volume = bytes[at..].starts_with(b":/") && !bytes[at..].starts_with(b"://");
    if !is_volume {
        return None;
    }

    let word = human::printable(&word.to_string_lossy());
    Some(format!("`-v` means `--verbose`; to sync a folder, use `--volume {word}`"))
}

/// Replaces the error for a command line that is invalid because it has Docker's `-v HOST:GUEST`.
pub(crate) fn explain_short_flag(args: &[OsString], error: clap::Error) -> clap::Error {
    let flags: Vec<&OsString> = args.iter().take_while(|word| *word != "--").collect();
    let takes_volumes = flags.iter().any(|word| *word == "run" || *word == "create");
    let mut values = flags.windows(2).filter(|pair| pair[0] == "-v").map(|pair| pair[1]);
    match values.find_map(|word| volume_advice(word)) {
        Some(advice) if takes_volumes && error.use_stderr() => {
            clap::Error::raw(error.kind(), advice + "\n")
        }
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_volume_gets_advice() {
        let advice = |word: &str| volume_advice(word.as_ref());
        assert!(advice("./a:/b:ro").unwrap().ends_with("`--volume ./a:/b:ro`"));
        assert_eq!([advice("make"), advice("https://a"), advice("test:unit")], [None, None, None]);
    }
}
