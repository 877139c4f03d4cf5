//! `tow sync`: what does not pass between a folder and its sandbox, and why; and what the user lets pass.

mod database;

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Component, Path, PathBuf};
use std::{fs, io};

use anyhow::Context as _;
use clap::{Args, Subcommand, ValueEnum};
use serde_json::json;
use towline_filesync::TreePath;
use towline_filesync::reconcile::groups::database_of;
use towline_proto::v1;
use towline_sdk::human;
use towline_sync::{Aside, CONFLICTS, conflict_reason};

use crate::cluster::{Cluster, Start};
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::folder::ProjectFolder;
use crate::output::json as objects;
use crate::tunnel::guest::Guest;
use crate::{sandbox, sync, user};

const TO_RESOLVE: &str = "`tow sync resolve PATH --keep mine` (theirs, both) settles a conflict";

/// Arguments of `tow sync`.
#[derive(Debug, Args)]
pub struct SyncArgs {
    /// What to do; without it, what `status` does
    #[command(subcommand)]
    pub verb: Option<SyncVerb>,
    /// The sandbox, if several of this folder run; a fork is merged with this folder once
    #[arg(short, long, value_name = "NAME", global = true)]
    pub sandbox: Option<String>,
    /// Print an object
    #[arg(long, global = true)]
    pub json: bool,
}

/// What `tow sync` does.
#[derive(Debug, Subcommand)]
pub enum SyncVerb {
    /// Make both sides the same now, and say what does not pass
    Status,
    /// Make both sides the same now; exit with 1 where something is held or could not be synced
    Flush,
    /// List what both sides changed and nobody has settled; needs no sandbox
    Conflicts,
    /// Say why a path is, or is not, the same on both sides
    Why {
        /// A path in the folder
        #[arg(value_name = "PATH")]
        path: PathBuf,
    },
    /// Take over what the sandbox changed and this machine holds: look at it first
    Accept {
        /// Held paths, or directories above them
        #[arg(value_name = "PATH", required = true)]
        paths: Vec<PathBuf>,
    },
    /// Settle a conflict
    Resolve {
        /// The path that both sides changed
        #[arg(value_name = "PATH")]
        path: PathBuf,
        /// Whose version stays
        #[arg(long, value_name = "WHOSE")]
        keep: Keep,
    },
    /// Leave both sides as they are, also before and after commands, until `tow sync resume`
    Pause,
    /// Make both sides the same again, and keep them so
    Resume,
}

/// Whose version of a conflict stays.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Keep {
    /// This machine's
    Mine,
    /// The sandbox's
    Theirs,
    /// This machine's, with the sandbox's beside it as `NAME.sandbox`
    Both,
}

pub(super) async fn run(args: SyncArgs, env: &Env) -> Outcome {
    let cwd = std::env::current_dir().context("finding the working directory")?;
    let folder = ProjectFolder::find(&cwd, user::home().as_deref())?;
    let below = |path: &Path| below(&folder.path, &cwd, path);
    let mut wish = v1::SyncFolder { after: true, ..v1::SyncFolder::default() };
    let merges_fork = matches!(
        args.verb,
        None | Some(SyncVerb::Flush | SyncVerb::Accept { .. } | SyncVerb::Resolve { .. })
    );
    let verb = args.verb.unwrap_or(SyncVerb::Status);
    let (pauses, resumes) = (matches!(verb, SyncVerb::Pause), matches!(verb, SyncVerb::Resume));
    let flushes = matches!(verb, SyncVerb::Flush);
    match verb {
        SyncVerb::Status | SyncVerb::Flush | SyncVerb::Pause | SyncVerb::Resume => {}
        SyncVerb::Conflicts => return list(&conflicts(&folder.path)?, env),
        SyncVerb::Why { path } => wish.why = below(&path)?.into_encoded_bytes(),
        SyncVerb::Accept { paths } => {
            let paths = paths.iter().map(|path| Ok(below(path)?.into_encoded_bytes()));
            wish.accept = paths.collect::<anyhow::Result<_>>()?;
        }
        SyncVerb::Resolve { path, keep } => resolve(&folder.path, &below(&path)?, keep)?,
    }
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let found = choose(&cluster, &folder, args.sandbox.as_deref()).await?;
    let guest = Guest::of(env, cluster, &found)?;
    let asked_why = OsString::from_vec(wish.why.clone());
    if pauses {
        sync::pause(&guest, &found, &folder, env).await?;
    } else if resumes {
        sync::resume(&found)?;
    }
    let paused = sync::is_paused(&found)?;
    let mut synced = if paused {
        v1::FolderSynced::default()
    } else if merges_fork && sync::fork::is_fork(&found) {
        sync::fork::merge(&guest, &found, &folder, env, wish).await?
    } else {
        sync::ask(&guest, &found, &folder, env, wish).await?
    };
    let conflicts = conflicts(&folder.path)?;
    // The daemon has given the sandbox this machine's version, and no longer knows of the conflict.
    let is_stuck = ["held", "not synced"].iter().any(|label| synced.why.starts_with(label));
    if let Some(conflict) = versions_of(&conflicts, &asked_why).last().filter(|_| !is_stuck) {
        synced.why = format!("conflict: {}", conflict_reason(&conflict.kept));
    }
    if env.printer.json() {
        env.printer.object(&object(&found, &synced, &conflicts, paused))?;
    } else if paused {
        env.printer.answer("paused: `tow sync resume` makes both sides the same again")?;
    } else if !asked_why.is_empty() {
        env.printer.answer(human::printable(&synced.why))?;
    } else {
        say(&synced, &conflicts, env)?;
    }
    let differs = paused || !synced.held.is_empty() || !sync::is_whole(&synced);
    Ok(if flushes && differs { Exit::NO } else { Exit::OK })
}

