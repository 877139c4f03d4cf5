//! Dependency directories between two real trees.

use std::fs;
use std::os::unix::fs::symlink;

use towline_filesync::guard::Held;

use super::support::{Pair, barrier, barrier_request, read, request, write};
use crate::{DEPENDENCIES_RECORD, Direction, upload_dependencies};

/// Returns a pair whose sandbox gets dependency directories.
fn project(gitignore: &str, files: &[&str]) -> Pair {
    let pair = Pair::new();
    upload_dependencies(pair.state(), true).unwrap();
    write(&pair.laptop().join(".gitignore"), gitignore);
    files.iter().for_each(|file| write(&pair.laptop().join(file), "mine"));
    pair
}

#[tokio::test(flavor = "multi_thread")]
async fn dependencies_are_uploaded_without_secrets_or_caches() {
    let uploaded = [
        "node_modules/a/dist/index.js",
        "node_modules/a/.gitignore",
        "web/app/node_modules/b/index.js",
        "any-name/pyvenv.cfg",
        "any-name/lib/certifi/cacert.pem",
        "api/.venv/pyvenv.cfg",
        "api/.venv/lib/answer.py",
        ".pnp.cjs",
    ];
    let left = [
        "dist/bundle.js",
        "dist/node_modules/c/index.js",
        "node_modules/a/.env",
        "node_modules/a/.git/config",
        "node_modules/.cache/large",
        "any-name/lib/__pycache__/a.pyc",
        "vendor/excluded.php",
    ];
    let gitignore = "node_modules/\ndist/\n/any-name\n*.pem\n.pnp.*\nvendor\n";
    let pair = project(gitignore, &[&uploaded[..], &left].concat());
    write(&pair.laptop().join(".towignore"), "/vendor/\n");
    write(&pair.laptop().join("api/.venv/.gitignore"), "*\n");
    write(&pair.laptop().join("any-name/server.pem"), "-----BEGIN PRIVATE KEY-----");
    symlink("../web/app", pair.laptop().join("node_modules/app")).unwrap();
    assert_eq!(pair.push().await.lines(), Vec::<String>::new());
    uploaded.iter().for_each(|file| assert_eq!(read(&pair.guest().join(file)), "mine"));
    for file in left.iter().chain(&["any-name/server.pem"]) {
        assert!(!pair.guest().join(file).exists(), "{file}");
    }
    assert!(pair.guest().join("node_modules/app/node_modules/b").is_dir());
    let record = fs::read(pair.state().join(DEPENDENCIES_RECORD)).unwrap();
    assert_eq!(record, b".pnp.cjs\0any-name\0api/.venv\0node_modules\0web/app/node_modules\0");
}

#[tokio::test(flavor = "multi_thread")]
async fn installs_follow_and_nothing_comes_back() {
    let pair = project("node_modules\n", &[]);
    let [laptop, guest] = [pair.laptop(), pair.guest()].map(|side| side.join(".venv"));
    let live = pair.start_session(pair.opener());
    let handle = live.handle();
    barrier(&handle, Direction::Up).await;
    for (file, text) in [(".gitignore", "*\n"), ("pyvenv.cfg", ""), ("lib/old/a.py", "old")] {
        write(&laptop.join(file), text);
    }
    barrier(&handle, Direction::Up).await;
    assert_eq!(read(&guest.join("lib/old/a.py")), "old");
    write(&guest.join("lib/old/__pycache__/a.pyc"), "theirs");
    write(&guest.join("lib/made.py"), "theirs");
    let report = barrier(&handle, Direction::Down).await;
    assert_eq!((report.came_down, report.only_there), (0, false));
    assert!(matches!(&report.lines()[..], [line] if line.contains("keeps its own copy")));

    fs::remove_dir_all(laptop.join("lib/old")).unwrap();
    write(&laptop.join("lib/new.py"), "new");
    barrier(&handle, Direction::Up).await;
    assert_eq!(read(&guest.join("lib/new.py")), "new");
    assert!(!guest.join("lib/old").exists(), "an uninstalled package cannot be imported");
    drop(handle);
    live.end().await;

    // Its `.gitignore` goes with it, and the sandbox's files still stay there.
    fs::remove_dir_all(&laptop).unwrap();
    pair.push().await;
    pair.pull().await;
    assert!(!laptop.exists() && !guest.join("lib/new.py").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sandbox_cannot_turn_dependencies_around_or_declare_them() {
    let pair =
        project("node_modules\n/config/key\n", &["node_modules/a", "config/key", "config/b"]);
    pair.push().await;
    write(&pair.guest().join(".gitignore"), "/config/key\n");
    write(&pair.guest().join("config/pyvenv.cfg"), "");
    write(&pair.guest().join("config/.gitignore"), "*\n!pyvenv.cfg\n!.gitignore\n");
    pair.pull().await;
    write(&pair.guest().join("node_modules/a"), "theirs");
    pair.pull().await;
    pair.push().await;
    assert_eq!(read(&pair.laptop().join("node_modules/a")), "mine");
    assert!(!pair.guest().join("config/key").exists());
    let other = pair.another("other");
    other.push().await;
    assert!(!other.guest().join("node_modules").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn dependencies_do_not_hide_a_mass_deletion() {
    let pair = project("node_modules\n", &[]);
    for number in 0..110 {
        for directory in ["src", "node_modules/a", "node_modules/b"] {
            write(&pair.laptop().join(format!("{directory}/{number}")), "mine");
        }
    }
    let live = pair.start_session(pair.opener());
    let handle = live.handle();
    barrier(&handle, Direction::Up).await;
    fs::remove_dir_all(pair.guest().join("src")).unwrap();
    let state = request(&handle, barrier_request(Direction::Down)).await;
    assert!(state.held.iter().any(|(_, held)| *held == Held::MassDeletion));
    drop(handle);
    live.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dependencies_that_are_not_uploaded_are_reported_until_the_sandbox_has_its_own() {
    let pair = project("node_modules\n", &["node_modules/a"]);
    upload_dependencies(pair.state(), false).unwrap();
    let missing = pair.push().await.missing_dependencies;
    assert_eq!(missing.iter().map(ToString::to_string).collect::<Vec<_>>(), ["node_modules"]);
    assert!(!pair.guest().join("node_modules").exists());
    write(&pair.guest().join("node_modules/b"), "theirs");
    assert_eq!(pair.pull().await.missing_dependencies, []);
}
