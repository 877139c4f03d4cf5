//! The place of a Dockerfile, and the builds of other texts in that place.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde_json::Value;
use tempfile::TempDir;
use towline_sdk::small_file;
use towline_workspace::error::{Failure, Result};
use towline_workspace::folder::ProjectFolder;
use towline_workspace::recipe::migration::plan::Interface;
use towline_workspace::recipe::proposal::Proposal;
use towline_workspace::recipe::{Recipe, TEXT_MAX, shown};

/// A Dockerfile with its context and arguments.
#[derive(Debug, Clone)]
pub struct Source {
    /// The workspace folder of the context.
    pub folder: ProjectFolder,
    /// The absolute path of the Dockerfile.
    pub dockerfile: PathBuf,
    /// The absolute path of the context.
    pub context: PathBuf,
    /// The stage to build.
    pub target: Option<String>,
    /// The values of `ARG` instructions.
    pub args: BTreeMap<String, String>,
    /// Whether the folder is a temporary copy, which has only files that may be uploaded.
    pub is_copy: bool,
}

/// Reads a Dockerfile as it is stored, with any byte order mark, so that a patch applies.
pub fn read(path: &Path) -> Result<String> {
    let failure = Failure::usage(format!("could not read `{}`", shown(path)));
    match small_file::read(path, TEXT_MAX as u64) {
        Ok(bytes) => String::from_utf8(bytes)
            .map_err(|_| failure.hint("save it as UTF-8, which a patch needs")),
        Err(error) => Err(failure.because(error)),
    }
}

impl Source {
    /// Returns the context's `package.json`, or `null`.
    pub fn manifest(&self) -> Value {
        let bytes = small_file::read(&self.context.join("package.json"), TEXT_MAX as u64).ok();
        let text = bytes.and_then(|bytes| towline_proto::text::decode(&bytes).ok());
        text.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default()
    }

    /// Returns a path relative to the workspace folder, which a sandbox has too.
    pub fn in_folder(&self, path: &Path) -> Result<PathBuf> {
        let real = path.canonicalize()?;
        let relative = real.strip_prefix(&self.folder.path).map_err(|_| {
            Failure::usage(format!("`{}` is outside the workspace folder", shown(path)))
                .hint(format!("an agent sees only `{}`", shown(&self.folder.path)))
        })?;
        Ok(relative.to_owned())
    }

    /// Returns the same place in a copy of the folder.
    pub fn within(&self, proposal: &Proposal) -> Result<Self> {
        let folder = proposal.folder();
        Ok(Self {
            dockerfile: folder.path.join(self.in_folder(&self.dockerfile)?),
            context: folder.path.join(self.in_folder(&self.context)?),
            folder,
            is_copy: true,
            ..self.clone()
        })
    }

    pub(super) fn interface(&self, text: &str) -> Interface {
        Interface::of(text, &self.args, self.target.as_deref())
    }

    /// Returns the build of `text` in the Dockerfile's place. It is valid as long as the directory.
    pub fn recipe(&self, text: &str) -> Result<(Recipe, TempDir)> {
        let directory = tempfile::tempdir()?;
        let dockerfile = directory.path().join("Dockerfile");
        std::fs::write(&dockerfile, text)?;

        // A Dockerfile may have an ignore file of its own, which has to be next to the new text too.
        let mut ignore = self.dockerfile.clone().into_os_string();
        ignore.push(".dockerignore");
        if Path::new(&ignore).is_file() {
            std::os::unix::fs::symlink(ignore, directory.path().join("Dockerfile.dockerignore"))?;
        }

        let mut recipe = Recipe::new(self.context.clone(), Some(dockerfile));
        recipe.target.clone_from(&self.target);
        recipe.args.clone_from(&self.args);
        recipe.all_files = self.is_copy;
        Ok((recipe, directory))
    }
}
