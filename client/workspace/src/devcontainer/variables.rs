//! The `${…}` variables of devcontainer.json. Pure. Unknown ones are left for the shell.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde_json::{Map, Value};

use super::table::Invalid;

/// Maximum length of a string after its variables are replaced: Linux's limit for one argument.
pub(super) const STRING_MAX: usize = 128 << 10;

/// A string that exceeds [`STRING_MAX`], or that no process could receive.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("a value contains a NUL character or is longer than {} KiB", STRING_MAX >> 10)]
pub(super) struct BadValue;

/// The keys that may mount a part of the user's home, which a sandbox does not get anyway. The
/// variable stays in them as written, so that the warning about the mount can show it.
const PATH_KEYS: [&str; 3] = ["mounts", "runArgs", "workspaceMount"];

/// The variables that are known before the sandbox exists.
#[derive(Clone)]
pub(super) struct Variables {
    /// The workspace folder, which has the same path in the sandbox.
    folder: String,
    /// `workspaceFolder`, or else the workspace folder.
    workspace: String,
    /// The local variables that the user allowed.
    pub(super) local: BTreeMap<String, Option<String>>,
    /// The other local variables that were asked for.
    pub(super) withheld: BTreeSet<String>,
}

impl Variables {
    pub(super) fn new(folder: &Path, local: BTreeMap<String, Option<String>>) -> Self {
        let folder = folder.to_string_lossy().into_owned();
        Self { workspace: folder.clone(), folder, local, withheld: BTreeSet::new() }
    }

    /// Takes `${containerWorkspaceFolder}` from the file's keys.
    pub(super) fn choose_workspace(&mut self, keys: &Map<String, Value>) -> Result<(), Invalid> {
        let key = "workspaceFolder";
        if let Some(text) = keys.get(key).and_then(Value::as_str) {
            let path = replace(text, |variable| self.lookup(variable, key));
            self.workspace = path.map_err(|error| Invalid::Value(key.into(), error))?;
        }
        Ok(())
    }

    /// Replaces the variables in every string of an object.
    pub(super) fn apply(
        &mut self,
        mut keys: Map<String, Value>,
    ) -> Result<Map<String, Value>, Invalid> {
        for (key, value) in &mut keys {
            each_string(value, &mut |text| replace(text, |variable| self.lookup(variable, key)))
                .map_err(|error| Invalid::Value(key.clone(), error))?;
        }
        Ok(keys)
    }

    /// Returns a local variable, if the user allowed it.
    pub(super) fn local(&mut self, name: &str) -> Option<String> {
        if !self.local.contains_key(name) {
            self.withheld.insert(name.to_owned());
        }
        self.local.get(name).cloned().flatten()
    }

    fn lookup(&mut self, variable: &str, key: &str) -> Option<String> {
        match variable {
            "localWorkspaceFolder" => Some(self.folder.clone()),
            "containerWorkspaceFolder" => Some(self.workspace.clone()),
            "localWorkspaceFolderBasename" => basename(&self.folder),
            "containerWorkspaceFolderBasename" => basename(&self.workspace),
            "devcontainerId" => {
                Some(blake3::hash(self.folder.as_bytes()).to_hex()[..32].to_owned())
            }
            _ => {
                let rest =
                    variable.strip_prefix("localEnv:").or_else(|| variable.strip_prefix("env:"))?;
                let (name, default) = rest.split_once(':').unwrap_or((rest, ""));
                let is_home = matches!(name, "HOME" | "USERPROFILE") && PATH_KEYS.contains(&key);
                if is_home && !self.local.contains_key(name) {
                    return None;
                }
                Some(self.local(name).unwrap_or_else(|| default.to_owned()))
            }
        }
    }
}

fn basename(path: &str) -> Option<String> {
    path.trim_end_matches('/').rsplit('/').next().map(str::to_owned)
}

/// Replaces every string in a value.
pub(super) fn each_string<E>(
    value: &mut Value,
    change: &mut impl FnMut(&str) -> Result<String, E>,
) -> Result<(), E> {
    match value {
        Value::String(text) => *text = change(text)?,
        Value::Array(all) => all.iter_mut().try_for_each(|item| each_string(item, change))?,
        Value::Object(all) => all.values_mut().try_for_each(|item| each_string(item, change))?,
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
    Ok(())
}

/// Replaces `${containerEnv:NAME}` and `${containerEnv:NAME:DEFAULT}`. The variables in `environ`
/// are separated by NUL.
pub(super) fn with_container_env(text: &str, environ: &str) -> Result<String, BadValue> {
    replace(text, |variable| {
        let rest = variable.strip_prefix("containerEnv:")?;
        let (name, default) = rest.split_once(':').unwrap_or((rest, ""));
        let value =
            environ.split('\0').find_map(|variable| variable.strip_prefix(name)?.strip_prefix('='));
        Some(value.unwrap_or(default).to_owned())
    })
}

fn replace(text: &str, mut lookup: impl FnMut(&str) -> Option<String>) -> Result<String, BadValue> {
    let mut parts = text.split("${");
    let mut replaced = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        match part.split_once('}').and_then(|(variable, rest)| Some((lookup(variable)?, rest))) {
            Some((value, rest)) => replaced.extend([value.as_str(), rest]),
            None => replaced.extend(["${", part]),
        }
        if replaced.len() > STRING_MAX {
            return Err(BadValue);
        }
    }
    if replaced.len() > STRING_MAX || replaced.contains('\0') {
        Err(BadValue)
    } else {
        Ok(replaced)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_allowed_local_variables_are_read() {
        let local = [("A".to_owned(), Some("a".to_owned())), ("B".to_owned(), None)];
        let mut variables = Variables::new(Path::new("/work/app"), local.into());
        let value = Value::from(
            "${localWorkspaceFolder} ${containerWorkspaceFolderBasename} ${localEnv:A} \
             ${localEnv:B:b:c} [${localEnv:PATH}${env:HOME}] ${HOME} ${containerEnv:X} ${",
        );
        let keys = variables.apply(Map::from_iter([("name".into(), value)])).unwrap();
        assert_eq!(keys["name"], "/work/app app a b:c [] ${HOME} ${containerEnv:X} ${");
        assert_eq!(Vec::from_iter(variables.withheld), ["HOME", "PATH"]);
    }

    #[test]
    fn container_variables_are_bounded() {
        let text = "${containerEnv:PATH}:${containerEnv:P:/x}";
        assert_eq!(with_container_env(text, "PATHS=1\0PATH=/bin\0").unwrap(), "/bin:/x");
        assert_eq!(
            with_container_env(text, &format!("P={}", "x".repeat(STRING_MAX))),
            Err(BadValue)
        );
    }
}
