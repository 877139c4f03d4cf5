//! Finds the user's settings files on this machine.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;
use towline_images::local::rules;
use towline_sdk::{env_vars, small_file};
use towline_system::toolchains::{ALL, Place, SettingsFile, Toolchain, below};

use super::activation;
use super::verdicts::Verdicts;
use crate::spec::host;

/// Time for git to say which files it ignores.
const GIT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of files of one directory of settings.
const FILES_MAX: usize = 64;

/// A settings file of the table, as this machine has it.
#[derive(Debug)]
pub(super) struct Located {
    pub(super) toolchain: &'static Toolchain,
    pub(super) file: &'static SettingsFile,
    /// Where the tool reads it on this machine. It may not exist.
    pub(super) source: PathBuf,
    /// The directory that has it in the sandbox: the home, or one that a variable names.
    pub(super) base: PathBuf,
    /// Its path in that directory.
    pub(super) path: PathBuf,
}

impl Located {
    pub(super) fn destination(&self) -> PathBuf {
        self.base.join(&self.path)
    }
}

/// Locates every settings file. `copied` has the destinations that a sandbox got earlier, so that a
/// file that was removed from a directory of settings is among the results.
pub(super) fn locate(home: &Path, copied: &[PathBuf]) -> Vec<Located> {
    let roots = activation::roots();
    let mut all = Vec::new();
    for toolchain in ALL {
        for file in toolchain.settings {
            let moved = roots.iter().find_map(|root| Some((root, below(file.path, root.default)?)));
            let source = match moved {
                Some((root, rest)) => root.path.join(rest),
                None => unmoved_source(file, home),
            };
            let (base, path) = match moved {
                Some((root, rest)) if root.is_passed(home) => (root.path.clone(), Path::new(rest)),
                _ => (home.to_owned(), Path::new(file.path)),
            };

            if !path.ends_with("*") {
                all.push(Located { toolchain, file, source, base, path: path.to_owned() });
                continue;
            }

            let directory = base.join(path);
            let earlier = copied.iter().filter(|it| it.parent() == directory.parent()).cloned();
            let files = expand(source.clone()).into_iter().chain(earlier);
            let names: BTreeSet<_> =
                files.filter_map(|it| Some(it.file_name()?.to_owned())).collect();
            for name in names {
                let source = source.with_file_name(&name);
                let path = path.with_file_name(&name);
                all.push(Located { toolchain, file, source, base: base.clone(), path });
            }
        }
    }
    all
}

fn unmoved_source(file: &SettingsFile, home: &Path) -> PathBuf {
    if let Some(path) = file.moved_by.and_then(variable) {
        return path;
    }
    match (file.path.strip_prefix(".config/"), variable(env_vars::XDG_CONFIG_HOME)) {
        (Some(rest), Some(config_home)) => config_home.join(rest),
        _ => home.join(file.path),
    }
}

/// Returns the path in a variable. npm reads its variables in either case.
fn variable(name: &str) -> Option<PathBuf> {
    env_vars::get(name).or_else(|| env_vars::get(&name.to_ascii_lowercase())).map(PathBuf::from)
}

/// Returns the existing files at a path whose last component may be `*`.
fn expand(path: PathBuf) -> Vec<PathBuf> {
    let mut paths = match path.parent() {
        Some(directory) if path.ends_with("*") => {
            let entries = fs::read_dir(directory).into_iter().flatten().flatten();
            entries.map(|entry| entry.path()).collect()
        }
        _ => vec![path],
    };
    paths.retain(|path| path.is_file());
    paths.sort();
    paths.truncate(FILES_MAX);
    paths
}

/// Returns the existing files at a place. Those of a project count only if they are `ignored`.
pub(super) fn files_at(place: Place, home: &Path, ignored: &[PathBuf]) -> Vec<PathBuf> {
    let path = match place {
        Place::System(path) => Some(PathBuf::from(path)),
        Place::Home(path) => Some(home.join(path)),
        Place::Project(path) => ignored.iter().find(|it| it.ends_with(path)).cloned(),
        Place::Variable(name, "") => variable(name),
        Place::Variable(name, path) => variable(name).map(|directory| directory.join(path)),
        Place::Installation(program, path) => host::on_path(Path::new(program))
            .and_then(|program| fs::canonicalize(program).ok())
            .and_then(|program| Some(program.parent()?.parent()?.join(path))),
    };
    path.map(expand).unwrap_or_default()
}

/// Returns the folder's own settings files that git ignores, so that sync does not upload them.
pub(super) async fn ignored_in(folder: &Path) -> Vec<PathBuf> {
    let mut names: Vec<&str> = Vec::new();
    for toolchain in ALL {
        let merged = toolchain.settings.iter().filter(|file| file.is_in_projects);
        names.extend(merged.map(|file| file.path));
        for place in toolchain.other_settings {
            if let Place::Project(name) = place {
                names.push(name);
            }
        }
    }

    // A link could lead to any file of this machine.
    names.retain(|name| {
        let path = folder.join(name);
        path.is_file() && path.canonicalize().is_ok_and(|real| real == path)
    });
    if names.is_empty() {
        return Vec::new();
    }

    let mut git = Command::new("git");
    git.args(["-c", "core.fsmonitor=false", "check-ignore", "--"]).args(&names);
    git.current_dir(folder).stdin(Stdio::null()).kill_on_drop(true);
    let Ok(Ok(output)) = tokio::time::timeout(GIT_TIMEOUT, git.output()).await else {
        return Vec::new();
    };
    let ignored = String::from_utf8_lossy(&output.stdout);
    names.retain(|name| ignored.lines().any(|line| line == *name));
    names.into_iter().map(|name| folder.join(name)).collect()
}

/// Returns whether the local image has a file itself, by the rules that build the image.
pub(super) fn is_served_whole(path: &Path, home: &Path, verdicts: &mut Verdicts) -> bool {
    // Most settings files do not exist, which one call finds out. Resolving a path takes one for each
    // of its components.
    if !path.exists() {
        return false;
    }

    let (Ok(real), Ok(real_home)) = (fs::canonicalize(path), fs::canonicalize(home)) else {
        return false;
    };
    // In the home, the image follows no link to a settings file.
    let is_redirected = path.strip_prefix(home).is_ok_and(|rest| real_home.join(rest) != real);
    let is_readable = real.metadata().is_ok_and(|metadata| metadata.mode() & 0o004 != 0);
    if is_redirected || !is_readable || !host::is_served(&real, Some(&real_home)) {
        return false;
    }

    let Ok(content) = small_file::read(&real, rules::CONTENT_CHECKED_MAX) else { return false };
    verdicts.admits(&real, &real_home, &content)
}
