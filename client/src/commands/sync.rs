//! `tow sync`: syncs a folder with its sandbox, explains unsynced paths, and accepts held changes
//! or resolves conflicts.

mod database;

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Component, Path, PathBuf};
use std::{fs, io};

use anyhow::Context as _;
use clap::{Args, Subcommand, ValueEnum};
use serde::Serialize;
use towline_filesync::TreePath;
use towline_filesync::reconcile::groups::database_of;
use towline_proto::v1;
use towline_sdk::human;
use towline_sync::{CONFLICTS, ConflictCopy, conflict_reason};

use crate::cluster::{Cluster, Start};
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::folder::ProjectFolder;
use crate::output::json::{self, SandboxRef};
use crate::tunnel::guest::Guest;
use crate::{sandbox, sync, user};

const RESOLVE_HINT: &str = "`tow sync resolve PATH --keep mine` (theirs, both) resolves a conflict";

/// Arguments of `tow sync`.
#[derive(Debug, Args)]
pub struct SyncArgs {
    /// The subcommand; defaults to `status`.
    #[command(subcommand)]
    pub verb: Option<SyncVerb>,
    /// Sandbox to sync with, if this folder has several; a fork is merged with this folder once
    #[arg(short, long, value_name = "NAME", global = true)]
    pub sandbox: Option<String>,
    /// Print JSON
    #[arg(long, global = true)]
    pub json: bool,
}

/// Subcommands of `tow sync`.
#[derive(Debug, Subcommand)]
pub enum SyncVerb {
    /// Sync now and list the paths that were not synced
    Status,
    /// Sync now; exit with 1 if a path is held or could not be synced
    Flush,
    /// List unresolved conflicts; does not need a running sandbox
    Conflicts,
    /// Explain the sync state of a path
    Why {
        /// Path in the project folder
        #[arg(value_name = "PATH")]
        path: PathBuf,
    },
    /// Accept held changes from the sandbox; review them first
    Accept {
        /// Held paths, or their parent directories
        #[arg(value_name = "PATH", required = true)]
        paths: Vec<PathBuf>,
    },
    /// Resolve a conflict
    Resolve {
        /// Path that changed on both sides
        #[arg(value_name = "PATH")]
        path: PathBuf,
        /// Version to keep
        #[arg(long, value_name = "WHOSE")]
        keep: Keep,
    },
    /// Pause syncing, including before and after commands, until `tow sync resume`
    Pause,
    /// Resume syncing
    Resume,
}

/// The version to keep when resolving a conflict.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Keep {
    /// The local version
    Mine,
    /// The sandbox's version
    Theirs,
    /// The local version, with the sandbox's saved as `NAME.sandbox`
    Both,
}

