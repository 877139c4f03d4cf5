//! `tow sync`: syncs a folder with its sandbox, explains unsynced paths, and accepts held changes
//! or resolves conflicts.

use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Component, Path, PathBuf};

use anyhow::Context as _;
use clap::{Args, Subcommand, ValueEnum};
use serde::Serialize;
use towline_proto::v1;
use towline_sdk::human;
use towline_sync::{ConflictCopy, conflict_reason};
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::folder::ProjectFolder;
use towline_workspace::guest::Guest;
use towline_workspace::sync::{self, conflicts};
use towline_workspace::{job, sandbox, select, state, user};

use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::output::json::{self, SandboxRef};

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
    /// Sync now, unless the sandbox sleeps, and list the paths that were not synced
    #[command(hide = true)]
    Status,
    /// Sync now; exit with 1 if a path is held or could not be synced
    Flush,
    /// List unresolved conflicts; does not need a running sandbox
    Conflicts,
    /// Explain the sync state of a path
    Why {
        /// Path in the workspace folder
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

    let mut request = v1::SyncFolder { after: true, verify: true, ..v1::SyncFolder::default() };
    let merges_fork = matches!(
        args.verb,
        None | Some(SyncVerb::Flush | SyncVerb::Accept { .. } | SyncVerb::Resolve { .. })
    );
    let wakes = !matches!(args.verb, Some(SyncVerb::Status | SyncVerb::Pause));
    let verb = args.verb.unwrap_or(SyncVerb::Status);
    let is_status = matches!(verb, SyncVerb::Status);
    let pauses = matches!(verb, SyncVerb::Pause);
    let resumes = matches!(verb, SyncVerb::Resume);
    let flushes = matches!(verb, SyncVerb::Flush);

    // Put the paths into the request. Listing or resolving a conflict needs only the local folder.
    match verb {
        SyncVerb::Status | SyncVerb::Flush | SyncVerb::Pause | SyncVerb::Resume => {}
        SyncVerb::Conflicts => return list(&conflicts::list(&folder.path, &volumes)?, env),
        SyncVerb::Why { path } => {
            request.why = synced_path(&folder.path, &volumes, &cwd, &path)?.into_encoded_bytes();
        }
        SyncVerb::Accept { paths } => {
            for path in &paths {
                request
                    .accept
                    .push(synced_path(&folder.path, &volumes, &cwd, path)?.into_encoded_bytes());
            }
        }
        SyncVerb::Resolve { path, keep } => {
            let path = folder.path.join(synced_path(&folder.path, &volumes, &cwd, &path)?);
            let keep = match keep {
                Keep::Mine => conflicts::Keep::Mine,
                Keep::Theirs => conflicts::Keep::Theirs,
                Keep::Both => conflicts::Keep::Both,
            };
            conflicts::resolve(&folder.path, &volumes, &path, keep)?;
        }
    }

    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let fetches_jobs = args.sandbox.is_none() && (merges_fork || is_status);
    let has_jobs = fetches_jobs && job::deliver_all(&cluster, &folder, env).await?;

    // A folder that only submits jobs has no sandbox to sync with.
    if has_jobs && request.accept.is_empty() && !select::has_running(&cluster, &folder).await? {
        return list(&conflicts::list(&folder.path, &volumes)?, env);
    }
    let mut sandbox = select::running_for_sync(&cluster, &folder, args.sandbox.as_deref()).await?;
    if wakes {
        sandbox = sandbox::wake(&cluster, sandbox, &env.printer).await?;
    }
    let is_asleep = !wakes && sandbox.sleep.is_some();
    let guest = Guest::of(env, cluster, &sandbox)?;
    let why_path = OsString::from_vec(request.why.clone());

    if pauses {
        sync::pause(&guest, &sandbox, &folder, env).await?;
    } else if resumes {
        sync::resume(&sandbox)?;
    }
    let paused = sync::is_paused(&sandbox)?;
    let mut synced = if paused || is_asleep {
        v1::FolderSynced::default()
    } else if merges_fork && state::is_fork(&sandbox) {
        sync::fork::merge(&guest, &sandbox, &folder, env, request).await?
    } else {
        sync::sync_once(&guest, &sandbox, &folder, env, request).await?
    };

    // Complete the answer to `tow sync why` with what only this process knows.
    if !paused && !why_path.is_empty() && synced.why.is_empty() {
        synced.why = "not synced: it is in no volume of this sandbox".into();
    }
    let conflicts = conflicts::list(&folder.path, &volumes)?;
    // The daemon has already sent the local version to the sandbox, and no longer tracks the
    // conflict, so it would not mention it. A path that is blocked keeps the daemon's reason.
    let is_blocked = sync::outcome(&synced).why_is_blocked;
    if !is_blocked && let Some(conflict) = conflicts::versions_of(&conflicts, &why_path).last() {
        synced.why = format!("conflict: {}", conflict_reason(&conflict.kept));
    }

    if env.printer.json() {
        env.printer
            .view(&SyncView { asleep: is_asleep, ..view(&sandbox, &synced, &conflicts, paused) })?;
    } else if paused {
        env.printer.answer("paused: `tow sync resume` resumes syncing")?;
    } else if is_asleep {
        conflicts.iter().try_for_each(|conflict| env.printer.answer(conflict_line(conflict)))?;
        env.printer.answer("asleep: edits are synced when it wakes; `tow sync flush` wakes it")?;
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
        env.printer
            .result(&ConflictEntry { conflict: conflict.into() }, conflict_line(conflict))?;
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

/// Converts a path argument to the form that sync uses: relative if it is in the folder, and absolute
/// if it is in a volume outside the folder.
fn synced_path(
    folder: &Path,
    volumes: &[PathBuf],
    cwd: &Path,
    typed: &Path,
) -> anyhow::Result<OsString> {
    let error = match relative_path(folder, cwd, typed) {
        Ok(path) => return Ok(path),
        Err(error) => error,
    };
    for volume in volumes {
        if let Ok(path) = relative_path(volume, cwd, typed) {
            return Ok(volume.join(path).into());
        }
    }
    Err(error)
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

    match path.strip_prefix(folder) {
        Ok(inside) if !inside.as_os_str().is_empty() => Ok(inside.as_os_str().to_owned()),
        _ => {
            let text = format!("`{}` is not a path in `{}`", typed.display(), folder.display());
            Err(Failure::usage(text).into())
        }
    }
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
    let outcome = sync::outcome(synced);
    for directory in &outcome.sandbox_dependencies {
        let path = human::printable(&String::from_utf8_lossy(directory));
        let reason = "changed in the sandbox, which keeps its own until yours changes";
        env.printer.answer(format!("differs   {path}  ({reason})"))?;
    }

    if synced.held.is_empty() && conflicts.is_empty() && sync::is_complete(synced) {
        let has_exceptions = !outcome.sandbox_dependencies.is_empty();
        let subject = if has_exceptions { "all other files" } else { "both sides" };
        env.printer.answer(format!("{subject} are the same"))?;
    }

    if outcome.repaired > 0 {
        let count = outcome.repaired;
        env.printer.note(format!(
            "changes that only a fresh scan found, and that are now synced: {count}"
        ));
    }
    for line in &outcome.other_lines {
        env.printer.warning(human::printable(line));
    }

    if let Some(output) = sync::ignored_output(synced) {
        env.printer.hint(output);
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
    asleep: bool,
    held: Vec<HeldView<'a>>,
    conflicts: Vec<ConflictView>,
    notes: &'a [String],
    why: &'a str,
    sandbox_dependencies: Vec<String>,
    repaired: u64,
}

#[derive(Serialize)]
struct HeldView<'a> {
    path: String,
    reason: &'a str,
}

fn view<'a>(
    sandbox: &v1::Sandbox,
    synced: &'a v1::FolderSynced,
    conflicts: &[ConflictCopy],
    paused: bool,
) -> SyncView<'a> {
    let held = synced
        .held
        .iter()
        .map(|held| HeldView { path: json::bytes(&held.path), reason: &held.reason });
    let outcome = sync::outcome(synced);
    SyncView {
        sandbox: sandbox.into(),
        paused,
        asleep: false,
        held: held.collect(),
        conflicts: conflicts.iter().map(Into::into).collect(),
        notes: &synced.lines,
        why: &synced.why,
        sandbox_dependencies: outcome
            .sandbox_dependencies
            .iter()
            .map(|path| json::bytes(path))
            .collect(),
        repaired: outcome.repaired,
    }
}

#[cfg(test)]
mod tests {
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
}
