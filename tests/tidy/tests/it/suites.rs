//! Checks that every test belongs to a suite of `tests/suites.toml`.
//!
//! The gate takes every Rust test that is not ignored, and the short form of every scenario. The
//! runner, which can list the Rust tests, also checks that each pattern matches one.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use toml::{Table, Value};
use towline_tidy::workspace_root;

fn read(path: impl AsRef<Path>) -> String {
    fs::read_to_string(workspace_root().join(path)).expect("a text file")
}

fn suites() -> Table {
    let mut document: Table = read("tests/suites.toml").parse().expect("TOML");
    document.remove("suites").and_then(|suites| suites.try_into().ok()).expect("suites")
}

/// Returns the strings of this key in all suites and shards.
fn strings(suites: &Table, key: &str) -> Vec<String> {
    let shards = suites.values().filter_map(|suite| suite.get("shards")?.as_table());
    let all = suites.values().chain(shards.flat_map(Table::values));
    let values = all.filter_map(|shard| shard.get(key)?.as_array()).flatten();
    values.filter_map(Value::as_str).map(str::to_owned).collect()
}

fn files(folder: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).expect("a folder") {
        let entry = entry.expect("an entry");
        let path = entry.path();
        let is_output = ["target", "node_modules", ".git"].iter().any(|name| path.ends_with(name));
        if entry.file_type().expect("a type").is_dir() && !is_output {
            found.extend(files(&path, extension));
        } else if path.extension().is_some_and(|found| found == extension) {
            found.push(path);
        }
    }
    found
}

/// Returns the classes of a Python module that are long, or have a long test.
fn long_classes(source: &str) -> BTreeSet<&str> {
    let mut found = BTreeSet::new();
    let mut class = "";
    let mut is_marked = false;
    for line in source.lines() {
        if let Some(rest) = line.strip_prefix("class ") {
            class = rest.split(['(', ':']).next().unwrap_or_default();
        }
        if is_marked && !line.trim_start().starts_with('@') {
            found.insert(class);
            is_marked = false;
        }
        is_marked |= line.trim() == "@long_only";
    }
    found
}

#[test]
fn long_classes_are_found() {
    let source = "class A(Case):\n    @long_only\n    def test(self): ...\nclass B:\n@long_only\n@other\nclass C:\n";
    assert_eq!(Vec::from_iter(long_classes(source)), ["A", "C"]);
}

#[test]
fn every_long_scenario_belongs_to_a_suite() {
    let mut suites = suites();
    suites.remove("gate");
    let selections = strings(&suites, "scenarios");
    for path in files(&workspace_root().join("tests/scenarios"), "py") {
        let module = path.file_stem().unwrap().to_str().unwrap();
        for class in long_classes(&read(&path)) {
            let selects = |selection: &String| {
                let words: Vec<&str> = selection.split(' ').collect();
                words[0] == module && (words.len() == 1 || words.contains(&class))
            };
            assert!(selections.iter().any(selects), "add `{module} {class}` to tests/suites.toml");
        }
    }
}

#[test]
fn every_ignored_rust_test_names_its_suite() {
    let suites = suites();
    for path in files(&workspace_root(), "rs") {
        for line in read(&path).lines().map(str::trim).filter(|line| line.starts_with("#[ignore")) {
            let names = |suite| line == format!("#[ignore = \"runs in the suite {suite}\"]");
            assert!(
                suites.keys().any(names),
                "{path:?}: the reason is not `runs in the suite NAME`"
            );
        }
    }
}

#[test]
fn every_script_is_called() {
    let scripts = files(&workspace_root().join("tests"), "sh");
    let commands = read("Makefile") + &strings(&suites(), "run").join("\n");
    for script in scripts.iter().filter(|script| script.ends_with("run.sh")) {
        let name = script.strip_prefix(workspace_root()).unwrap().to_str().unwrap();
        assert!(commands.contains(name), "add `{name}` to tests/suites.toml");
    }
    let words: BTreeSet<&str> = commands.split_whitespace().collect();
    for line in read("tests/system/vfio/parts.sh").lines() {
        if let Some((part, _)) = line.strip_prefix("part_").and_then(|rest| rest.split_once('(')) {
            // That part is an interactive shell.
            assert!(part == "shell" || words.contains(part), "add `{part}` to the suite vfio");
        }
    }
}