pub(super) async fn run(args: SyncArgs, env: &Env) -> Outcome {
    let cwd = std::env::current_dir().context("finding the working directory")?;
    let folder = ProjectFolder::find(&cwd, user::home().as_deref())?;
    let mut volumes: Vec<PathBuf> =
        sync::settings::known_volumes(&folder.path)?.into_iter().map(|it| it.host).collect();
    volumes.sort();
    volumes.dedup();
    // A path in a volume outside the folder is absolute.
    let relative_path = |path: &Path| {
        let in_volume = |host: &PathBuf| Some(host.join(relative_path(host, &cwd, path).ok()?));
        relative_path(&folder.path, &cwd, path)
            .or_else(|error| volumes.iter().find_map(in_volume).map(Into::into).ok_or(error))
    };
    let mut request = v1::SyncFolder { after: true, ..v1::SyncFolder::default() };
    let merges_fork = matches!(
        args.verb,
        None | Some(SyncVerb::Flush | SyncVerb::Accept { .. } | SyncVerb::Resolve { .. })
    );
    let verb = args.verb.unwrap_or(SyncVerb::Status);
    let (pauses, resumes) = (matches!(verb, SyncVerb::Pause), matches!(verb, SyncVerb::Resume));
    let flushes = matches!(verb, SyncVerb::Flush);
    match verb {
        SyncVerb::Status | SyncVerb::Flush | SyncVerb::Pause | SyncVerb::Resume => {}
        SyncVerb::Conflicts => return list(&all_conflicts(&folder.path, &volumes)?, env),
        SyncVerb::Why { path } => request.why = relative_path(&path)?.into_encoded_bytes(),
        SyncVerb::Accept { paths } => {
            let paths = paths.iter().map(|path| Ok(relative_path(path)?.into_encoded_bytes()));
            request.accept = paths.collect::<anyhow::Result<_>>()?;
        }
        SyncVerb::Resolve { path, keep } => {
            let path = folder.path.join(relative_path(&path)?);
            let (root, path) = tree_with_conflict(&folder.path, &volumes, &path)?;
            resolve(root, &path, keep)?;
        }
    }
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let found = choose(&cluster, &folder, args.sandbox.as_deref()).await?;
    let guest = Guest::of(env, cluster, &found)?;
    let why_path = OsString::from_vec(request.why.clone());
    if pauses {
        sync::pause(&guest, &found, &folder, env).await?;
    } else if resumes {
        sync::resume(&found)?;
    }
    let paused = sync::is_paused(&found)?;
    let mut synced = if paused {
        v1::FolderSynced::default()
    } else if merges_fork && sync::fork::is_fork(&found) {
        sync::fork::merge(&guest, &found, &folder, env, request).await?
    } else {
        sync::sync_once(&guest, &found, &folder, env, request).await?
    };
    if !paused && !why_path.is_empty() && synced.why.is_empty() {
        synced.why = "not synced: it is in no volume of this sandbox".into();
    }
    let conflicts = all_conflicts(&folder.path, &volumes)?;
    // The daemon has already sent the local version to the sandbox and no longer tracks the
    // conflict.
    let is_stuck = sync::outcome(&synced).why_is_blocked;
    if let Some(conflict) = versions_of(&conflicts, &why_path).last().filter(|_| !is_stuck) {
        synced.why = format!("conflict: {}", conflict_reason(&conflict.kept));
    }
    if env.printer.json() {
        env.printer.view(&view(&found, &synced, &conflicts, paused))?;
    } else if paused {
        env.printer.answer("paused: `tow sync resume` resumes syncing")?;
    } else if !why_path.is_empty() {
        env.printer.answer(human::printable(&synced.why))?;
    } else {
        print_status(&synced, &conflicts, env)?;
    }
    let differs = paused || !synced.held.is_empty() || !sync::is_complete(&synced);
    Ok(if flushes && differs { Exit::NO } else { Exit::OK })
}

fn list(conflicts: &[ConflictCopy], env: &Env) -> Outcome {
    for conflict in conflicts {
        match env.printer.json() {
            true => env.printer.view(&ConflictEntry { conflict: conflict.into() })?,
            false => env.printer.answer(conflict_line(conflict))?,
        }
    }
    env.printer.hint(if conflicts.is_empty() { "no conflicts" } else { RESOLVE_HINT });
    Ok(Exit::OK)
}

fn conflict_line(conflict: &ConflictCopy) -> String {
    let path = human::printable(&conflict.path.to_string_lossy());
    let kept = human::printable(&conflict.kept.to_string_lossy());
    format!("conflict  {path}  (the sandbox's version is in {kept})")
}

#[derive(Serialize)]
struct ConflictView {
    path: String,
    kept: String,
}

impl From<&ConflictCopy> for ConflictView {
    fn from(conflict: &ConflictCopy) -> Self {
        Self {
            path: json::bytes(conflict.path.as_os_str().as_bytes()),
            kept: json::bytes(conflict.kept.as_os_str().as_bytes()),
        }
    }
}

/// One line of `tow sync conflicts --json`.
#[derive(Serialize)]
#[serde(tag = "schema", rename = "towline.conflict/1")]
struct ConflictEntry {
    #[serde(flatten)]
    conflict: ConflictView,
}

