//! A reader that is used again gives the same settings as git.

use std::fs;
use std::process::Command;

use proptest::prelude::*;

use super::*;

/// Files in the git directory. The first one is the repository's configuration.
const FILES: [&str; 3] = ["config", "first", "more/second"];

const TEXTS: [&str; 8] = [
    "",
    "[core]\nignoreCase = true\n",
    "[core]\nhooksPath = hooks\n",
    "[core]\nexcludesFile = ignored\n",
    "[include]\npath = more/second\n",
    "[includeIf \"gitdir:/\"]\npath = more/second\n",
    "[includeIf \"onbranch:other\"]\npath = more/second\n",
    "[user]\nname = Somebody\n",
];

#[derive(Debug, Clone)]
enum Edit {
    Write(&'static str, &'static str),
    Remove(&'static str),
    Switch(&'static str),
}

fn edit() -> impl Strategy<Value = Edit> {
    let texts = prop::sample::select(&TEXTS[..]);
    prop_oneof![
        6 => (prop::sample::select(&FILES[..]), texts).prop_map(|(file, text)| Edit::Write(file, text)),
        1 => prop::sample::select(&FILES[1..]).prop_map(Edit::Remove),
        1 => prop::sample::select(vec!["main", "other"]).prop_map(Edit::Switch),
    ]
}

fn repository(top: &Path) -> Worktree {
    assert!(Command::new("git").args(["init", "--quiet"]).arg(top).status().unwrap().success());
    fs::create_dir(top.join(".git/more")).unwrap();
    Worktree::around(top).unwrap().unwrap()
}

fn apply(worktree: &Worktree, edit: &Edit) {
    let directory = &worktree.git_directory;
    match edit {
        Edit::Write("config", text) => {
            fs::write(worktree.config(), format!("{text}[include]\npath = first\n")).unwrap();
        }
        Edit::Write(file, text) => fs::write(directory.join(file), text).unwrap(),
        Edit::Remove(file) => drop(fs::remove_file(directory.join(file))),
        Edit::Switch(branch) => {
            fs::write(directory.join("HEAD"), format!("ref: refs/heads/{branch}\n")).unwrap();
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn every_edit_of_the_configuration_is_noticed(edits in prop::collection::vec(edit(), 1..12)) {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let scratch = tempfile::tempdir().unwrap();
        let worktree = repository(scratch.path());
        let read = |reader: &mut SettingsReader| runtime.block_on(reader.read(Some(&worktree))).unwrap();

        let mut reader = SettingsReader::default();
        for edit in &edits {
            apply(&worktree, edit);
            let expected = read(&mut SettingsReader::default());
            for _ in 0..2 {
                prop_assert_eq!(&read(&mut reader), &expected);
            }
        }
    }
}

#[tokio::test]
async fn an_unchanged_configuration_is_not_read_by_git_again() {
    let scratch = tempfile::tempdir().unwrap();
    let worktree = repository(scratch.path());
    apply(&worktree, &Edit::Write("config", TEXTS[1]));
    let mut reader = SettingsReader::default();
    for _ in 0..2 {
        reader.read(Some(&worktree)).await.unwrap();
    }

    // Git would not give this answer.
    reader.latest.as_mut().unwrap().settings.precompose = true;

    assert!(reader.read(Some(&worktree)).await.unwrap().precompose);
}
