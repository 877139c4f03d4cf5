//! Ignore rules: both ends agree with git in every repository layout, and unusable rules fail closed.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::process::Stdio;

use super::git::{git, git_command};
use super::support::{Pair, Random, barrier, eventually, read, tree, write};
use crate::Direction;

/// Untracked files that each working tree gets. Every source of rules below matches some of them.
const UNTRACKED: [&str; 12] = [
    "code.rs",
    "a.top",
    "keep.top",
    "deep/b.top",
    "anchored",
    "deep/anchored",
    "a.excluded",
    "a.global",
    "A.GLOBAL",
    "a.inner",
    "build/output",
    "deep/build/output",
];

/// Files that each working tree tracks, although they are ignored or look like secrets.
const TRACKED: [&str; 4] = ["tracked.top", "tracked.inner", "build/tracked.sh", "deep/.env"];

/// Creates a repository with rules in `.gitignore`, in `info/exclude`, and in an included `core.excludesFile`.
fn init(top: &Path, gitignore: &str, options: &[&str], scratch: &Path) {
    write(&top.join(".gitignore"), gitignore);
    git(top, &[&["init", "--quiet"][..], options].concat());
    configure(top, scratch);
    commit(top);
}

fn configure(top: &Path, scratch: &Path) {
    let included = scratch.join("included");
    let excludes = scratch.join("global excludes");
    write(&excludes, "*.global\n!a.excluded\n");
    write(&included, &format!("[core]\nexcludesFile = \"{}\"\n", excludes.display()));
    git(top, &["config", "include.path", included.to_str().unwrap()]);
    let exclude = git(top, &["rev-parse", "--git-path", "info/exclude"]);
    write(&top.join(exclude.trim_end()), "*.excluded\nkeep.top\n");
}

fn commit(directory: &Path) {
    TRACKED.iter().for_each(|name| write(&directory.join(name), name));
    git(directory, &[&["add", "--force"][..], &TRACKED].concat());
    git(directory, &["commit", "--quiet", "--message", "tracked"]);
}

/// Returns the files of a tree, without git's own.
fn files(root: &Path) -> BTreeSet<String> {
    let files = tree(root).into_iter().filter(|(_, what)| what.starts_with("file"));
    let files = files.filter(|(path, _)| path.iter().all(|name| name != ".git"));
    files.map(|(path, _)| path.into_os_string().into_string().unwrap()).collect()
}