/// Returns the named sandbox, or the folder's only running one.
async fn choose(
    cluster: &Cluster,
    folder: &ProjectFolder,
    name: Option<&str>,
) -> anyhow::Result<v1::Sandbox> {
    if let Some(name) = name {
        let found = sandbox::find(cluster, name).await?;
        if found.spec.as_ref().and_then(ProjectFolder::of_sandbox).as_ref() != Some(folder) {
            let text = format!("sandbox {name} belongs to another folder");
            return Err(Failure::new(text).hint("`tow ls` shows each sandbox's folder").into());
        }
        sandbox::must_run(&found, "synchronised")?;
        return Ok(found);
    }
    let mut running = cluster.list_sandboxes(Some(folder.to_proto())).await?;
    running.retain(|found| sandbox::phase(found) == v1::Phase::Running);
    running.retain(|found| !sync::fork::is_fork(found));
    match &running[..] {
        [] => Err(Failure::new("this folder has no running sandbox")
            .hint("`tow run -- CMD…` starts one")
            .into()),
        [found] => Ok(found.clone()),
        several => {
            let names: Vec<String> = several.iter().map(sandbox::name).collect();
            let text = format!("this folder has several running sandboxes: {}", names.join(", "));
            Err(Failure::usage(text).hint("name one with `--sandbox`").into())
        }
    }
}

/// Converts a path argument to a path relative to the folder. The path need not exist.
fn relative_path(folder: &Path, cwd: &Path, typed: &Path) -> anyhow::Result<OsString> {
    let real = fs::canonicalize(cwd).unwrap_or_else(|_| cwd.to_owned());
    let mut path = PathBuf::new();
    for component in real.join(typed).components() {
        match component {
            Component::ParentDir => drop(path.pop()),
            Component::CurDir => {}
            other => path.push(other),
        }
    }
    let inside = path.strip_prefix(folder).ok().filter(|path| !path.as_os_str().is_empty());
    let outside = || {
        let (typed, folder) = (typed.display(), folder.display());
        Failure::usage(format!("`{typed}` is not a path in `{folder}`"))
    };
    Ok(inside.ok_or_else(outside)?.as_os_str().to_owned())
}

/// Returns the conflicts of the folder and of its volumes. Paths outside the folder are absolute.
fn all_conflicts(folder: &Path, volumes: &[PathBuf]) -> anyhow::Result<Vec<ConflictCopy>> {
    let mut all = conflicts(folder)?;
    for host in volumes.iter().filter(|host| host.is_dir()) {
        let prefix = host.strip_prefix(folder).unwrap_or(host);
        all.extend(conflicts(host)?.into_iter().map(|conflict| ConflictCopy {
            path: prefix.join(&conflict.path),
            kept: prefix.join(&conflict.kept),
            ..conflict
        }));
    }
    Ok(all)
}

/// Returns the volume in which an absolute path has a conflict, or else the folder, and the path
/// relative to it.
fn tree_with_conflict<'a>(
    folder: &'a Path,
    volumes: &'a [PathBuf],
    path: &Path,
) -> anyhow::Result<(&'a Path, OsString)> {
    let inside = |root: &Path| path.strip_prefix(root).unwrap_or(path).as_os_str().to_owned();
    for host in volumes.iter().filter(|host| path.starts_with(host)) {
        if !versions_of(&conflicts(host)?, &inside(host)).is_empty() {
            return Ok((host, inside(host)));
        }
    }
    Ok((folder, inside(folder)))
}

/// Returns the saved sandbox versions of all unresolved conflicts.
fn conflicts(folder: &Path) -> anyhow::Result<Vec<ConflictCopy>> {
    let mut found = Vec::new();
    let mut directories = vec![PathBuf::from(CONFLICTS)];
    while let Some(directory) = directories.pop() {
        let entries = match fs::read_dir(folder.join(&directory)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            other => other.with_context(|| format!("reading `{}`", directory.display()))?,
        };
        for entry in entries {
            let entry = entry?;
            let kept = directory.join(entry.file_name());
            if entry.file_type()?.is_dir() {
                directories.push(kept);
            } else {
                found.extend(ConflictCopy::at(kept));
            }
        }
    }
    found.sort();
    Ok(found)
}

