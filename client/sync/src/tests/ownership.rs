//! A dependency directory is always in a state that a package manager produced.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use super::faults::cut_after;
use super::support::{Pair, Random, barrier, read, seeds, verify, without_root_access, write};
use crate::ledger::lists::REPLACING_RECORD;
use crate::{Direction, SyncSession, upload_dependencies};

/// The directories of a workspace, which are valid only together.
const WORKSPACE: [&str; 2] = ["node_modules", "web/node_modules"];

/// A local file that sync cannot read, and that is part of no installation.
const UNREADABLE: &str = "unreadable";

/// The files of an installation, each with its text. A text that starts with `->` is a symlink.
type Installed = BTreeMap<PathBuf, String>;

fn project() -> Pair {
    let pair = Pair::quick();
    upload_dependencies(pair.state(), true).unwrap();
    write(&pair.laptop().join(".gitignore"), "node_modules\n.venv\n");
    write(&pair.laptop().join("pnpm-lock.yaml"), "first");
    write(&pair.laptop().join("web/package.json"), "{}");
    pair
}

/// Returns a random choice of packages, in versions whose files differ in name, type and size.
fn packages(random: &mut Random, serial: usize) -> Installed {
    let mut files = Installed::new();
    for directory in WORKSPACE {
        let mut add = |path: &str, text: &str| {
            files.insert(Path::new(directory).join(path), text.to_owned());
        };
        add(".keep", "");
        for package in ["a", "b", "c"] {
            match random.below(6) {
                0 => add(package, "a file"),
                1 => add(package, "->.keep"),
                2 => add(&format!("{package}/index.js"), "version 1"),
                3 => add(&format!("{package}/index.js"), "version 2"),
                4 => add(&format!("{package}/lib/large.js"), &"large".repeat(2000)),
                _ => {}
            }
        }
    }
    files.insert("node_modules/.state".into(), serial.to_string());
    files
}

fn installed(side: &Path) -> Installed {
    fn collect(side: &Path, at: &Path, files: &mut Installed) {
        let path = side.join(at);
        if let Ok(target) = fs::read_link(&path) {
            files.insert(at.to_owned(), format!("->{}", target.display()));
        } else if path.is_file() && !path.ends_with(UNREADABLE) {
            files.insert(at.to_owned(), read(&path));
        } else {
            for entry in fs::read_dir(path).into_iter().flatten() {
                collect(side, &at.join(entry.unwrap().file_name()), files);
            }
        }
    }
    let mut files = Installed::new();
    WORKSPACE.iter().for_each(|directory| collect(side, Path::new(directory), &mut files));
    files
}

/// Changes only what differs, as a package manager does.
fn install(side: &Path, wanted: &Installed) {
    let present = installed(side);
    for (path, _) in present.iter().filter(|(path, text)| wanted.get(*path) != Some(*text)) {
        fs::remove_file(side.join(path)).unwrap();
        let inside = |parent: &&Path| !parent.ends_with("node_modules");
        for parent in path.ancestors().skip(1).take_while(inside) {
            let _ = fs::remove_dir(side.join(parent));
        }
    }
    for (path, text) in wanted.iter().filter(|(path, text)| present.get(*path) != Some(*text)) {
        let path = side.join(path);
        // An interrupted upload can leave empty directories.
        let _ = fs::remove_dir_all(&path);
        match text.strip_prefix("->") {
            Some(target) => symlink(target, path).unwrap(),
            None => write(&path, text),
        }
    }
}

async fn end(session: &mut Option<SyncSession>) {
    if let Some(session) = session.take() {
        session.end().await;
    }
}

#[test]
fn random_installs_on_both_sides_leave_one_whole_installation() {
    without_root_access(random_installs());
}

