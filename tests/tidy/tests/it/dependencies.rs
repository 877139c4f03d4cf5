//! Checks the dependency rules of docs/internals/crates.md, and that the cores depend on no runtime.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use serde_json::Value;
use towline_tidy::dependencies::{
    FOLDERS, FORBIDDEN_IN_LIBRARIES, FORBIDDEN_IN_SANS_IO, LIBRARIES, SANS_IO, TABLE,
};
use towline_tidy::workspace_root;

fn metadata() -> Value {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version", "1", "--locked"])
        // Tests are offline, and the crates of other platforms have not been downloaded.
        .args(["--filter-platform", "x86_64-unknown-linux-gnu"])
        .current_dir(workspace_root())
        .output()
        .expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).expect("cargo metadata prints JSON")
}

fn packages(metadata: &Value) -> impl Iterator<Item = &Value> {
    metadata["packages"].as_array().expect("packages").iter()
}

fn name(value: &Value) -> &str {
    value["name"].as_str().expect("a name")
}

#[test]
fn crates_have_only_allowed_dependencies() {
    let metadata = metadata();
    let mut seen = BTreeSet::new();
    for package in packages(&metadata).filter(|p| p["source"].is_null()) {
        let row = TABLE.iter().find(|row| row.0 == name(package));
        let Some((crate_name, folder, allowed)) = row else {
            panic!("{} is not in the dependency table", name(package));
        };
        seen.insert(*crate_name);
        let manifest = package["manifest_path"].as_str().expect("a path");
        assert!(manifest.ends_with(&format!("/{folder}/Cargo.toml")), "{crate_name}: {manifest}");
        for dependency in package["dependencies"].as_array().expect("dependencies") {
            let other = name(dependency);
            let ours = other.starts_with("towline-") && dependency["kind"].is_null();
            if ours && !allowed.contains(&"*") {
                assert!(allowed.contains(&other), "{crate_name} may not depend on {other}");
            }
        }
    }
    let table: BTreeSet<_> = TABLE.iter().map(|row| row.0).collect();
    assert_eq!(seen, table, "the table names crates that do not exist");
}

#[test]
fn the_table_lets_no_program_import_another() {
    let top_folder = |name: &str| {
        let (_, folder, _) = TABLE.iter().find(|row| row.0 == name).expect("a crate of the table");
        folder.split('/').next().expect("a folder")
    };
    for (name, _, allowed) in TABLE {
        let own = top_folder(name);
        let Some((_, others)) = FOLDERS.iter().find(|(folder, _)| *folder == own) else {
            assert!(["tests", "benches", "packaging"].contains(&own), "add `{own}` to FOLDERS");
            continue;
        };
        for dependency in *allowed {
            let folder = top_folder(dependency);
            assert!(folder == own || others.contains(&folder), "{name} may not use {dependency}");
        }
    }
}

#[test]
fn libraries_leave_arguments_and_error_reports_to_programs() {
    let metadata = metadata();
    for library in LIBRARIES {
        let package = packages(&metadata).find(|package| name(package) == *library);
        let all = package.expect("the crate exists")["dependencies"].as_array().expect("a list");
        for other in all.iter().filter(|dependency| dependency["kind"].is_null()).map(name) {
            assert!(!FORBIDDEN_IN_LIBRARIES.contains(&other), "{library} may not use {other}");
        }
    }
}

/// Returns the names of `root` and all crates that it depends on, dev-dependencies aside.
fn reachable_from<'a>(metadata: &'a Value, root: &str) -> BTreeSet<&'a str> {
    let names: BTreeMap<&str, &str> =
        packages(metadata).map(|p| (p["id"].as_str().expect("an id"), name(p))).collect();
    let mut edges: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for node in metadata["resolve"]["nodes"].as_array().expect("nodes") {
        let normal = node["deps"].as_array().expect("deps").iter().filter(|dep| {
            dep["dep_kinds"].as_array().expect("kinds").iter().any(|kind| kind["kind"].is_null())
        });
        let to = normal.map(|dep| dep["pkg"].as_str().expect("an id")).collect();
        edges.insert(node["id"].as_str().expect("an id"), to);
    }
    let start = names.iter().find(|(_, name)| **name == root).expect("the crate exists").0;
    let mut seen = BTreeSet::new();
    let mut queue = vec![*start];
    while let Some(id) = queue.pop() {
        if seen.insert(id) {
            queue.extend(&edges[id]);
        }
    }
    seen.into_iter().map(|id| names[id]).collect()
}

#[test]
fn sans_io_crates_depend_on_no_runtime() {
    let metadata = metadata();
    for core in SANS_IO {
        let reachable = reachable_from(&metadata, core);
        for forbidden in FORBIDDEN_IN_SANS_IO {
            assert!(!reachable.contains(forbidden), "{core} reaches {forbidden}");
        }
    }
}

#[test]
fn libraries_depend_on_no_terminal_crates_and_rpc_on_no_quic() {
    let metadata = metadata();
    for (library, forbidden) in [
        ("towline-sdk", ["clap", "indicatif"]),
        ("towline-sync", ["clap", "indicatif"]),
        ("towline-daemon", ["clap", "indicatif"]),
        ("towline-rpc", ["quinn", "quinn-proto"]),
    ] {
        let reachable = reachable_from(&metadata, library);
        for forbidden in forbidden {
            assert!(!reachable.contains(forbidden), "{library} reaches {forbidden}");
        }
    }
}

#[test]
fn every_dependency_is_pinned_in_the_workspace_with_its_features_off() {
    let text = std::fs::read_to_string(workspace_root().join("Cargo.toml")).expect("Cargo.toml");
    let section = text.split("[workspace.dependencies]").nth(1).expect("the section");
    let section = section.split("\n[").next().expect("its end");
    for line in section.lines().filter(|line| line.contains(" = ") && !line.starts_with("towline-"))
    {
        assert!(line.contains("default-features = false"), "features are off by default: {line}");
    }
    let metadata = metadata();
    for package in packages(&metadata).filter(|p| p["source"].is_null()) {
        assert_eq!(package["license"], "Apache-2.0", "{}", name(package));
        let path = package["manifest_path"].as_str().expect("a path");
        let manifest = std::fs::read_to_string(path).expect("a manifest");
        assert!(manifest.contains("[lints]\nworkspace = true"), "{path} does not take our lints");
        let versions = manifest.lines().filter(|l| l.contains("version = \"")).collect::<Vec<_>>();
        assert!(versions.is_empty(), "{path}: versions belong into the workspace: {versions:?}");
    }
}