/// Returns the saved versions of a path, oldest first. A sidecar file without any gets its
/// database's.
fn versions_of(conflicts: &[ConflictCopy], path: &OsString) -> Vec<ConflictCopy> {
    let of = |path: &Path| conflicts.iter().filter(|it| it.path == path).cloned().collect();
    let own: Vec<ConflictCopy> = of(Path::new(path));
    match TreePath::from_bytes(path.as_bytes()).ok().as_ref().and_then(database_of) {
        Some(database) if own.is_empty() => of(database.as_path()),
        _ => own,
    }
}

fn resolve(folder: &Path, path: &OsString, keep: Keep) -> anyhow::Result<()> {
    let mut versions = versions_of(&conflicts(folder)?, path);
    let shown = Path::new(path).display().to_string();
    let Some(latest) = versions.last() else {
        let text = format!("`{shown}` has no conflict");
        return Err(Failure::new(text).hint("`tow sync conflicts` lists them").into());
    };
    let target = match keep {
        Keep::Mine => None,
        Keep::Theirs => Some(folder.join(&latest.path)),
        Keep::Both => Some(unused_sibling(&folder.join(&latest.path))),
    };
    if let Some(target) = target {
        let kept = folder.join(&latest.kept);
        let is_database = !latest.is_link && database::check(folder, &kept, &target)?;
        let done = match is_database {
            true => database::restore(&kept, &target),
            false => restore(&kept, latest.is_link, &target),
        };
        done.with_context(|| format!("moving the sandbox's version to `{}`", target.display()))?;
        versions.pop();
    }
    for version in versions {
        let kept = folder.join(&version.kept);
        database::remove_sidecars(&kept)
            .and_then(|()| fs::remove_file(&kept))
            .with_context(|| format!("removing `{}`", version.kept.display()))?;
    }
    Ok(())
}

/// Moves a saved version to `target`, preserving the permissions of the file that it replaces.
fn restore(kept: &Path, is_link: bool, target: &Path) -> io::Result<()> {
    if let Some(parent) = target.parent() {
        fs::create_dir_all(parent)?;
    }
    if !is_link {
        if let Some(before) = target.symlink_metadata().ok().filter(fs::Metadata::is_file) {
            fs::set_permissions(kept, before.permissions())?;
        }
        return fs::rename(kept, target);
    }
    let link_target = OsString::from_vec(fs::read(kept)?);
    let link = kept.with_extension("new");
    let _ = fs::remove_file(&link);
    std::os::unix::fs::symlink(link_target, &link)?;
    fs::rename(&link, target)?;
    fs::remove_file(kept)
}

/// Returns the first unused name among `PATH.sandbox`, `PATH.sandbox.2` and so on.
fn unused_sibling(path: &Path) -> PathBuf {
    let named = |end: &str| {
        let mut name = path.as_os_str().to_owned();
        name.push(end);
        PathBuf::from(name)
    };
    let mut target = named(".sandbox");
    let mut number = 2;
    while target.symlink_metadata().is_ok() || database::has_sidecars(&target) {
        target = named(&format!(".sandbox.{number}"));
        number += 1;
    }
    target
}

fn print_status(
    synced: &v1::FolderSynced,
    conflicts: &[ConflictCopy],
    env: &Env,
) -> anyhow::Result<()> {
    for held in &synced.held {
        let path = human::printable(&String::from_utf8_lossy(&held.path));
        env.printer.answer(format!("held      {path}  ({})", held.reason))?;
    }
    for conflict in conflicts {
        env.printer.answer(conflict_line(conflict))?;
    }
    if synced.held.is_empty() && conflicts.is_empty() && sync::is_complete(synced) {
        env.printer.answer("both sides are the same")?;
    }
    for line in &sync::outcome(synced).other_lines {
        env.printer.warning(human::printable(line));
    }
    if !synced.ignored.is_empty() {
        env.printer.hint(human::printable(&synced.ignored));
    }
    if !synced.held.is_empty() {
        env.printer.hint("`tow sync accept PATH` accepts a held change, once");
    }
    if !conflicts.is_empty() {
        env.printer.hint(RESOLVE_HINT);
    }
    Ok(())
}