/// Returns the paths that `git check-ignore` reports, run in `directory`.
fn check_ignore<'a>(directory: &Path, paths: impl Iterator<Item = &'a String>) -> BTreeSet<String> {
    let mut command = git_command(directory, &["check-ignore", "-z", "--stdin", "--no-index"]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let input: String = paths.map(|path| format!("./{path}\0")).collect();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(matches!(output.status.code(), Some(0 | 1)), "{output:?}");
    let ignored = String::from_utf8(output.stdout).unwrap();
    ignored.split_terminator('\0').map(|path| path[2..].to_owned()).collect()
}

/// Returns those of `paths` that git tracks or does not ignore. `tops` are the working trees,
/// innermost first.
fn according_to_git(folder: &Path, tops: &[&str], paths: &BTreeSet<String>) -> BTreeSet<String> {
    let mut rest = paths.clone();
    let mut synced = BTreeSet::new();
    for top in tops {
        let inside = rest.extract_if(.., |path| path.starts_with(top));
        let inside: Vec<String> = inside.map(|path| path[top.len()..].to_owned()).collect();
        let ignored = check_ignore(&folder.join(top), inside.iter());
        let tracked = git(&folder.join(top), &["ls-files", "-z"]);
        let is_tracked = |path: &String| tracked.split('\0').any(|name| name == path);
        let wanted = inside.iter().filter(|path| is_tracked(path) || !ignored.contains(*path));
        synced.extend(wanted.map(|path| format!("{top}{path}")));
    }
    synced
}

/// Checks the laptop's classification by an upload, then the guest's by deleting and creating files there.
async fn assert_agrees_with_git(pair: &Pair, tops: &[&str], case: &str) {
    let laptop = pair.laptop();
    let guest = pair.guest();
    let in_each_top = |names: &[&str]| -> BTreeSet<String> {
        tops.iter().flat_map(|top| names.iter().map(move |name| format!("{top}{name}"))).collect()
    };
    let untracked = in_each_top(&UNTRACKED);
    untracked.iter().for_each(|path| write(&laptop.join(path), "laptop"));
    let expected = according_to_git(laptop, tops, &files(laptop));
    assert!(expected.is_superset(&in_each_top(&TRACKED)) && !expected.is_superset(&untracked));
    pair.push().await;
    assert_eq!(files(guest), expected, "{case}: upload");

    untracked.iter().for_each(|path| fs::remove_file(laptop.join(path)).unwrap());
    pair.push().await;
    let written = &untracked | &in_each_top(&TRACKED);
    written.iter().for_each(|path| write(&guest.join(path), "sandbox"));
    pair.pull().await;
    let mut downloaded = files(laptop);
    downloaded.retain(|path| read(&laptop.join(path)) == "sandbox");
    assert_eq!(downloaded, &written & &expected, "{case}: download");
}

const OUTER: &str = "*.top\n!keep.top\n/anchored\n/laptop/deep/anchored\nbuild/\n";
const INNER: &str = "*.inner\n/build\n";

#[tokio::test(flavor = "multi_thread")]
async fn index_formats_agree_with_git() {
    let cases: [(&[&str], &[&str]); 6] = [
        (&[], &["config", "core.ignoreCase", "true"]),
        (&[], &["update-index", "--index-version", "4"]),
        (&["--object-format=sha256"], &["status"]),
        (&[], &["update-index", "--split-index"]),
        (&["--object-format=sha256"], &["update-index", "--split-index", "--index-version", "4"]),
        (&[], &["sparse-checkout", "set", "--cone", "--sparse-index", "build", "deep"]),
    ];
    for (options, setup) in cases {
        let pair = Pair::quick();
        let laptop = pair.laptop();
        init(laptop, OUTER, options, laptop.parent().unwrap());
        for name in ["absent/file", "forgotten.top"] {
            write(&laptop.join(name), name);
            git(laptop, &["add", "--force", name]);
        }
        git(laptop, &["commit", "--quiet", "--message", "more"]);
        git(laptop, &["config", "splitIndex.maxPercentChange", "100"]);
        git(laptop, setup);
        // A split index now gets a deletion, a replacement and an addition.
        git(laptop, &["rm", "--quiet", "--cached", "forgotten.top"]);
        for name in ["tracked.top", "added.top"] {
            write(&laptop.join(name), "staged");
            git(laptop, &["add", "--force", name]);
        }
        assert_agrees_with_git(&pair, &[""], &format!("{options:?} {setup:?}")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subdirectory_of_a_repository_agrees_with_git() {
    let pair = Pair::quick();
    let top = pair.laptop().parent().unwrap();
    init(top, OUTER, &[], top);
    write(&pair.laptop().join(".gitignore"), "*.inner\n!b.top\n");
    commit(pair.laptop());
    assert_agrees_with_git(&pair, &[""], "subdirectory").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_linked_worktree_as_the_folder_agrees_with_git() {
    let pair = Pair::quick();
    let scratch = pair.laptop().parent().unwrap();
    let main = scratch.join("main");
    init(&main, OUTER, &[], scratch);
    git(&main, &["worktree", "add", "--quiet", "../laptop"]);
    write(&pair.laptop().join(".gitignore"), OUTER);
    assert_agrees_with_git(&pair, &[""], "linked worktree").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn submodules_nested_repositories_and_worktrees_agree_with_git() {
    let pair = Pair::quick();
    let laptop = pair.laptop();
    let scratch = pair.laptop().parent().unwrap();
    let library = scratch.join("library");
    init(laptop, OUTER, &[], scratch);
    init(&library, INNER, &[], scratch);
    init(&laptop.join("nested"), INNER, &["--object-format=sha256"], scratch);
    git(laptop, &["worktree", "add", "--quiet", "linked"]);
    git(&library, &["worktree", "add", "--quiet", "../laptop/foreign"]);
    // This one is in an ignored directory.
    git(
        laptop,
        &["submodule", "--quiet", "add", "--force", library.to_str().unwrap(), "build/lib"],
    );
    configure(&laptop.join("build/lib"), scratch);
    for (top, rules) in [("linked", OUTER), ("foreign", INNER), ("build/lib", INNER)] {
        write(&laptop.join(top).join(".gitignore"), rules);
    }
    let tops = ["nested/", "linked/", "foreign/", "build/lib/", ""];
    assert_agrees_with_git(&pair, &tops, "nested").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pattern_grammar_agrees_with_git() {
    let names = [
        "a", "b", "1", "a1", "ab", "a.b", "{a,b}", "a,b", "[a", "]", "-", "!a", "#a", "a ", "a\t",
        "\\", "*", "é", "d/a", "d/b.", "d/e/a", "d-a",
    ];
    let written = [
        "{a,b}",
        "a[[:digit:]]",
        "[[:alpha:][:punct:]]",
        "[![:alpha:]]",
        "[[:bogus:]]",
        "[a",
        "[]]",
        "[\\]]",
        "[a-]",
        "[b-a]",
        "d[!x]a",
        "d[/-]a",
        "a\\ ",
        "a  ",
        "a\t",
        "\\!a",
        "\\#a",
        "\\\\",
        "a\\",
        "\\*",
        "??",
        "**",
        "d/**",
        "**/e",
        "d/**/a",
        "d/***/a",
        "/*\n!/d\n/d/e/",
        "*.",
        "\u{feff}a\r\nb\r\n",
        "/",
        "!",
    ];
    let pieces =
        ["a", "b", "d/", "/", "*", "?", "[", "]", "-", "!", "\\", "{", "}", ",", " ", "[:digit:]"];
    let mut random = Random::new(1);
    let generated =
        (0..100).map(|_| (0..=random.below(4)).map(|_| random.one_of(&pieces)).collect());
    let patterns: Vec<String> = written.into_iter().map(String::from).chain(generated).collect();
    let pair = Pair::quick();
    let laptop = pair.laptop();
    git(laptop, &["init", "--quiet"]);
    for (number, pattern) in patterns.iter().enumerate() {
        let directory = laptop.join(number.to_string());
        names.iter().for_each(|name| write(&directory.join(name), ""));
        write(&directory.join(".gitignore"), pattern);
    }
    let listed = git(laptop, &["ls-files", "-z", "--others", "--exclude-standard"]);
    let expected: BTreeSet<String> = listed.split_terminator('\0').map(String::from).collect();
    pair.push().await;
    let uploaded = files(pair.guest());
    let pattern_of =
        |path: &str| &patterns[path.split('/').next().unwrap().parse::<usize>().unwrap()];
    let differing = uploaded.symmetric_difference(&expected);
    let differing: Vec<_> = differing.map(|path| (pattern_of(path), path)).collect();
    assert!(differing.is_empty(), "{differing:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn gitignore_applies_without_a_repository_and_towignore_may_be_utf16() {
    let pair = Pair::quick();
    let laptop = pair.laptop();
    let guest = pair.guest();
    write(&laptop.join(".gitignore"), "*.private\n");
    let utf16 = "\u{feff}secret/\r\n".encode_utf16().flat_map(u16::to_le_bytes);
    fs::write(laptop.join(".towignore"), utf16.collect::<Vec<u8>>()).unwrap();
    for (side, name) in [(laptop, "here"), (guest, "there")] {
        write(&side.join(format!("{name}.private")), "");
        write(&side.join("secret").join(name), "");
        pair.pull().await;
    }
    let common = &files(laptop) & &files(guest);
    assert_eq!(Vec::from_iter(common), [".gitignore", ".towignore"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unusable_ignore_file_stops_the_upload() {
    let large: fn(&Path) = |file| fs::File::create(file).unwrap().set_len(100 << 20).unwrap();
    let binary: fn(&Path) = |file| fs::write(file, b"a\nb\0").unwrap();
    let link: fn(&Path) = |file| symlink("elsewhere", file).unwrap();
    let unreadable: fn(&Path) = |file| {
        write(file, "private\n");
        fs::set_permissions(file, fs::Permissions::from_mode(0o200)).unwrap();
    };
    let mut cases = vec![
        ("laptop/.towignore", large, "larger than the limit of 1 MiB"),
        ("laptop/sub/.gitignore", large, "larger than the limit of 1 MiB"),
        (".gitignore", large, "larger than the limit of 1 MiB"),
        (".git/info/exclude", large, "larger than the limit of 1 MiB"),
        ("global excludes", large, "larger than the limit of 1 MiB"),
        ("laptop/.towignore", binary, "not valid text at line 2"),
        (".gitignore", binary, "not valid text at line 2"),
        ("laptop/.towignore", link, "not a regular file"),
    ];
    if !rustix::process::geteuid().is_root() {
        cases.push(("laptop/sub/.gitignore", unreadable, "cannot be read"));
    }
    for (name, spoil, problem) in cases {
        let pair = Pair::quick();
        let top = pair.laptop().parent().unwrap();
        git(top, &["init", "--quiet"]);
        configure(top, top);
        write(&pair.laptop().join("sub/private"), "");
        spoil(&top.join(name));
        let error = pair.attempt(Direction::Up, pair.opener()).await.unwrap_err();
        let error = format!("{error:#}");
        assert!(error.contains(name.trim_start_matches("laptop/")), "{error}");
        assert!(error.contains(problem) && error.len() < 400, "{error}");
        assert_eq!(files(pair.guest()), BTreeSet::new());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unusable_ignore_file_from_the_sandbox_can_be_corrected_here() {
    let pair = Pair::quick();
    let laptop = pair.laptop();
    let guest = pair.guest();
    write(&laptop.join(".gitignore"), "private\n");
    write(&laptop.join("private"), "");
    pair.push().await;
    write(&guest.join(".gitignore"), "\0");
    drop(pair.attempt(Direction::Down, pair.opener()).await);
    assert!(pair.attempt(Direction::Up, pair.opener()).await.is_err());
    write(&laptop.join(".gitignore"), "/private\n");
    pair.push().await;
    assert_eq!(read(&guest.join(".gitignore")), "/private\n");
    assert!(!guest.join("private").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sandbox_cannot_escape_the_rules_by_changing_the_layout() {
    let pair = Pair::quick();
    let laptop = pair.laptop();
    let guest = pair.guest();
    let top = laptop.parent().unwrap();
    write(&top.join(".gitignore"), "*.private\n");
    git(top, &["init", "--quiet"]);
    write(&laptop.join("nested/rules"), "*.configured\n");
    git(&laptop.join("nested"), &["init", "--quiet"]);
    git(&laptop.join("nested"), &["config", "core.excludesFile", "rules"]);
    write(&laptop.join("nested/.git/info/exclude"), "*.excluded\n");
    let private = ["a.private", "sub/a.private", "nested/a.excluded", "nested/a.configured"];
    private.iter().chain(&["sub/code"]).for_each(|name| write(&laptop.join(name), ""));
    pair.push().await;
    let is_safe = async || {
        pair.pull().await;
        pair.push().await;
        assert_eq!(Vec::from_iter(files(guest)), ["nested/rules", "sub/code"]);
    };
    git(guest, &["init", "--quiet"]);
    git(&guest.join("sub"), &["init", "--quiet"]);
    write(&guest.join("nested/.git/HEAD"), "invalid");
    is_safe().await;
    write(&guest.join("nested/.git/info/exclude"), "");
    write(&guest.join("nested/rules"), "");
    is_safe().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rules_and_index_above_the_folder_are_followed_during_a_session() {
    let pair = Pair::quick();
    let laptop = pair.laptop();
    let guest = pair.guest();
    let top = laptop.parent().unwrap();
    git(top, &["init", "--quiet"]);
    write(&laptop.join(".towignore"), "/never.out\n");
    let live = pair.start_session(pair.opener());
    barrier(&live.handle(), Direction::Up).await;
    write(&top.join(".gitignore"), "*.out\n");
    let names = ["tracked.out", "never.out", "ignored.out"];
    names.iter().for_each(|name| write(&laptop.join(name), ""));
    git(laptop, &["add", "--force", "tracked.out", "never.out"]);
    barrier(&live.handle(), Direction::Up).await;
    assert_eq!(Vec::from_iter(files(guest)), [".towignore", "tracked.out"]);
    write(&guest.join("built.out"), "");
    write(&guest.join("tracked.out"), "edited");
    eventually("the edit arrives", || read(&laptop.join("tracked.out")) == "edited").await;
    barrier(&live.handle(), Direction::Down).await;
    assert!(!laptop.join("built.out").exists());
    live.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repository_that_ignores_the_whole_folder_does_not_empty_it() {
    for (rules, expected) in
        [("*\n", &["a.private", "code"][..]), ("laptop/\n*.private\n", &["code"][..])]
    {
        let pair = Pair::quick();
        let top = pair.laptop().parent().unwrap();
        git(top, &["init", "--quiet"]);
        write(&top.join(".gitignore"), rules);
        ["a.private", "code"].iter().for_each(|name| write(&pair.laptop().join(name), ""));
        pair.push().await;
        assert_eq!(Vec::from_iter(files(pair.guest())), expected);
    }
}
