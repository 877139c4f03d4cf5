//! Extends a selection so that the application also works where its test did not go.
//!
//! A test never loads every template, module or certificate. So the question here is what may go,
//! not what was used. A distribution's package may go as a whole. A file that none of them owns was
//! put there by the image's author, and stays unless it is a known tool or leftover.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use towline_images::ImageConfig;
use towline_images::rootfs::{Entry, Files, Kind};

use super::selection::Selection;
use super::{path_of, programs};
use crate::check::{is_package_manager, is_shell};
use crate::packages::{Key, Package, Packages};
use crate::{Result, file_name};

/// Data that programs read only when they need it: certificates, time zones, locales and the like.
const SHARED_DATA: &[&str] = &[
    "/etc/ca-certificates",
    "/etc/localtime",
    "/etc/mime.types",
    "/etc/pki",
    "/etc/protocols",
    "/etc/services",
    "/etc/ssl",
    "/usr/lib/locale",
    "/usr/lib/ssl",
    "/usr/local/go/lib/time",
    "/usr/share/ca-certificates",
    "/usr/share/fonts",
    "/usr/share/zoneinfo",
];

/// Each language's interpreter without its version, and how its library directories' names start.
const LANGUAGES: &[(&str, &[&str])] = &[
    ("dotnet", &["dotnet"]),
    ("java", &["java", "jvm"]),
    ("lua", &["lua"]),
    ("node", &["node"]),
    ("perl", &["perl"]),
    ("php", &["php"]),
    ("php-fpm", &["php"]),
    ("python", &["python"]),
    ("ruby", &["ruby", "gems"]),
];

/// The directories in which distributions put those library directories.
const LIBRARY_PARENTS: &[&str] = &[
    "/usr/lib",
    "/usr/lib/aarch64-linux-gnu",
    "/usr/lib/x86_64-linux-gnu",
    "/usr/lib64",
    "/usr/share",
];

/// The records, logs and download caches of package managers.
const LEFTOVERS: &[&str] = &[
    "/etc/apt",
    "/lib/apk",
    "/root/.cache/go-build",
    "/root/.cache/pip",
    "/root/.cache/uv",
    "/root/.npm/_cacache",
    "/root/.npm/_logs",
    "/usr/local/share/.cache/yarn",
    "/var/cache/apk",
    "/var/cache/apt",
    "/var/cache/debconf",
    "/var/cache/dnf",
    "/var/cache/yum",
    "/var/lib/apt",
    "/var/lib/dpkg",
    "/var/log/apt",
    "/var/log/dpkg.log",
];

/// The build tools that official images install without a package. Each has one or more trees.
const BUILD_TOOLS: &[&[&str]] = &[
    &["/usr/local/go", "/go/pkg"],
    &["/usr/local/rustup", "/usr/local/cargo/registry"],
    &["/usr/local/include"],
];

/// Links in these trees are made by install scripts, such as Debian's alternatives.
const SYSTEM_TREES: &[&str] = &["/bin", "/etc", "/lib", "/sbin", "/usr", "/var/lib"];

/// Returns the tree of leftovers that has a path.
pub(super) fn leftover_tree(path: &Path) -> Option<&'static str> {
    LEFTOVERS.iter().copied().find(|tree| path.starts_with(tree))
}

/// Returns the tree of a build tool that has a path.
pub(super) fn build_tool_tree(path: &Path) -> Option<&'static str> {
    BUILD_TOOLS.iter().flat_map(|trees| trees.iter().copied()).find(|tree| path.starts_with(tree))
}

/// Returns the name of the program at a path, if it is in a directory for programs.
pub(super) fn program_name(path: &Path) -> Option<&str> {
    let is_program = matches!(file_name(path.parent()?), "bin" | "sbin");
    is_program.then(|| file_name(path))
}

fn programs_of(package: &Package) -> impl Iterator<Item = &str> {
    package.files.iter().filter_map(|path| program_name(path))
}

