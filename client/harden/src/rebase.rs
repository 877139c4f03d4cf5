//! Applies the differences between an image and its old base to a new base.

mod reconcile;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

pub use reconcile::{Decision, PackageChange};
use towline_images::ImageConfig;
use towline_images::rootfs::{Entry, Files, Kind};

use crate::accounts::{self, Accounts};
use crate::needs::{self, Missing, MissingSet, System};
use crate::packages::OPAQUE;
use crate::{Error, Result, shown, text, write_text};

/// The three trees of a rebase.
#[derive(Debug, Clone, Copy)]
pub struct Trees<'a> {
    /// The old base.
    pub old: &'a Files,
    /// The image.
    pub image: &'a Files,
    /// The new base.
    pub new: &'a Files,
}

/// A rebased tree.
#[derive(Debug)]
pub struct Rebased {
    /// The files.
    pub files: Files,
    /// The packages that the image's own layers had changed.
    pub packages: Vec<PackageChange>,
    /// The image's files that hide a file in which the two bases differ.
    pub hidden: Vec<String>,
    /// The paths in the image of the entries that were moved.
    moved: Vec<PathBuf>,
}

/// Copies the entry at `path` from `source`, with any parents that `to` lacks. Symlinks among the
/// parents in `to` are followed, so that `/lib/x` lands in `/usr/lib` on a base that has merged them.
fn copy(source: &Files, path: &Path, to: &mut Files) {
    let Some(entry) = source.get(path) else { return };

    let above = path.ancestors().skip(1).filter(|above| above.parent().is_some());
    let missing: Vec<_> = above.take_while(|above| !is_directory(to, above)).collect();
    for above in missing.into_iter().rev() {
        if let Some(directory) = source.get(above) {
            to.insert(&to.locate(above), directory.clone());
        }
    }

    let existing = if entry.is_directory() {
        to.find(path).filter(|(_, existing)| existing.is_directory())
    } else {
        None
    };
    let place = existing.map_or_else(|| to.locate(path), |(place, _)| place.clone());
    to.insert(&place, entry.clone());
}

fn is_directory(files: &Files, path: &Path) -> bool {
    files.find(path).is_some_and(|(_, entry)| entry.is_directory())
}

fn has_same_content(a: &Entry, b: &Entry) -> Result<bool> {
    Ok(match (&a.kind, &b.kind) {
        (Kind::File(a), Kind::File(b)) => a.has_same_bytes(b)?,
        (a, b) => a == b,
    })
}