async fn random_installs() {
    for seed in seeds(10) {
        let mut random = Random::new(seed);
        let mut pair = project();
        let mut local = packages(&mut random, 0);
        install(pair.laptop(), &local);
        if random.below(2) == 0 {
            let unreadable = pair.laptop().join("node_modules").join(UNREADABLE);
            write(&unreadable, "installed by root");
            fs::set_permissions(unreadable, fs::Permissions::from_mode(0o000)).unwrap();
        }
        let mut session = None;
        // The installations that the sandbox may have after the next barrier.
        let mut expected = vec![local.clone()];
        let mut is_uploaded = false;
        let mut has_synced = false;
        let mut is_unflushed = false;
        let mut history = Vec::new();
        for serial in 1..40 {
            let step = random.below(12);
            history.push(step);
            match step {
                0 | 1 => {
                    // Before the first sync, nothing shows which side's installation is the later one.
                    expected.retain(|installation| !has_synced && *installation != local);
                    local = packages(&mut random, serial);
                    install(pair.laptop(), &local);
                    expected.push(local.clone());
                    is_uploaded = false;
                }
                2 | 3 => {
                    // Otherwise a live upload would race with this package manager.
                    if !is_uploaded {
                        end(&mut session).await;
                    }
                    let own = packages(&mut random, serial);
                    install(pair.guest(), &own);
                    expected = if is_uploaded { vec![own] } else { vec![local.clone(), own] };
                }
                4 => {
                    end(&mut session).await;
                    let guest = pair.guest().to_owned();
                    let bytes = random.below(1500) as u64;
                    let is_up = random.below(2) == 0;
                    let opened = AtomicU32::new(0);
                    let open = move |open| match opened.fetch_add(1, Ordering::Relaxed) {
                        0 => Ok(cut_after(guest.clone(), open, bytes, is_up)),
                        _ => Err(anyhow::anyhow!("the link is down")),
                    };
                    let _ = pair.attempt(Direction::Up, open).await;
                }
                5 => {
                    end(&mut session).await;
                    pair.restart_guest();

                    // The crash may have undone part of the last upload. A later installation in the
                    // sandbox can look the same, and sync may then repair the directory.
                    if is_unflushed {
                        expected.push(local.clone());
                        is_uploaded = false;
                    }
                }
                10 | 11 => {
                    end(&mut session).await;
                    is_unflushed = true;
                    let writes = if step == 10 { u64::MAX } else { 1 + random.below(10) as u64 };
                    if pair.kill_after(writes, Direction::Down).await.is_some() {
                        let found = installed(pair.guest());
                        assert!(expected.contains(&found), "seed {seed}, {history:?}: {found:#?}");
                        expected = vec![found];
                        is_uploaded = true;
                        has_synced = true;
                    }
                }
                _ => {
                    let live = session.get_or_insert_with(|| pair.start_session(pair.opener()));
                    match step {
                        6 => verify(&live.handle()).await,
                        7 => barrier(&live.handle(), Direction::Down).await,
                        _ => barrier(&live.handle(), Direction::Up).await,
                    };
                    let found = installed(pair.guest());
                    assert!(expected.contains(&found), "seed {seed}, {history:?}: {found:#?}");
                    assert_eq!(installed(pair.laptop()), local, "seed {seed}, {history:?}");
                    expected = vec![found];
                    is_uploaded = true;
                    has_synced = true;
                    is_unflushed = false;
                }
            }
        }
        end(&mut session).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_local_install_replaces_the_sandboxs_although_the_last_upload_was_never_flushed() {
    let installation = |files: &[&str], text: &str| -> Installed {
        files.iter().map(|file| (Path::new("node_modules").join(file), text.to_owned())).collect()
    };

    // In the first case, the sandbox adds a file and the local install only changes one. In the
    // second, the sandbox only changes files, and the local install removes one of them.
    for (in_sandbox, local) in [(&["a", "b", "c"][..], &["a", "b"][..]), (&["a", "b"], &["a"])] {
        let mut pair = project();
        install(pair.laptop(), &installation(&["a", "b"], "first"));
        pair.kill_after(u64::MAX, Direction::Down).await.unwrap();

        install(pair.guest(), &installation(in_sandbox, "the sandbox's"));
        pair.restart_guest();
        install(pair.laptop(), &installation(local, "the latest"));
        pair.push().await;

        assert_eq!(installed(pair.guest()), installation(local, "the latest"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_user_hears_once_of_each_change_of_owner() {
    let pair = project();
    let [laptop, guest] = [pair.laptop(), pair.guest()];
    for file in [".venv/pyvenv.cfg", ".venv/lib/old.py", "node_modules/a", "uv.lock"] {
        write(&laptop.join(file), "first");
    }
    let live = pair.start_session(pair.opener());
    let handle = live.handle();
    let lines = async |direction| barrier(&handle, direction).await.lines();
    assert!(lines(Direction::Up).await.is_empty());

    fs::remove_file(guest.join(".venv/lib/old.py")).unwrap();
    write(&guest.join(".venv/lib/new.py"), "second");
    write(&guest.join("uv.lock"), "second");
    let behind = "behind on this machine: .venv (the sandbox changed uv.lock; run `uv sync` here \
                  before you work without the sandbox)";
    assert_eq!(lines(Direction::Down).await, [behind]);

    // The lock file changes without an installation, as in a switch to another branch.
    write(&laptop.join("uv.lock"), "third");
    let outdated = "behind in the sandbox: .venv (uv.lock has changed since it was installed there; \
                    run `tow run -- uv sync`)";
    assert_eq!(lines(Direction::Up).await, [outdated]);
    assert!(lines(Direction::Down).await.is_empty());
    write(&laptop.join("uv.lock"), "second");
    assert!(lines(Direction::Up).await.is_empty());

    // Neither a cache, a link from a cache nor another installation is a change of the local one.
    write(&laptop.join(".venv/lib/__pycache__/old.pyc"), "compiled");
    fs::hard_link(laptop.join(".venv/lib/old.py"), pair.state().join("link")).unwrap();
    write(&laptop.join("node_modules/a"), "second");
    let report = verify(&handle).await;
    assert!(report.lines().is_empty(), "{report:?}");
    assert_eq!(report.sandbox_dependencies[0].to_string(), ".venv");
    assert!(!guest.join(".venv/lib/old.py").exists());
    assert_eq!(read(&guest.join("node_modules/a")), "second");

    write(&laptop.join(".venv/lib/other.py"), "local");
    assert_eq!(lines(Direction::Up).await, [crate::replaced_line(".venv")]);
    assert!(guest.join(".venv/lib/old.py").exists() && !guest.join(".venv/lib/new.py").exists());
    assert!(lines(Direction::Up).await.is_empty());
    write(&guest.join("uv.lock"), "fourth");
    assert_eq!(lines(Direction::Down).await, [behind]);
    drop(handle);
    live.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_under_an_upload_rule_is_kept_whole_too() {
    let pair = Pair::quick();
    write(&pair.laptop().join(".towignore"), "up: /node_modules/\nup: /data/\n");
    for file in ["node_modules/old", "data/set"] {
        write(&pair.laptop().join(file), "local");
    }
    pair.push().await;
    for file in ["node_modules/old", "data/set"] {
        fs::remove_file(pair.guest().join(file)).unwrap();
    }
    pair.pull().await;
    pair.push().await;
    assert!(!pair.guest().join("node_modules/old").exists());
    assert!(pair.guest().join("data/set").exists(), "other one-way paths are restored");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recorded_replacement_is_finished_by_the_next_session() {
    let pair = project();
    write(&pair.laptop().join("node_modules/new"), "local");
    pair.push().await;
    write(&pair.guest().join("node_modules/left-over"), "of the sandbox");
    let record = pair.state().join(REPLACING_RECORD);
    fs::write(&record, b"node_modules\0").unwrap();
    pair.push().await;
    assert_eq!(installed(pair.guest()), installed(pair.laptop()));
    assert!(!record.exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_installation_without_a_lock_file_is_named_once() {
    let pair = project();
    write(&pair.laptop().join(".venv/pyvenv.cfg"), "local");
    pair.push().await;

    write(&pair.guest().join(".venv/lib/first.py"), "installed");
    assert_eq!(pair.pull().await.lines(), [crate::taken_over_line(".venv")]);
    write(&pair.guest().join(".venv/lib/second.py"), "installed");
    assert_eq!(pair.pull().await.lines(), [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ignored_installation_is_named_when_its_lock_file_changes_here() {
    let pair = project();
    upload_dependencies(pair.state(), false).unwrap();
    pair.push().await;
    write(&pair.guest().join("node_modules/a"), "installed");
    pair.pull().await;
    write(&pair.guest().join("pnpm-lock.yaml"), "installed");
    assert!(pair.pull().await.outdated_dependencies.is_empty());

    write(&pair.laptop().join("pnpm-lock.yaml"), "of another branch");
    assert_eq!(pair.push().await.outdated_dependencies.len(), 1);
    assert!(pair.pull().await.outdated_dependencies.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_ledger_replaces_no_installation() {
    let pair = project();
    write(&pair.laptop().join("node_modules/a"), "local");
    write(&pair.laptop().join("node_modules/b"), "local");
    pair.push().await;
    write(&pair.guest().join("node_modules/a"), "installed");
    fs::remove_file(pair.guest().join("node_modules/b")).unwrap();
    let own = installed(pair.guest());

    pair.restore_state(None);
    for _ in 0..2 {
        pair.push().await;
        assert_eq!(installed(pair.guest()), own);
    }

    write(&pair.laptop().join("node_modules/a"), "a later local install");
    pair.push().await;
    assert_eq!(installed(pair.guest()), installed(pair.laptop()));
}