/// Returns whether a package is a package manager.
pub(super) fn is_installer(key: &Key, package: &Package) -> bool {
    if key.manager.is_system() {
        programs_of(package).any(is_package_manager)
    } else {
        is_package_manager(&key.name)
    }
}

/// Returns whether a package has a shell.
pub(super) fn has_shell(package: &Package) -> bool {
    programs_of(package).any(is_shell)
}

/// Returns whether a distribution's package has only libraries or data for running programs.
pub(super) fn is_passive(key: &Key, package: &Package) -> bool {
    key.manager.is_system() && !key.name.ends_with("-dev") && programs_of(package).next().is_none()
}

/// Returns the names by which other packages can refer to one.
pub(super) fn names_of<'a>(key: &'a Key, package: &'a Package) -> impl Iterator<Item = &'a str> {
    package.relations.provides.iter().chain([&key.name]).map(String::as_str)
}

/// Returns the used paths, except for the metadata of package managers. A Python program that looks
/// for plugins reads the metadata of every package, which does not mean that it needs pip.
pub(super) fn without_installers_metadata(
    files: &Files,
    used: &[PathBuf],
    packages: &Packages,
) -> Vec<PathBuf> {
    let installers = packages.iter().filter(|(key, package)| is_installer(key, package));
    let metadata: BTreeSet<_> = installers.flat_map(|(_, package)| &package.metadata).collect();
    used.iter().filter(|path| !metadata.contains(&files.locate(path))).cloned().collect()
}

/// The paths that stay only together with their package.
struct Packaged<'a> {
    /// The paths of the distribution's packages.
    system: BTreeSet<&'a Path>,
    /// The paths of package managers, wherever they came from.
    installers: BTreeSet<&'a Path>,
}

impl<'a> Packaged<'a> {
    fn of(packages: &'a Packages) -> Self {
        let mut packaged = Self { system: BTreeSet::new(), installers: BTreeSet::new() };
        for (key, package) in packages {
            let paths = package.files.iter().chain(&package.metadata).map(PathBuf::as_path);
            if key.manager.is_system() {
                packaged.system.extend(paths.clone());
            }
            if is_installer(key, package) {
                packaged.installers.extend(paths);
            }
        }
        packaged
    }

    /// Returns whether a path is neither part of such a package, nor a known tool or leftover.
    fn is_authors(&self, path: &Path) -> bool {
        let is_packaged = self.system.contains(path) || self.installers.contains(path);
        let is_tool = program_name(path).is_some_and(|it| is_shell(it) || is_package_manager(it));
        let is_listed = leftover_tree(path).or(build_tool_tree(path)).is_some();
        !(is_packaged || is_tool || is_listed)
    }
}

/// Adds everything that the application may need besides the selected paths.
pub(super) fn extend(
    selection: &mut Selection<'_>,
    settings: &ImageConfig,
    packages: &Packages,
) -> Result<()> {
    let files = selection.files;
    let packaged = Packaged::of(packages);
    let workdir = files.find(path_of(&settings.workdir)).map(|(path, _)| path.as_path());
    let application = workdir.filter(|path| path.parent().is_some());

    // These two steps come first, because they ask which files the test has used.
    programs::add_named(selection, settings, application, &packaged.system)?;
    add_used_build_tools(selection)?;

    for tree in application.into_iter().chain(SHARED_DATA.iter().map(Path::new)) {
        selection.add_whole(tree)?;
    }

    let mut derived = Vec::new();
    for (path, entry) in files.iter().filter(|(path, _)| packaged.is_authors(path)) {
        if let Some(source) = source_of(files, path, entry) {
            derived.push((path, source));
        } else if !entry.is_directory() || files.beneath(path).next().is_none() {
            // Any other directory stays as the parent of something.
            selection.add(path);
        }
    }

    add_language_libraries(selection, &packaged);
    complete_packages(selection, packages);

    // A tool's further names, such as `sh` for BusyBox, stay with it too.
    for (path, entry) in files.iter().filter(|(path, _)| program_name(path).is_some_and(is_shell)) {
        derived.extend(source_of(files, path, entry).map(|source| (path, source)));
    }
    for (path, source) in derived {
        if selection.paths.contains(source) {
            selection.add(path);
        }
    }
    Ok(())
}