fn list(conflicts: &[Aside], env: &Env) -> Outcome {
    for conflict in conflicts {
        match env.printer.json() {
            true => {
                let mut object = conflict_object(conflict);
                object["schema"] = "towline.conflict/1".into();
                env.printer.object(&object)?;
            }
            false => env.printer.answer(conflict_line(conflict))?,
        }
    }
    env.printer.hint(if conflicts.is_empty() { "there is no conflict" } else { TO_RESOLVE });
    Ok(Exit::OK)
}

fn conflict_line(conflict: &Aside) -> String {
    let path = human::printable(&conflict.path.to_string_lossy());
    let kept = human::printable(&conflict.kept.to_string_lossy());
    format!("conflict  {path}  (the sandbox's version is in {kept})")
}

fn conflict_object(conflict: &Aside) -> serde_json::Value {
    json!({
        "path": objects::bytes(conflict.path.as_os_str().as_bytes()),
        "kept": objects::bytes(conflict.kept.as_os_str().as_bytes()),
    })
}

/// The running sandbox that is meant.
async fn choose(
    cluster: &Cluster,
    folder: &ProjectFolder,
    name: Option<&str>,
) -> anyhow::Result<v1::Sandbox> {
    if let Some(name) = name {
        let found = sandbox::find(cluster, name).await?;
        if found.spec.as_ref().and_then(ProjectFolder::of_sandbox).as_ref() != Some(folder) {
            let text = format!("sandbox {name} is of another folder");
            return Err(Failure::new(text).hint("`tow ls` names the folders").into());
        }
        sandbox::must_run(&found, "synchronised")?;
        return Ok(found);
    }
    let mut running = cluster.list_sandboxes(Some(folder.to_proto())).await?;
    running.retain(|found| sandbox::phase(found) == v1::Phase::Running);
    running.retain(|found| !sync::fork::is_fork(found));
    match &running[..] {
        [] => Err(Failure::new("no sandbox of this folder runs")
            .hint("`tow run -- CMD…` starts one")
            .into()),
        [found] => Ok(found.clone()),
        several => {
            let names: Vec<String> = several.iter().map(sandbox::name).collect();
            let text = format!("several sandboxes of this folder run: {}", names.join(", "));
            Err(Failure::usage(text).hint("name one with `--sandbox`").into())
        }
    }
}

/// A typed path as one below the folder. Nothing has to be there.
fn below(folder: &Path, cwd: &Path, typed: &Path) -> anyhow::Result<OsString> {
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

/// The sandbox's versions of all conflicts that nobody has settled.
fn conflicts(folder: &Path) -> anyhow::Result<Vec<Aside>> {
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
                found.extend(Aside::at(kept));
            }
        }
    }
    found.sort();
    Ok(found)
}

/// The kept versions of a path or, for a sidecar file that has none, of its database; the latest last.
fn versions_of(conflicts: &[Aside], path: &OsString) -> Vec<Aside> {
    let of = |path: &Path| conflicts.iter().filter(|it| it.path == path).cloned().collect();
    let own: Vec<Aside> = of(Path::new(path));
    match TreePath::from_bytes(path.as_bytes()).ok().as_ref().and_then(database_of) {
        Some(database) if own.is_empty() => of(database.as_path()),
        _ => own,
    }
}

