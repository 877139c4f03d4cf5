//! Reconciles the packages of a rebased tree, so that each has the files and the record of one
//! version, and an older version never hides the new base's.

use std::path::{Path, PathBuf};

use serde::Serialize;
use towline_images::rootfs::Files;

use super::{Trees, copy};
use crate::packages::{self, DATABASES, Key, Package, Packages, is_newer};
use crate::{Error, Result, write_text};

/// The fate of a package that the image's own layers changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Decision {
    /// The result has the image's version.
    Moved,
    /// The result has the new base's version.
    Superseded,
    /// The layers had removed it, so the result lacks it too.
    Removed,
}

/// A package that the image's own layers changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PackageChange {
    /// `dpkg`, `apk`, `pip` or `npm`.
    pub manager: &'static str,
    /// The package's name.
    pub name: String,
    /// A foreign architecture, or the directory with a language's packages.
    pub scope: String,
    /// The version in the image.
    pub image_version: Option<String>,
    /// The version in the new base.
    pub base_version: Option<String>,
    /// The outcome.
    pub decision: Decision,
}

/// Returns whether a file is configuration, which stays as the user left it.
fn is_configuration(path: &Path) -> bool {
    path.starts_with("/etc")
}

/// Returns whether the image's own layers changed a package's file that is not configuration.
fn is_edited(trees: Trees<'_>, path: &Path) -> bool {
    trees.is_changed(path) && !is_configuration(path)
}

fn remove(package: &Package, files: &mut Files) {
    let own = package.files.iter().filter(|path| !is_configuration(path));
    for path in own.chain(&package.metadata) {
        files.remove(&files.locate(path));
    }
}

/// Makes a path as it is in the new base.
fn restore(new: &Files, path: &Path, files: &mut Files) {
    let place = new.locate(path);
    match new.get(&place) {
        Some(_) => copy(new, &place, files),
        None => files.remove(&files.locate(path)),
    }
}

/// Corrects `files`, which has all changes of the image's layers. Adds further paths that it takes
/// from the image to `moved`.
pub(super) fn reconcile(
    trees: Trees<'_>,
    files: &mut Files,
    moved: &mut Vec<PathBuf>,
) -> Result<Vec<PackageChange>> {
    let old = packages::outermost(trees.old)?;
    let own = packages::outermost(trees.image)?;
    let new = packages::outermost(trees.new)?;
    let decisions = decide(trees, &old, &own, &new);
    check_release(trees, &decisions)?;

    // Take out the new base's packages that the image replaces or has removed.
    let mut result: Packages = new.clone();
    for (key, _) in decisions.iter().filter(|(_, decision)| *decision != Decision::Superseded) {
        if let Some(replaced) = result.remove(*key) {
            remove(&replaced, files);
        }
    }

    // The new base's version of each other package stays, so undo the image's changes to it.
    for (key, theirs) in &result {
        if let Some(mine) = own.get(key).filter(|mine| mine.version != theirs.version) {
            let written = mine.files.iter().filter(|path| is_edited(trees, path));
            for path in written.chain(&mine.metadata) {
                restore(trees.new, path, files);
            }
            // An upgrade in the layers may have deleted files that the new base's version has.
            if old.get(key).is_none_or(|before| before.version != mine.version) {
                for path in theirs.files.iter().filter(|path| !is_configuration(path)) {
                    copy(trees.new, path, files);
                }
            }
        }
        for path in &theirs.metadata {
            copy(trees.new, path, files);
        }
    }

    // Copy each moved package as a whole, because a layer omits the files that the old base had
    // unchanged.
    for (key, _) in decisions.iter().filter(|(_, decision)| *decision == Decision::Moved) {
        let package = &own[*key];
        for path in package.metadata.iter().chain(&package.files) {
            copy(trees.image, path, files);
            moved.push(path.clone());
        }
        result.insert((*key).clone(), package.clone());
    }

    // Each database is the new base's, unless its set of packages has changed.
    restore(trees.new, Path::new("/var/lib/dpkg/status-old"), files);
    for (manager, path) in DATABASES {
        restore(trees.new, Path::new(path), files);
        let mut own = decisions.iter().filter(|(key, _)| key.manager == manager);
        if own.any(|(_, decision)| *decision != Decision::Superseded) {
            let listed = result.iter().filter(|(key, _)| key.manager == manager);
            write_text(files, path, &packages::database(listed.map(|(_, package)| package)));
        }
    }

    // Maintainer scripts need a shell only while a package is installed or removed.
    moved.retain(|path| !path.starts_with("/var/lib/dpkg/info"));

    let changes = decisions.into_iter().map(|(key, decision)| PackageChange {
        manager: key.manager.name(),
        name: key.name.clone(),
        scope: key.scope.clone(),
        image_version: own.get(key).map(|package| package.version.clone()),
        base_version: new.get(key).map(|package| package.version.clone()),
        decision,
    });
    Ok(changes.collect())
}

fn decide<'a>(
    trees: Trees<'_>,
    old: &'a Packages,
    own: &'a Packages,
    new: &Packages,
) -> Vec<(&'a Key, Decision)> {
    let mut decisions = Vec::new();
    for (key, mine) in own {
        let is_installed = old.get(key).is_none_or(|before| before.version != mine.version);

        // A package that the layers installed moves along, unless the new base has a newer version.
        // One that they only edited yields to another version in the new base.
        match new.get(key).filter(|theirs| theirs.version != mine.version) {
            Some(theirs)
                if is_installed && is_newer(key.manager, &theirs.version, &mine.version) =>
            {
                decisions.push((key, Decision::Superseded));
            }
            _ if is_installed => decisions.push((key, Decision::Moved)),
            Some(_) if mine.files.iter().any(|path| is_edited(trees, path)) => {
                decisions.push((key, Decision::Superseded));
            }
            _ => {}
        }
    }

    for (key, before) in
        old.iter().filter(|(key, _)| !own.contains_key(key) && new.contains_key(key))
    {
        // Layers that delete a whole database, or only a package's metadata, uninstall nothing. A
        // package counts as removed if its database remains without it, or if all its files are gone.
        let has_database =
            key.manager.is_system() && own.keys().any(|other| other.manager == key.manager);
        let is_removed = has_database
            || !before.files.is_empty()
                && before
                    .files
                    .iter()
                    .all(|path| is_configuration(path) || trees.image.get(path).is_none());
        if is_removed {
            decisions.push((key, Decision::Removed));
        }
    }
    decisions
}

/// Refuses to move a distribution's packages to another, whose advisories would not apply to them.
fn check_release(trees: Trees<'_>, decisions: &[(&Key, Decision)]) -> Result<()> {
    let moved = decisions
        .iter()
        .filter(|(key, decision)| key.manager.is_system() && *decision == Decision::Moved);
    let names: Vec<&str> = moved.map(|(key, _)| key.name.as_str()).take(5).collect();
    let from = packages::release(trees.image)?;
    let onto = packages::release(trees.new)?;
    if names.is_empty() || from == onto {
        return Ok(());
    }
    Err(Error::OtherRelease { from, onto, packages: names.join(", ") })
}