/// Returns the file without which another is useless: the target of a link that an install script
/// made, or the source of compiled Python code.
pub(super) fn source_of<'a>(files: &'a Files, path: &Path, entry: &Entry) -> Option<&'a PathBuf> {
    if matches!(entry.kind, Kind::Symlink(_)) {
        let is_system = SYSTEM_TREES.iter().any(|tree| path.starts_with(tree));
        return if is_system { files.find(path).map(|(target, _)| target) } else { None };
    }

    let cache = path.parent().filter(|directory| file_name(directory) == "__pycache__")?;
    let module = file_name(path).split('.').next()?;
    files.find(cache.with_file_name(format!("{module}.py"))).map(|(source, _)| source)
}

fn add_used_build_tools(selection: &mut Selection<'_>) -> Result<()> {
    for trees in BUILD_TOOLS {
        let is_used = selection.paths.iter().any(|path| {
            trees.iter().any(|tree| path.starts_with(tree))
                && selection.files.get(path).is_some_and(|entry| entry.content().is_some())
        });
        if is_used {
            for tree in *trees {
                selection.add_whole(Path::new(tree))?;
            }
        }
    }
    Ok(())
}

/// Adds the distribution's libraries for each language whose interpreter stays.
fn add_language_libraries(selection: &mut Selection<'_>, packaged: &Packaged<'_>) {
    let programs = selection.paths.iter().filter_map(|path| program_name(path));
    let programs: BTreeSet<&str> = programs
        .map(|name| name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.'))
        .collect();
    let languages = LANGUAGES.iter().filter(|(interpreter, _)| programs.contains(interpreter));
    let prefixes: Vec<&str> =
        languages.flat_map(|(_, prefixes)| prefixes.iter().copied()).collect();

    let files = selection.files;
    for (directory, _) in files.iter() {
        let is_library = prefixes.iter().any(|prefix| file_name(directory).starts_with(prefix))
            && LIBRARY_PARENTS.iter().any(|parent| directory.parent() == Some(Path::new(parent)));
        if !is_library {
            continue;
        }

        for (path, entry) in files.beneath(directory) {
            let is_packaged = packaged.system.contains(path.as_path());
            if is_packaged && !entry.is_directory() && !packaged.installers.contains(path.as_path())
            {
                selection.add(path);
            }
        }
    }
}

/// Adds the rest of each package of which a file stays, and the libraries and data that packages
/// may load at any time.
///
/// A dependency with programs is not followed. Packages need most of those only for their install
/// scripts, and nearly every package would keep a shell and a package manager that way.
fn complete_packages(selection: &mut Selection<'_>, packages: &Packages) {
    let relations = packages.values().map(|package| &package.relations);
    let referred: BTreeSet<&str> = relations
        .flat_map(|relations| relations.depends.iter().chain(&relations.recommends))
        .map(String::as_str)
        .collect();

    // Nothing has pulled in a library to which no package refers. The image's author installed it,
    // probably for the application to load.
    let mut wanted = BTreeSet::new();
    for (key, package) in packages {
        if !names_of(key, package).any(|name| referred.contains(name)) {
            wanted.insert(key.name.as_str());
        }
    }

    // A package's other files can need further packages, so repeat until none is added.
    let mut others: Vec<_> = packages.iter().collect();
    loop {
        let staying = others.extract_if(.., |(key, package)| {
            let is_wanted = names_of(key, package).any(|name| wanted.contains(name));
            selection.has_part_of(key, package) || (is_wanted && is_passive(key, package))
        });
        let staying: Vec<_> = staying.collect();
        if staying.is_empty() {
            return;
        }

        for (_, package) in staying {
            wanted.extend(package.relations.depends.iter().map(String::as_str));
            for path in &package.files {
                selection.add(path);
            }
        }
    }
}