fn resolve(folder: &Path, path: &OsString, keep: Keep) -> anyhow::Result<()> {
    let mut versions = versions_of(&conflicts(folder)?, path);
    let shown = Path::new(path).display().to_string();
    let Some(latest) = versions.last() else {
        let text = format!("there is no conflict over `{shown}`");
        return Err(Failure::new(text).hint("`tow sync conflicts` lists them").into());
    };
    let place = match keep {
        Keep::Mine => None,
        Keep::Theirs => Some(folder.join(&latest.path)),
        Keep::Both => Some(beside(&folder.join(&latest.path))),
    };
    if let Some(place) = place {
        let kept = folder.join(&latest.kept);
        let is_database = !latest.is_link && database::check(folder, &kept, &place)?;
        let done = match is_database {
            true => database::put(&kept, &place),
            false => put(&kept, latest.is_link, &place),
        };
        done.with_context(|| format!("putting the sandbox's version at `{}`", place.display()))?;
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

/// Puts a version that was kept aside in its place: it can be run if what was there could.
fn put(kept: &Path, is_link: bool, place: &Path) -> io::Result<()> {
    if let Some(parent) = place.parent() {
        fs::create_dir_all(parent)?;
    }
    if !is_link {
        if let Some(before) = place.symlink_metadata().ok().filter(fs::Metadata::is_file) {
            fs::set_permissions(kept, before.permissions())?;
        }
        return fs::rename(kept, place);
    }
    let target = OsString::from_vec(fs::read(kept)?);
    let link = kept.with_extension("new");
    let _ = fs::remove_file(&link);
    std::os::unix::fs::symlink(target, &link)?;
    fs::rename(&link, place)?;
    fs::remove_file(kept)
}

/// The first free one of `PATH.sandbox`, `PATH.sandbox.2` and so on.
fn beside(path: &Path) -> PathBuf {
    let named = |end: &str| {
        let mut name = path.as_os_str().to_owned();
        name.push(end);
        PathBuf::from(name)
    };
    let mut place = named(".sandbox");
    let mut number = 2;
    while place.symlink_metadata().is_ok() || database::has_sidecars(&place) {
        place = named(&format!(".sandbox.{number}"));
        number += 1;
    }
    place
}

fn say(synced: &v1::FolderSynced, conflicts: &[Aside], env: &Env) -> anyhow::Result<()> {
    for held in &synced.held {
        let path = human::printable(&String::from_utf8_lossy(&held.path));
        env.printer.answer(format!("held      {path}  ({})", held.reason))?;
    }
    for conflict in conflicts {
        env.printer.answer(conflict_line(conflict))?;
    }
    if synced.held.is_empty() && conflicts.is_empty() && sync::is_whole(synced) {
        env.printer.answer("both sides are the same")?;
    }
    let told = |line: &&String| !line.starts_with("held: ") && !line.starts_with("conflict: ");
    for line in synced.lines.iter().filter(told) {
        env.printer.warning(human::printable(line));
    }
    if !synced.ignored.is_empty() {
        env.printer.hint(human::printable(&synced.ignored));
    }
    if !synced.held.is_empty() {
        env.printer.hint("`tow sync accept PATH` takes over what is held, once");
    }
    if !conflicts.is_empty() {
        env.printer.hint(TO_RESOLVE);
    }
    Ok(())
}

fn object(
    found: &v1::Sandbox,
    synced: &v1::FolderSynced,
    conflicts: &[Aside],
    paused: bool,
) -> serde_json::Value {
    let held = synced
        .held
        .iter()
        .map(|held| json!({ "path": objects::bytes(&held.path), "reason": held.reason }));
    json!({
        "schema": "towline.sync/1",
        "sandbox": sandbox::name(found),
        "sandbox_id": objects::id_text::<towline_proto::ids::SandboxId>(&found.id),
        "paused": paused,
        "held": held.collect::<Vec<_>>(),
        "conflicts": conflicts.iter().map(conflict_object).collect::<Vec<_>>(),
        "notes": synced.lines,
        "why": synced.why,
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn typed_paths_are_those_of_the_folder_or_refused() {
        let below = |typed: &str| below(Path::new("/p"), Path::new("/p/src"), Path::new(typed));
        assert_eq!(below("main.rs").unwrap(), "src/main.rs");
        assert_eq!(below("../.envrc").unwrap(), ".envrc");
        assert_eq!(below("/p/./a").unwrap(), "a");
        for outside in ["../..", "/etc/passwd", "..", "/p"] {
            assert!(below(outside).is_err(), "{outside}");
        }
    }

    #[test]
    fn a_conflict_is_settled_for_either_side() {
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
