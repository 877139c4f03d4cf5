//! Applies the table of toolchains, `towline_system::toolchains`, to this machine: what the user's
//! shell has activated, which settings a sandbox gets, and where packages arrive.

pub(crate) mod activation;
pub(crate) mod clean;
mod copies;
mod formats;
mod selection;
pub mod settings;
mod sources;
#[cfg(test)]
mod tests;
mod verdicts;
mod warnings;
pub(crate) mod watch;
mod xml;

use std::path::{Path, PathBuf};

use towline_sdk::{env_vars, small_file};
use towline_system::toolchains::{ALL, Toolchain};

use selection::Selection;

/// Returns the names of the variables that locate a toolchain or an activated installation.
pub(crate) fn locations() -> Vec<&'static str> {
    let mut names = lasting_locations();
    for (name, _) in ALL.iter().flat_map(|toolchain| toolchain.activations) {
        if !names.contains(name) {
            names.push(name);
        }
    }
    names
}

/// Returns those of them that stay the same from one command to the next.
pub(crate) fn lasting_locations() -> Vec<&'static str> {
    ALL.iter().flat_map(|toolchain| toolchain.locations).copied().collect()
}

/// Returns the installations that the user's shell has activated, each with its variable.
pub(crate) fn activated() -> Vec<(&'static str, PathBuf)> {
    let mut installations = Vec::new();
    for (variable, proof) in ALL.iter().flat_map(|toolchain| toolchain.activations) {
        let Some(value) = env_vars::get(variable) else { continue };
        let root: PathBuf = Path::new(&value).components().collect();
        if root.is_absolute() && root.join(proof).exists() {
            installations.push((*variable, root));
        }
    }
    installations
}

/// Returns a file that may have credentials, and keeps an activated installation from being uploaded.
/// Conda, for one, stores an environment's own channels and variables in it.
pub(crate) fn file_with_credentials(root: &Path) -> Option<PathBuf> {
    let names = ALL.iter().flat_map(|toolchain| toolchain.scanned);
    names.map(|name| root.join(name)).find(|path| {
        let text = small_file::read_config(path).ok();
        path.exists() && text.is_none_or(|text| clean::may_have_credentials(&text))
    })
}

/// Returns this process's variables with settings, each with its toolchain.
fn set_variables() -> Vec<(&'static Toolchain, String, String)> {
    let mut variables = Vec::new();
    for (name, value) in std::env::vars_os() {
        let (Ok(name), Ok(value)) = (name.into_string(), value.into_string()) else { continue };
        if let Some(toolchain) = ALL.iter().find(|it| Selection::new(it.variables).has(&name)) {
            variables.push((toolchain, name, value));
        }
    }
    variables
}

/// Returns this process's variables with settings as `NAME=value`, without credentials.
pub(crate) fn clean_variables(cleaner: &mut clean::Cleaner) -> Vec<Vec<u8>> {
    let mut variables = Vec::new();
    for (_, name, value) in set_variables() {
        if !cleaner.provided.contains(&name)
            && let Some(value) = cleaner.variable(&name, &value)
        {
            variables.push(format!("{name}={value}").into_bytes());
        }
    }
    variables
}
