//! Folders that ignore case or store little metadata, the files that macOS leaves, and directories
//! with ignored content that are replaced.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::Path;
use std::process::Command;

use towline_test_support::file_systems::{FileSystem, Mount};

use super::support::{Pair, barrier, eventually, read, tree, write};
use crate::{Direction, Report};

/// Returns all paths of a side, as its directories list them.
fn paths(side: &Path) -> Vec<String> {
    tree(side).keys().map(|path| path.display().to_string()).collect()
}

fn failed(report: &Report) -> Vec<String> {
    let mut paths: Vec<String> = report.failed.iter().map(|(path, _)| path.to_string()).collect();
    paths.sort();
    paths.dedup();
    paths
}

fn assert_complete(report: &Report) {
    let is_complete = report.failed.is_empty() && report.unsettled.is_empty() && !report.only_there;
    assert!(is_complete && report.conflicts.is_empty(), "{report:?}");
}

fn rename(side: &Path, from: &str, to: &str) {
    fs::rename(side.join(from), side.join(to)).unwrap();
}

fn git(folder: &Path, words: &[&str]) -> String {
    let done = Command::new("git").arg("-C").arg(folder).args(words).output().unwrap();
    assert!(done.status.success(), "{done:?}");
    String::from_utf8(done.stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rename_by_case_arrives_from_either_side() {
    for file_system in [FileSystem::Folding, FileSystem::Exfat] {
        let Some(mount) = Mount::new(file_system) else { return };
        let pair = Pair::on(&mount);
        let laptop = pair.laptop();
        let guest = pair.guest();
        write(&laptop.join("readme"), "text");
        write(&laptop.join("src/main"), "code");
        pair.push().await;
        rename(laptop, "readme", "README");
        rename(laptop, "src", "Src");
        fs::remove_file(guest.join("readme")).unwrap();
        assert_complete(&pair.pull().await);
        assert_eq!([paths(laptop), paths(guest)], [["README", "Src", "Src/main"]; 2]);
        write(&laptop.join("Src/.DS_Store"), "icons");
        rename(guest, "README", "Readme");
        rename(guest, "Src", "SRC");
        assert_complete(&pair.pull().await);
        assert_eq!([paths(laptop), paths(guest)], [["Readme", "SRC", "SRC/main"]; 2]);
        assert_eq!(read(&laptop.join("SRC/main")), "code");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rename_by_case_arrives_while_a_command_runs() {
    let Some(mount) = Mount::new(FileSystem::Folding) else { return };
    let pair = Pair::on(&mount);
    let names = || fs::read_dir(pair.laptop()).unwrap().flatten().map(|entry| entry.file_name());
    write(&pair.laptop().join("readme"), "text");
    let session = pair.start_session(pair.opener());
    barrier(&session.handle(), Direction::Up).await;
    rename(pair.guest(), "readme", "README");
    eventually("the new name", || names().any(|name| name == "README")).await;
    assert_complete(&barrier(&session.handle(), Direction::Down).await);
    session.end().await;
    assert_eq!(tree(pair.laptop()), tree(pair.guest()));
}

#[tokio::test(flavor = "multi_thread")]
async fn twins_stay_in_the_sandbox_and_are_reported_until_they_are_renamed() {
    for file_system in [FileSystem::Folding, FileSystem::Ntfs, FileSystem::Exfat] {
        let Some(mount) = Mount::new(file_system) else { return };
        let pair = Pair::on(&mount);
        let laptop = pair.laptop();
        let guest = pair.guest();
        write(&laptop.join("readme"), "mine");
        write(&laptop.join("docs/old"), "mine");
        pair.push().await;
        for name in ["README", "A.o", "a.o", "DOCS/new"] {
            write(&guest.join(name), name);
        }
        for _ in 0..2 {
            let report = pair.pull().await;
            assert_eq!(failed(&report), ["DOCS", "DOCS/new", "README", "a.o"], "{file_system:?}");
            assert!(report.only_there && report.unsettled.is_empty(), "{report:?}");
        }
        assert_eq!([read(&laptop.join("readme")), read(&laptop.join("A.o"))], ["mine", "A.o"]);
        assert!(!laptop.join("docs/new").exists());
        for (from, to) in [("README", "notes"), ("a.o", "b.o"), ("DOCS", "More")] {
            rename(guest, from, to);
        }
        assert_complete(&pair.pull().await);
        assert_complete(&pair.pull().await);
        assert_eq!(read(&laptop.join("More/new")), "DOCS/new");
        let all = ["A.o", "More", "More/new", "b.o", "docs", "docs/old", "notes", "readme"];
        assert_eq!(paths(guest), all, "{file_system:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_spelling_reaches_or_reveals_an_ignored_directory() {
    let Some(mount) = Mount::new(FileSystem::Folding) else { return };
    let pair = Pair::on(&mount);
    let laptop = pair.laptop();
    let guest = pair.guest();
    write(&laptop.join(".gitignore"), "/private/\n");
    write(&laptop.join(".towignore"), "/keys/\n/caf\u{e9}/\n");
    for name in ["private/secret", "Keys/secret", "cafe\u{301}/secret", ".env"] {
        write(&laptop.join(name), "mine");
    }
    let before = tree(laptop);
    pair.push().await;
    assert_eq!(paths(guest), [".gitignore", ".towignore"]);
    for name in ["PRIVATE/x", "key\u{17f}/x", ".ENV", ".TOW/conflicts/x.1"] {
        write(&guest.join(name), "theirs");
    }
    let report = pair.pull().await;
    assert_eq!((failed(&report), report.ignored_count), (vec![".ENV".to_owned()], 2));
    assert_eq!(tree(laptop), before);
    assert!(!laptop.join(".tow").exists());
    write(&guest.join("sub/.GITIGNORE"), "");
    assert_eq!(failed(&pair.pull().await), [".ENV", "sub/.GITIGNORE"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn conflict_copies_do_not_collide() {
    let Some(mount) = Mount::new(FileSystem::Folding) else { return };
    let pair = Pair::on(&mount);
    let mut copies = Vec::new();
    for name in ["src/a", "src/A", "SRC/a"] {
        for (side, text) in [(pair.laptop(), "mine"), (pair.guest(), name)] {
            for directory in ["src", "SRC"] {
                let _ = fs::remove_dir_all(side.join(directory));
            }
            write(&side.join(name), text);
        }
        let report = pair.pull().await;
        copies.extend(report.conflicts.into_iter().map(|(_, copy)| copy));
    }
    let saved: Vec<String> = copies.iter().map(|copy| read(&pair.laptop().join(copy))).collect();
    assert_eq!(saved, ["src/a", "src/A", "SRC/a"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn names_are_composed_if_git_composes_them() {
    let Some(mount) = Mount::new(FileSystem::Folding) else { return };
    let pair = Pair::on(&mount);
    let laptop = pair.laptop();
    let guest = pair.guest();
    let composed = "caf\u{e9}/\u{fc}";
    let decomposed = "cafe\u{301}/u\u{308}";
    git(laptop, &["init", "-q", "--template="]);
    git(laptop, &["config", "core.precomposeUnicode", "true"]);
    write(&laptop.join(decomposed), "mine");
    git(laptop, &["update-index", "--add", composed]);
    pair.push().await;
    assert_eq!(git(guest, &["ls-files", "--deleted", "--others"]), "");
    write(&guest.join(composed), "theirs");
    write(&guest.join("o\u{308}"), "stays decomposed");
    assert_complete(&pair.pull().await);
    assert_complete(&pair.pull().await);
    assert_eq!(read(&laptop.join(decomposed)), "theirs");
    assert!(guest.join("o\u{308}").exists() && !guest.join("\u{f6}").exists());
    assert!(!guest.join(decomposed).exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_sandbox_keeps_the_modes_and_times_that_exfat_cannot_store() {
    let Some(mount) = Mount::new(FileSystem::Exfat) else { return };
    let pair = Pair::on(&mount);
    let laptop = pair.laptop();
    let guest = pair.guest();
    pair.push().await;
    for version in ["first", "later"] {
        write(&guest.join("d/key"), version);
        fs::set_permissions(guest.join("d/key"), fs::Permissions::from_mode(0o600)).unwrap();
        let before = tree(guest);
        assert_complete(&pair.pull().await);
        assert_eq!(pair.push().await.went_up, 0);
        assert_eq!((read(&laptop.join("d/key")), tree(guest)), (version.to_owned(), before));
    }
    // Both edits have the same size, and usually the same time.
    for version in ["one", "two"] {
        fs::write(laptop.join("d/key"), version).unwrap();
        assert_complete(&pair.push().await);
        assert_eq!(read(&guest.join("d/key")), version);
    }
    assert_eq!(guest.join("d/key").metadata().unwrap().mode() & 0o777, 0o600);
    fs::remove_dir_all(guest.join("d")).unwrap();
    assert_complete(&pair.pull().await);
    assert_eq!(paths(laptop), [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn what_exfat_refuses_is_reported() {
    let Some(mount) = Mount::new(FileSystem::Exfat) else { return };
    let pair = Pair::on(&mount);
    write(&pair.guest().join("12:30"), "log");
    write(&pair.guest().join("why?/x"), "log");
    fs::write(pair.guest().join(OsStr::from_bytes(b"\xff")), "log").unwrap();
    symlink("12:30", pair.guest().join("link")).unwrap();
    let report = pair.pull().await;
    assert_eq!(failed(&report), ["12:30", "\\xff", "link", "why?"]);
    assert!(report.only_there && report.unsettled.is_empty(), "{report:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn files_that_do_not_sync_revive_no_directory() {
    let pair = Pair::new();
    let laptop = pair.laptop();
    let guest = pair.guest();
    write(&laptop.join(".gitignore"), "*.o\n");
    for name in ["finder/sub/.DS_Store", "editor/.a.swp", "built/sub/a.o", "named/._mine"] {
        write(&laptop.join(name), "local");
        write(&laptop.join(name).with_file_name("a"), "synced");
    }
    write(&laptop.join("finder/sub/._a"), "\0\u{5}\u{16}\u{7} attributes");
    pair.push().await;
    assert!(!guest.join("finder/sub/._a").exists());
    for directory in ["finder", "editor", "built", "named"] {
        fs::remove_dir_all(guest.join(directory)).unwrap();
    }
    assert_complete(&pair.pull().await);
    assert_complete(&pair.push().await);
    assert_eq!(paths(guest), [".gitignore"]);
    assert!(!laptop.join("finder").exists());
    for kept in ["editor/.a.swp", "built/sub/a.o", "named/._mine"] {
        assert_eq!(read(&laptop.join(kept)), "local");
    }
    write(&laptop.join("built/sub/b"), "new");
    pair.push().await;
    assert_eq!(read(&guest.join("built/sub/b")), "new");
}

/// Syncs three directories, gives them ignored content on one side, and replaces them on the other
/// with a symlink, a small file and a streamed file.
async fn replace_directories(pair: &Pair, with_ignored: &Path, replacing: &Path) {
    write(&pair.laptop().join(".gitignore"), "node_modules/\n");
    let names = ["large", "link", "small"];
    names.iter().for_each(|name| write(&pair.laptop().join(name).join("a/b/index.js"), "code"));
    pair.push().await;
    for name in names {
        write(&with_ignored.join(name).join("a/b/node_modules/dep"), "ignored");
        fs::remove_dir_all(replacing.join(name)).unwrap();
    }
    symlink("small", replacing.join("link")).unwrap();
    write(&replacing.join("small"), "file");
    write(&replacing.join("large"), &"file".repeat(1 << 17));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_with_ignored_content_is_replaced_in_the_sandbox() {
    let pair = Pair::new();
    replace_directories(&pair, pair.guest(), pair.laptop()).await;
    assert_complete(&pair.push().await);
    assert_eq!(tree(pair.laptop()), tree(pair.guest()));
    assert!(pair.guest().join("link").is_symlink());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_local_directory_with_ignored_content_stays_and_is_reported() {
    let pair = Pair::new();
    replace_directories(&pair, pair.laptop(), pair.guest()).await;
    for _ in 0..2 {
        let report = pair.pull().await;
        assert_eq!(failed(&report), ["large", "link", "small"], "{report:?}");
        assert!(report.only_there && report.unsettled.is_empty(), "{report:?}");
    }
    for name in ["large", "link", "small"] {
        assert_eq!(read(&pair.laptop().join(name).join("a/b/node_modules/dep")), "ignored");
        fs::remove_dir_all(pair.laptop().join(name)).unwrap();
    }
    assert_complete(&pair.pull().await);
    assert_eq!(tree(pair.laptop()), tree(pair.guest()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_path_keeps_its_spelling_while_the_kernel_remembers_the_old_file() {
    let Some(mount) = Mount::new(FileSystem::Ntfs) else { return };
    let pair = Pair::on(&mount);
    write(&pair.guest().join("Notes"), "a file");
    let live = pair.start_session(pair.opener());
    barrier(&live.handle(), Direction::Down).await;
    assert_eq!(read(&pair.laptop().join("notes")), "a file");
    fs::remove_file(pair.guest().join("Notes")).unwrap();
    write(&pair.guest().join("Notes/today"), "text");
    for _ in 0..3 {
        assert_complete(&barrier(&live.handle(), Direction::Down).await);
        assert_eq!(paths(pair.guest()), ["Notes", "Notes/today"]);
    }
    live.end().await;
}