#[derive(Serialize)]
#[serde(tag = "schema", rename = "towline.sync/1")]
struct SyncView<'a> {
    #[serde(flatten)]
    sandbox: SandboxRef,
    paused: bool,
    held: Vec<HeldView<'a>>,
    conflicts: Vec<ConflictView>,
    notes: &'a [String],
    why: &'a str,
}

#[derive(Serialize)]
struct HeldView<'a> {
    path: String,
    reason: &'a str,
}

fn view<'a>(
    found: &v1::Sandbox,
    synced: &'a v1::FolderSynced,
    conflicts: &[ConflictCopy],
    paused: bool,
) -> SyncView<'a> {
    let held = synced
        .held
        .iter()
        .map(|held| HeldView { path: json::bytes(&held.path), reason: &held.reason });
    SyncView {
        sandbox: found.into(),
        paused,
        held: held.collect(),
        conflicts: conflicts.iter().map(Into::into).collect(),
        notes: &synced.lines,
        why: &synced.why,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn path_arguments_must_be_inside_the_folder() {
        let relative_path =
            |typed: &str| relative_path(Path::new("/p"), Path::new("/p/src"), Path::new(typed));
        assert_eq!(relative_path("main.rs").unwrap(), "src/main.rs");
        assert_eq!(relative_path("../.envrc").unwrap(), ".envrc");
        assert_eq!(relative_path("/p/./a").unwrap(), "a");
        for outside in ["../..", "/etc/passwd", "..", "/p"] {
            assert!(relative_path(outside).is_err(), "{outside}");
        }
    }

    #[test]
    fn a_conflict_is_resolved_for_either_side() {
        let folder = tempfile::tempdir().unwrap();
        let at = |path: &str| folder.path().join(path);
        fs::create_dir_all(at(".tow/conflicts/src")).unwrap();
        fs::create_dir(at("src")).unwrap();
        for (path, text) in [
            ("src/a.rs", "mine"),
            (".tow/conflicts/src/a.rs.1", "older"),
            (".tow/conflicts/src/a.rs.2", "theirs"),
            (".tow/conflicts/b.10", "theirs"),
        ] {
            fs::write(at(path), text).unwrap();
        }
        let all: Vec<_> = conflicts(folder.path()).unwrap().into_iter().map(|c| c.path).collect();
        assert_eq!(all, [Path::new("b"), Path::new("src/a.rs"), Path::new("src/a.rs")]);
        fs::set_permissions(at("src/a.rs"), fs::Permissions::from_mode(0o750)).unwrap();
        resolve(folder.path(), &"src/a.rs".into(), Keep::Theirs).unwrap();
        assert_eq!(fs::read_to_string(at("src/a.rs")).unwrap(), "theirs");
        assert_eq!(at("src/a.rs").metadata().unwrap().permissions().mode() & 0o777, 0o750);
        fs::write(at(".tow/conflicts/.git%2Frefs%2Fheads%2Fmain.1"), "1234").unwrap();
        resolve(folder.path(), &".git/refs/heads/main".into(), Keep::Theirs).unwrap();
        assert_eq!(fs::read_to_string(at(".git/refs/heads/main")).unwrap(), "1234");
        fs::write(at(".tow/conflicts/link.1-symlink"), "src/a.rs").unwrap();
        resolve(folder.path(), &"link".into(), Keep::Theirs).unwrap();
        assert_eq!(fs::read_link(at("link")).unwrap(), Path::new("src/a.rs"));
        fs::write(at("b"), "mine").unwrap();
        fs::write(at("b.sandbox"), "taken").unwrap();
        resolve(folder.path(), &"b".into(), Keep::Both).unwrap();
        let both = ["b", "b.sandbox.2"].map(|path| fs::read_to_string(at(path)).unwrap());
        assert_eq!(both, ["mine", "theirs"]);
        assert!(conflicts(folder.path()).unwrap().is_empty());
        assert!(resolve(folder.path(), &"b".into(), Keep::Mine).is_err());
    }
}
