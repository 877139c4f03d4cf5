//! Finds the changes that turn a sandbox of the build variant into the runtime image.

use std::path::{Path, PathBuf};

use towline_images::rootfs::{Entry, Files};
use towline_sdk::human;
use towline_workspace::error::{Failure, Result};

/// Paths that belong to the running sandbox. A save leaves out their content anyway.
const SANDBOX_PATHS: [&str; 8] = [
    "/dev",
    "/etc/hostname",
    "/etc/hosts",
    "/etc/machine-id",
    "/etc/resolv.conf",
    "/proc",
    "/run/towline",
    "/sys",
];

/// The difference between the files of the two images.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Reduction {
    /// The files that get another content, such as the list of packages.
    pub(super) rewritten: Vec<(PathBuf, Vec<u8>)>,
    /// The files and trees to delete. None is inside another.
    pub(super) removed: Vec<PathBuf>,
}

impl Reduction {
    pub(super) fn between(dev: &Files, runtime: &Files) -> Result<Self> {
        let mut reduction = Self::default();

        // Parents come first, and each is followed by all of its descendants.
        for (path, _) in dev.iter() {
            let is_in_removed = reduction.removed.last().is_some_and(|tree| path.starts_with(tree));
            if !is_in_removed && runtime.get(path).is_none() && !is_needed_by_sandbox(path) {
                reduction.removed.push(path.clone());
            }
        }

        for (path, entry) in runtime.iter().filter(|(path, entry)| dev.get(path) != Some(entry)) {
            // Hardening also adds users and takes privileges from files, but a recipe must not need that.
            let has_same_metadata =
                dev.get(path).is_some_and(|old| is_same_but_content(old, entry));
            let (true, Some(content)) = (has_same_metadata, entry.content()) else {
                let path = human::excerpt(&path.to_string_lossy());
                let text = format!("{path} has an unsafe mode or owner, or is missing");
                return Err(Failure::new(text).hint("start from an unchanged image of Debian 13"));
            };
            reduction.rewritten.push((path.clone(), content.head(content.size())?));
        }
        Ok(reduction)
    }
}

fn is_needed_by_sandbox(path: &Path) -> bool {
    SANDBOX_PATHS.iter().any(|own| path.starts_with(own) || Path::new(own).starts_with(path))
}

fn is_same_but_content(old: &Entry, new: &Entry) -> bool {
    old.content().is_some() && *new == Entry { kind: new.kind.clone(), ..old.clone() }
}

#[cfg(test)]
mod tests {
    use towline_images::rootfs::Kind;

    use super::*;

    fn file(text: &str, mode: u32) -> Entry {
        Entry::new(Kind::File(text.into()), mode)
    }

    fn tree(paths: &[&str]) -> Files {
        let mut files = Files::default();
        for path in paths {
            files.insert(Path::new(path), file("old", 0o644));
        }
        files
    }

    #[test]
    fn whole_trees_are_removed_and_the_sandbox_keeps_its_own() {
        let dev = tree(&["/a/b/c", "/a-b", "/dev/null", "/etc/hosts", "/run/lock", "/x/y", "/x/z"]);
        let mut runtime = dev.clone();
        for path in ["/a", "/a-b", "/dev", "/etc", "/run", "/x/y"] {
            runtime.remove(Path::new(path));
        }
        runtime.insert(Path::new("/x/z"), file("new", 0o644));

        let removed = ["/a", "/a-b", "/run/lock", "/x/y"].map(PathBuf::from).to_vec();
        let rewritten = vec![("/x/z".into(), b"new".to_vec())];
        assert_eq!(Reduction::between(&dev, &runtime).unwrap(), Reduction { rewritten, removed });
    }

    #[test]
    fn a_change_that_the_builder_would_not_make_is_an_error() {
        let dev = tree(&["/a"]);
        for (path, mode) in [("/a", 0o600), ("/new", 0o644)] {
            let mut runtime = dev.clone();
            runtime.insert(Path::new(path), file("old", mode));
            assert!(Reduction::between(&dev, &runtime).is_err(), "{path}");
        }
    }
}
