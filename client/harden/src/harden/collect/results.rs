//! Finds the files that the steps of a build stage made for the application.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use towline_images::rootfs::{Entry, Files};

use super::{Collection, Installed, Named, Stage, is_within, outermost};
use crate::check::is_package_manager;
use crate::file_name;
use crate::harden::path_of;
use crate::harden::whole::{is_installer, program_name, source_of};
use crate::packages::Manager;

/// Trees that no application needs: the state of package managers, and the builder's mounts.
const DISCARDED: &str = "/dev /etc/.pwd.lock /etc/apk /etc/apt /etc/group- /etc/gshadow \
    /etc/gshadow- /etc/hostname /etc/hosts /etc/passwd- /etc/resolv.conf /etc/shadow /etc/shadow- \
    /etc/subgid /etc/subgid- /etc/subuid /etc/subuid- /go/pkg /lib/apk /proc /sys \
    /usr/local/cargo/git /usr/local/cargo/registry /usr/local/rustup /usr/local/share/.cache \
    /var/cache/apk /var/cache/apt /var/cache/debconf /var/lib/apt /var/lib/dpkg /var/log/apt";
/// The download caches of build tools, in any home directory.
const CACHES: &str = ".cache/go-build .cache/node .cache/node-gyp .cache/pip .cache/pnpm \
    .cache/pypoetry/artifacts .cache/pypoetry/cache .cache/uv .cache/yarn .cargo/registry \
    .config/go .gradle .local/share/pnpm/store .m2 .npm";
/// Trees in which any program may leave something.
const SCRATCH: &str =
    "/etc/ld.so.cache /run /tmp /var/cache /var/log /var/mail /var/spool /var/tmp";
/// Trees in which the install scripts of a distribution's packages write.
const SYSTEM: &str = "/bin /etc /lib /sbin /usr /var";
/// The parts of those trees that matter to an application, whoever wrote them.
const SETTINGS: &str = "/etc/group /etc/localtime /etc/passwd /etc/ssl /etc/timezone \
    /usr/lib/locale /usr/local /usr/src /var/www";

fn is_in_any(trees: &str, path: &Path) -> bool {
    trees.split_whitespace().any(|tree| path.starts_with(tree))
}

/// Adds the results of the steps to `collection`.
pub(super) fn add(
    collection: &mut Collection,
    stage: Stage<'_>,
    named: &Named,
    installed: &Installed,
) {
    let discarded = discarded(stage, installed);
    let packaged = files_of_new_packages(installed);
    let has_new_packages = !packaged.is_empty();

    // A path counts as named if the Dockerfile has it or its directory. `/usr` or `/tmp` alone says
    // too little.
    let specific = named.paths.iter().filter(|path| path.components().count() > 2);
    let mut wanted: BTreeSet<PathBuf> = specific.map(|path| stage.after.locate(path)).collect();
    wanted.extend(stage.workdir().map(Path::to_owned));

    for (path, entry) in stage.after.iter() {
        if !is_result(stage, path, entry)
            || packaged.contains(path.as_path())
            || is_within(&discarded, path)
        {
            continue;
        }

        let may_be_from_package =
            has_new_packages && is_in_any(SYSTEM, path) && !is_in_any(SETTINGS, path);
        let is_doubtful = may_be_from_package || is_in_any(SCRATCH, path);
        if !is_doubtful || is_within(&wanted, path) {
            collection.paths.insert(tree_to_copy(stage, path));
        }
    }

    collection.discarded = outermost(&discarded);
    collection.discarded.retain(|path| is_within(&collection.paths, path));
}

/// Returns whether the steps made or changed an entry. A directory counts only if it has no files to
/// stand for it, or has a new owner.
fn is_result(stage: Stage<'_>, path: &Path, entry: &Entry) -> bool {
    let earlier = stage.before.get(path);
    if entry.is_directory() {
        return match earlier {
            Some(earlier) => earlier.uid != entry.uid,
            None => stage.after.beneath(path).next().is_none() && file_name(path) != ".cache",
        };
    }

    // Python compiles the modules of its standard library when a step first imports them.
    let is_compiled_library = entry.content().is_some()
        && source_of(stage.after, path, entry)
            .is_some_and(|source| stage.before.get(source) == stage.after.get(source));
    earlier != Some(entry) && !is_compiled_library
}

