//! Chooses what an application takes from its build stage to a base without build tools.
//!
//! A Dockerfile's steps can write anywhere, so their text does not tell where their results are.
//! This module compares the built stage with the image that it started from. `results` finds the
//! files that the steps made, and `system` the distribution's packages that those files need.

mod results;
mod system;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use towline_images::ImageConfig;
use towline_images::rootfs::Files;

use super::path_of;
use crate::needs::Missing;
use crate::packages::{self, Packages};
use crate::{Result, text};

/// The directories that a system with a merged `/usr` has only as links.
const MERGED: [&str; 4] = ["/bin/", "/sbin/", "/lib/", "/lib64/"];

/// A build stage that has been built.
#[derive(Debug, Clone, Copy)]
pub struct Stage<'a> {
    /// The files of the image that it started from.
    pub before: &'a Files,
    /// The files after its last step.
    pub after: &'a Files,
    /// The settings with which the application will run.
    pub settings: &'a ImageConfig,
}

/// The things that a Dockerfile names.
#[derive(Debug, Default)]
pub struct Named {
    /// The absolute paths in its instructions.
    pub paths: BTreeSet<PathBuf>,
    /// The distribution's packages that it installs.
    pub packages: BTreeSet<String>,
    /// The programs that the image's commands start, each with the place of its instruction.
    pub programs: Vec<(String, String)>,
}

/// The parts of a build stage that the application needs.
#[derive(Debug, Default)]
pub struct Collection {
    /// The files and directories to copy. None is beneath another.
    pub paths: BTreeSet<PathBuf>,
    /// The caches and package managers beneath those paths.
    pub discarded: BTreeSet<PathBuf>,
    /// The paths that a user other than root has to own.
    pub owned: BTreeSet<PathBuf>,
    /// The dpkg packages to copy.
    pub packages: BTreeSet<String>,
    /// Whether a package lists its files in a directory such as `/lib`, where the base has a link.
    pub has_unmerged_paths: bool,
    /// The packages that the Dockerfile installs, but that only its build seems to need.
    pub left_behind: BTreeSet<String>,
    /// The needs that copying does not meet, such as a shell.
    pub missing: Vec<Missing>,
}

/// Chooses what the application of `stage` needs in addition to the files of `base`.
pub fn collect(stage: Stage<'_>, named: &Named, base: &Files) -> Result<Collection> {
    let installed = Installed::of(stage, base)?;
    let mut collection = Collection::default();

    results::add(&mut collection, stage, named, &installed);
    system::add(&mut collection, stage, named, &installed, base)?;

    let all = std::mem::take(&mut collection.paths);
    collection.paths = outermost(&all);
    collection.owned = outermost(&results::owned(&collection.paths, stage));
    collection.has_unmerged_paths = has_unmerged_paths(&collection, stage, &installed, base)?;
    Ok(collection)
}

/// The packages of the three trees.
struct Installed {
    before: Packages,
    after: Packages,
    base: Packages,
}

impl Installed {
    fn of(stage: Stage<'_>, base: &Files) -> Result<Self> {
        Ok(Self {
            before: packages::outermost(stage.before)?,
            after: packages::outermost(stage.after)?,
            base: packages::outermost(base)?,
        })
    }
}

impl Stage<'_> {
    /// Returns the working directory without links, unless it is the root directory.
    fn workdir(&self) -> Option<&Path> {
        let (path, _) = self.after.find(path_of(&self.settings.workdir))?;
        path.parent().is_some().then_some(path.as_path())
    }
}

/// Returns whether a path is one of `trees`, or beneath one.
fn is_within(trees: &BTreeSet<PathBuf>, path: &Path) -> bool {
    path.ancestors().any(|ancestor| trees.contains(ancestor))
}

/// Returns the paths that are not beneath another one.
fn outermost(paths: &BTreeSet<PathBuf>) -> BTreeSet<PathBuf> {
    let is_inner = |path: &Path| path.parent().is_some_and(|parent| is_within(paths, parent));
    paths.iter().filter(|path| !is_inner(path)).cloned().collect()
}

fn has_unmerged_paths(
    collection: &Collection,
    stage: Stage<'_>,
    installed: &Installed,
    base: &Files,
) -> Result<bool> {
    if base.get(Path::new("/lib")).is_some_and(|entry| entry.is_directory()) {
        return Ok(false);
    }

    let chosen = installed.after.iter().filter(|(key, _)| collection.packages.contains(&key.name));
    for path in chosen.flat_map(|(_, package)| &package.metadata) {
        if path.extension().is_none_or(|extension| extension != "list") {
            continue;
        }
        let list = text(stage.after, path)?;
        if list.lines().any(|line| MERGED.iter().any(|directory| line.starts_with(directory))) {
            return Ok(true);
        }
    }
    Ok(false)
}
