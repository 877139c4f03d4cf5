//! The identity for Jujutsu's commits in a sandbox. Jujutsu does not read git's.

use std::path::Path;

use tokio::process::Command;
use towline_proto::v1::GitIdentity;

use super::{GIT_TIMEOUT, TEXT_MAX, command};

/// The variables from which Jujutsu takes the user's name and address.
pub const VARIABLES: [&str; 2] = ["JJ_USER", "JJ_EMAIL"];

/// Returns the identity as `NAME=value`, if the folder is a Jujutsu repository. Each part comes from
/// Jujutsu's own settings, or else from git's.
pub async fn identity(folder: &Path, git: Option<&GitIdentity>) -> Vec<Vec<u8>> {
    if !folder.join(".jj").is_dir() {
        return Vec::new();
    }

    let git = git.cloned().unwrap_or_default();
    let name = setting(folder, "user.name").await.unwrap_or(git.name);
    let email = setting(folder, "user.email").await.unwrap_or(git.email);

    let known = VARIABLES.into_iter().zip([name, email]).filter(|(_, value)| !value.is_empty());
    known.map(|(variable, value)| format!("{variable}={value}").into_bytes()).collect()
}

/// Returns the value that is effective in a folder; `None` if Jujutsu is absent, slow or unconfigured.
async fn setting(folder: &Path, key: &str) -> Option<String> {
    let mut jj = Command::new("jj");
    jj.args(["config", "get", "--ignore-working-copy", "--color=never", key]).current_dir(folder);
    let output = tokio::time::timeout(GIT_TIMEOUT, command::output(jj, b"")).await.ok()?.ok()?;

    let value = str::from_utf8(&output).ok()?.strip_suffix('\n')?;
    let is_valid = (1..=TEXT_MAX).contains(&value.len()) && !value.chars().any(char::is_control);
    if is_valid { Some(value.to_owned()) } else { None }
}