/// Returns the files of the distribution's packages that the steps installed or upgraded.
fn files_of_new_packages(installed: &Installed) -> BTreeSet<&Path> {
    let mut files = BTreeSet::new();
    for (key, package) in installed.after.iter().filter(|(key, _)| key.manager.is_system()) {
        if installed.before.get(key).is_none_or(|earlier| earlier.version != package.version) {
            files.extend(package.files.iter().map(PathBuf::as_path));
        }
    }
    files
}

/// Returns the caches and the package managers that a stage has.
fn discarded(stage: Stage<'_>, installed: &Installed) -> BTreeSet<PathBuf> {
    let mut trees: BTreeSet<PathBuf> = DISCARDED.split_whitespace().map(PathBuf::from).collect();

    for (key, package) in &installed.after {
        // An application may depend on npm as a library.
        let scope = Path::new(&key.scope);
        let is_dependency = key.manager == Manager::Npm
            && stage.workdir().is_some_and(|workdir| scope.starts_with(workdir));
        if key.manager.is_system() || !is_installer(key, package) || is_dependency {
            continue;
        }

        trees.insert(scope.join(&key.name));
        trees.extend(package.metadata.iter().cloned());
        trees.extend(package.files.iter().filter(|path| program_name(path).is_some()).cloned());
    }

    for (path, _) in stage.after.iter() {
        let is_cache = CACHES.split_whitespace().any(|cache| path.ends_with(cache));
        let is_program = program_name(path).is_some_and(|name| {
            is_package_manager(name) || matches!(name, "npx" | "pnpx" | "uvx" | "yarnpkg")
        });
        if is_cache || is_program {
            trees.insert(path.clone());
        }
    }

    trees.retain(|path| stage.after.get(path).is_some());
    trees
}

/// Returns the largest tree around a result that belongs to the application. A Dockerfile that copies
/// such trees, instead of single files, stays right when the application gains a file.
fn tree_to_copy(stage: Stage<'_>, path: &Path) -> PathBuf {
    let trees = path.ancestors().filter(|tree| tree.parent().is_some()).filter(|tree| {
        let has_modules = tree.starts_with("/usr/local")
            && matches!(file_name(tree), "site-packages" | "dist-packages");
        let has_certificates = *tree == Path::new("/etc/ssl/certs");
        stage.before.get(tree).is_none()
            || has_modules
            || has_certificates
            || is_applications(stage, tree)
    });
    trees.last().unwrap_or(path).to_owned()
}

/// Returns whether a directory is the working directory, and has only the application's files.
fn is_applications(stage: Stage<'_>, directory: &Path) -> bool {
    stage.workdir() == Some(directory) && !has_visible_files(stage.before, directory)
}

fn has_visible_files(files: &Files, directory: &Path) -> bool {
    files.beneath(directory).any(|(path, entry)| {
        let relative = path.strip_prefix(directory).unwrap_or(path);
        !entry.is_directory() && !relative.to_string_lossy().starts_with('.')
    })
}

/// Returns the paths that an application which ran as root may write, or that only root may read.
pub(super) fn owned(paths: &BTreeSet<PathBuf>, stage: Stage<'_>) -> BTreeSet<PathBuf> {
    let mut owned: BTreeSet<PathBuf> =
        stage.settings.volumes.iter().map(|volume| stage.after.locate(&path_of(volume))).collect();
    owned.extend(stage.workdir().filter(|path| is_applications(stage, path)).map(Path::to_owned));

    for path in paths {
        let inside = stage.after.beneath(path).map(|(_, entry)| entry);
        let entries: Vec<&Entry> = stage.after.get(path).into_iter().chain(inside).collect();

        // A step makes an empty directory so that the application can write there.
        let is_empty = entries.iter().all(|entry| entry.is_directory());
        let is_private = entries.iter().any(|entry| entry.mode & 0o004 == 0);
        if path.starts_with("/root") {
            owned.insert("/root".into());
        } else if (is_empty || is_private) && stage.before.get(path).is_none() {
            owned.insert(path.clone());
        }
    }

    // Everybody can write to a directory such as `/tmp` already.
    owned.retain(|path| stage.before.get(path).is_none_or(|entry| entry.mode & 0o1000 == 0));
    owned
}
