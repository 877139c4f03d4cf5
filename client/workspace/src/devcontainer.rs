//! `--devcontainer`: a sandbox's settings from a `devcontainer.json` (containers.dev).
//!
//! Nothing in the file runs on this machine, and it reads only the local variables that the user
//! names.
//!
//! The settings come in layers: the Compose service, the image's label, each feature and the file.
//! `parse` reads the file and `layer` a layer. `resolve` provides the images and merges the layers
//! into a `record`, which `lifecycle` applies to later commands.

mod compose;
mod features;
mod files;
mod hooks;
mod image;
mod layer;
mod lifecycle;
mod mounts;
mod parse;
mod probe;
mod record;
mod resolve;
mod services;
mod table;
mod variables;

use std::path::{Path, PathBuf};

use crate::error::{Failure, Result};
use crate::folder::ProjectFolder;
use crate::input;
use crate::recipe::{Image, inside, shown};
use parse::Source;
use table::FILE_MAX;
use variables::Variables;

#[doc(hidden)] // internal
pub use lifecycle::LifecycleCommands;
/// The name under which `LifecycleCommands` was released.
#[doc(hidden)]
pub use lifecycle::LifecycleCommands as Lifecycle;
pub use lifecycle::Occasion;
pub(crate) use lifecycle::resume;
pub(crate) use parse::Devcontainer;
pub(crate) use record::{RECORD, Record, has_record, remove_container_env};
pub use record::{add_env, with_ports};

/// The user's choice of a devcontainer.json.
#[derive(Debug, Clone)]
pub struct DevcontainerOptions {
    file: Option<PathBuf>,
    local_env: Vec<String>,
}

/// Returns the folder's devcontainer.json, or all alternatives if it has no default one.
pub(crate) fn candidates(folder: &Path) -> Vec<PathBuf> {
    let defaults =
        [".devcontainer/devcontainer.json", ".devcontainer.json"].map(|name| folder.join(name));
    if let Some(path) = defaults.into_iter().find(|path| path.symlink_metadata().is_ok()) {
        return vec![path];
    }
    let entries = std::fs::read_dir(folder.join(".devcontainer")).into_iter().flatten().flatten();
    entries
        .map(|entry| entry.path().join("devcontainer.json"))
        .filter(|path| path.exists())
        .collect()
}

impl DevcontainerOptions {
    /// Selects `file`, or else the folder's only file. It may read the variables in `local_env`.
    pub fn new(file: Option<PathBuf>, local_env: Vec<String>) -> Self {
        Self { file, local_env }
    }

    /// Reads the selected file.
    pub(crate) fn read(&self, folder: Option<&ProjectFolder>) -> Result<Devcontainer> {
        let folder = &folder
            .ok_or_else(|| Failure::usage("`--devcontainer` needs a workspace folder"))?
            .path;

        // A file that the user names may be anywhere. One that was found in the folder must not be a
        // link that leads out of it.
        let path = match (&self.file, &candidates(folder)[..]) {
            (Some(path), _) => std::path::absolute(path)?,
            (None, [path]) => inside(folder, path, "the file").map(|_| path.clone())?,
            (None, all) => {
                let count = if all.is_empty() { "no" } else { "more than one" };
                let text = format!("`{}` has {count} devcontainer.json", shown(folder));
                return Err(Failure::usage(text).hint("`--devcontainer=FILE` selects a file"));
            }
        };

        let text = input::read(&path, FILE_MAX).map_err(|error| {
            Failure::usage(format!("could not read `{}`", shown(&path))).because(error)
        })?;

        if self.local_env.iter().any(|name| name.contains('=')) {
            return Err(Failure::usage("`--local-env` takes a variable's name, without a value"));
        }

        // The file sees only the local variables that the user has named.
        let local = self.local_env.iter().map(|name| (name.clone(), std::env::var(name).ok()));
        let variables = Variables::new(folder, local.collect());
        let parsed = parse::parse(&text, path.parent().unwrap_or(folder), variables);
        let mut file = parsed.map_err(|error| error.in_file(&path))?;

        // The template for an existing Dockerfile names it relative to the context instead.
        if let Source::Image(Image::Built(recipe)) = &mut file.source
            && !recipe.dockerfile.exists()
            && let Ok(relative) = recipe.dockerfile.strip_prefix(&file.directory)
            && recipe.context.join(relative).exists()
        {
            recipe.dockerfile = recipe.context.join(relative);
        }
        Ok(file)
    }
}