impl Trees<'_> {
    /// Returns whether the image's own layers changed a path. A directory's time does not count.
    fn is_changed(&self, path: &Path) -> bool {
        match (self.old.get(path), self.image.get(path)) {
            (Some(old), Some(now)) if old.is_directory() => {
                Entry { mtime: now.mtime, ..old.clone() } != *now
            }
            (old, now) => old != now,
        }
    }

    /// Returns whether the image's own layers deleted a path of the old base. Of a deleted tree, only
    /// its top counts.
    fn is_deleted(&self, path: &Path) -> bool {
        let parent = path.parent().filter(|parent| parent.parent().is_some());
        self.image.get(path).is_none()
            && parent.is_none_or(|parent| self.image.get(parent).is_some_and(Entry::is_directory))
    }

    /// Rebases the image's files.
    pub fn rebase(self) -> Result<Rebased> {
        let Self { old, image, new } = self;
        let changed = image.iter().map(|(path, _)| path).filter(|path| self.is_changed(path));
        let mut moved: Vec<PathBuf> = changed.cloned().collect();
        let deleted: Vec<_> =
            old.iter().map(|(path, _)| path).filter(|path| self.is_deleted(path)).collect();

        // These databases cannot be merged, so the image's layers must have left them alone.
        for database in OPAQUE.map(Path::new) {
            let is_written = moved.iter().any(|path| path.starts_with(database));
            let is_deleted = new.find(database).is_some()
                && deleted
                    .iter()
                    .any(|path| path.starts_with(database) || database.starts_with(path));
            if is_written || is_deleted {
                return Err(Error::Unmergeable(shown(database)));
            }
        }

        // Apply the image's changes to the new base.
        let mut files = new.clone();
        for path in deleted {
            files.remove(&files.locate(path));
        }
        for path in &moved {
            copy(image, path, &mut files);
        }

        // Both sides may have changed the accounts and the packages, so those are merged.
        for path in accounts::FILES {
            if self.is_changed(Path::new(path)) && files.find(path).is_some() {
                let merged =
                    accounts::merge(&text(old, path)?, &text(image, path)?, &text(new, path)?);
                write_text(&mut files, path, &merged);
            }
        }
        let packages = reconcile::reconcile(self, &mut files, &mut moved)?;

        // The merges have replaced some of the moved entries, which then no longer count.
        let mut moved: BTreeSet<PathBuf> = moved.into_iter().collect();
        moved.retain(|path| files.get(&files.locate(path)) == image.get(path));
        let moved: Vec<PathBuf> = moved.into_iter().collect();

        let mut hidden = Vec::new();
        for path in &moved {
            if self.hides(path)? {
                hidden.push(shown(path));
            }
        }
        Ok(Rebased { files, packages, hidden, moved })
    }

    /// Returns whether the new base has a file here that is neither the old base's nor the image's.
    fn hides(&self, path: &Path) -> Result<bool> {
        let theirs = self.new.get(&self.new.locate(path));
        let (Some(theirs), Some(mine)) = (theirs, self.image.get(path)) else { return Ok(false) };
        let is_as_before =
            self.old.get(path).map_or(Ok(false), |old| has_same_content(old, theirs))?;
        let is_state = path.starts_with("/var/log") || path.starts_with("/var/cache");
        Ok(!mine.is_directory() && !is_state && !is_as_before && !has_same_content(mine, theirs)?)
    }
}

impl Rebased {
    /// Returns the requirements that the image satisfied and the result does not. `before` and
    /// `after` are the settings of the two.
    pub fn missing(
        &self,
        image: &Files,
        before: &ImageConfig,
        after: &ImageConfig,
    ) -> Result<Vec<Missing>> {
        let mut was = System::new(image, before)?;
        let mut now = System::new(&self.files, after)?;
        let had = Accounts::of(image)?;
        let has = Accounts::of(&self.files)?;

        let mut missing = MissingSet::default();
        if !now.has_user(&after.user) {
            missing.add(needs::Kind::User, &after.user, "the image's user".into());
        }

        for (path, entry) in self.moved.iter().filter_map(|path| Some((path, image.get(path)?))) {
            let mut lacking = now.needs(&self.files.locate(path), entry)?;
            lacking.retain(|need| need.found.is_none());

            // A need is reported only if the image satisfied it before the rebase.
            let earlier = if lacking.is_empty() { Vec::new() } else { was.needs(path, entry)? };
            for need in lacking {
                if earlier.iter().any(|before| before.name == need.name && before.found.is_some()) {
                    missing.add(need.kind, &need.name, shown(path));
                }
            }

            if entry.uid != 0
                && has.user_name(entry.uid).is_none()
                && let Some(name) = had.user_name(entry.uid)
            {
                missing.add(needs::Kind::User, name, shown(path));
            }
        }

        // Collect the programs that are run by name: the command, and the Python of a moved package.
        let mut named = Vec::new();
        if let Some(need) = now.command(after) {
            // An image that only inherited its base's shell as its command does not need it.
            let is_bare_shell = need.kind == needs::Kind::Shell
                && after.entrypoint.is_empty()
                && after.cmd.len() == 1;
            if !is_bare_shell {
                named.push((need, "the image's command".to_owned()));
            }
        }
        for package in self.packages.iter().filter(|package| package.decision == Decision::Moved) {
            if let Some(python) = package.scope.split('/').find(|name| name.starts_with("python3."))
            {
                let need = now.program(python, needs::Kind::Interpreter);
                named.push((need, format!("the package {}", package.name)));
            }
        }

        for (need, dependent) in named {
            if need.found.is_none() && was.program(&need.name, need.kind).found.is_some() {
                missing.add(need.kind, &need.name, dependent);
            }
        }
        Ok(missing.into_list())
    }
}
