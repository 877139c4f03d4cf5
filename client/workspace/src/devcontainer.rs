//! `--devcontainer`: a sandbox's settings from a `devcontainer.json` (containers.dev).
//!
//! Nothing in the file runs on this machine, and it reads only the local variables that the user
//! names. `parse.rs` interprets the file, and `lifecycle.rs` applies it to later commands.

mod lifecycle;
mod parse;
mod variables;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use towline_proto::{limits, v1};
use towline_sdk::human;
use towline_sdk::user::UserSpec;

use crate::error::{Failure, Result};
use crate::folder::{FolderConfig, ProjectFolder};
use crate::frontend::Reporter;
use crate::input;
use crate::recipe::{Recipe, inside, shown};
use crate::spec::SpecOptions;
use crate::spec::edits::DISK_DEFAULT_MIB;
use lifecycle::Settings;
use variables::Variables;

pub use lifecycle::{Lifecycle, Occasion, add_env, with_ports};
pub(crate) use lifecycle::{RECORD, made, remove_container_env};

/// Maximum size of the file.
const FILE_MAX: usize = 256 << 10;
/// Maximum number of keys or variables that one warning names.
const LISTED_MAX: usize = 20;

/// The user's choice of a devcontainer.json.
#[derive(Debug, Clone)]
pub struct DevcontainerOptions {
    file: Option<PathBuf>,
    local_env: Vec<String>,
}

/// The source of the image.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Image {
    Named(String),
    Built(Recipe),
}

/// The minimums of `hostRequirements`.
#[derive(Debug, Default, PartialEq, Eq)]
struct Requirements {
    cpus: u32,
    memory_mib: u64,
    disk_mib: u64,
    gpu: bool,
}

/// The supported content of a devcontainer.json. Its values may be secrets.
pub(crate) struct Devcontainer {
    pub(crate) image: Image,
    user: Option<UserSpec>,
    container_env: BTreeMap<String, String>,
    requirements: Requirements,
    settings: Settings,
    unsupported: Vec<String>,
    /// The local variables that the file asked for without the user's consent.
    withheld: BTreeSet<String>,
    has_local_env: bool,
}

impl std::fmt::Debug for Devcontainer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Devcontainer").finish_non_exhaustive()
    }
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
        let folder =
            &folder.ok_or_else(|| Failure::usage("`--devcontainer` needs a project folder"))?.path;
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
        let local = self.local_env.iter().map(|name| (name.clone(), std::env::var(name).ok()));
        let variables = Variables::new(folder, local.collect());
        let parsed = parse::parse(&text, path.parent().unwrap_or(folder), variables);
        parsed.map_err(|error| Failure::usage(format!("`{}`: {error}", shown(&path))))
    }
}

impl Devcontainer {
    /// Applies the image and the environment. Variables in `towline.toml` take precedence.
    pub(crate) fn configure(&self, config: &mut FolderConfig) {
        if let Image::Named(name) = &self.image {
            config.image = Some(name.clone());
        }
        for (name, value) in &self.container_env {
            config.env.entry(name.clone()).or_insert_with(|| value.clone());
        }
        if self.requirements.gpu {
            config.gpus.get_or_insert_with(|| "1".into());
        }
    }

    /// Sets the user, and raises the sizes that no flag has set to the file's minimums.
    pub(crate) fn complete(&self, spec: &mut v1::SandboxSpec, flags: &SpecOptions) {
        fn raise<T: Ord + Copy + Default>(value: &mut T, flag: Option<T>, default: T, minimum: T) {
            let effective = if *value == T::default() { default } else { *value };
            if flag.is_none() && effective < minimum {
                *value = minimum;
            }
        }
        let shape = spec.shape.get_or_insert_default();
        let needs = &self.requirements;
        raise(&mut shape.cpus, flags.cpus, limits::CPUS_DEFAULT, needs.cpus);
        raise(&mut shape.memory_mib, flags.memory, limits::MEMORY_DEFAULT_MIB, needs.memory_mib);
        raise(&mut shape.disk_mib, flags.disk, DISK_DEFAULT_MIB, needs.disk_mib);
        // The local image has this machine's user.
        if spec.user.is_none() {
            spec.user = self.user.as_ref().map(UserSpec::for_sandbox);
        }
    }

    /// Names the keys and variables that have no effect.
    pub(crate) fn warn(&self, reporter: &dyn Reporter) {
        fn list<'a>(names: impl ExactSizeIterator<Item = &'a String>) -> String {
            let more = if names.len() > LISTED_MAX { ", …" } else { "" };
            names.take(LISTED_MAX).map(|name| human::excerpt(name)).collect::<Vec<_>>().join(", ")
                + more
        }
        if !self.unsupported.is_empty() {
            reporter.warning(format!(
                "devcontainer.json: not supported, so ignored: {}",
                list(self.unsupported.iter())
            ));
        }
        if self.unsupported.iter().any(|key| key.starts_with("features.") && key.contains("docker"))
        {
            reporter.hint("`--docker` starts Docker, if the image has it");
        }
        if !self.withheld.is_empty() {
            reporter.warning(format!(
                "devcontainer.json: local variables are unset unless `--local-env NAME` allows them: {}",
                list(self.withheld.iter())
            ));
        }
    }
}
