//! Only the SDK and the protocol gain public Rust API.

use std::collections::BTreeSet;
use std::fs;

use towline_tidy::api::{Exports, MARK, STABLE, released, unmarked};
use towline_tidy::workspace_root;

/// Returns the name and the exports of each library that users could depend on.
fn libraries() -> Vec<(String, Exports)> {
    let root = workspace_root();
    let manifest = |dir: &str| -> toml::Table {
        let text = fs::read_to_string(root.join(dir).join("Cargo.toml")).expect("a manifest");
        text.parse().expect("valid TOML")
    };
    let workspace = manifest(".");
    let members = workspace["workspace"]["members"].as_array().expect("a list of members");
    let mut libraries = Vec::new();
    for dir in members.iter().filter_map(toml::Value::as_str) {
        let lib = root.join(dir).join("src/lib.rs");
        if lib.exists() && !["tests", "benches"].iter().any(|folder| dir.starts_with(folder)) {
            let name = manifest(dir)["package"]["name"].as_str().expect("a name").replace('-', "_");
            let exports = Exports::of(&name, &lib).expect("readable sources");
            libraries.push((name, exports));
        }
    }
    libraries
}

#[test]
fn released_paths_remain_and_new_ones_are_marked_as_internal() {
    let compat = workspace_root().join("tests/compat/src");
    let all = released(&compat).expect("readable lists");
    // The compiler cannot check a generic method without a call, so this list is checked here.
    let generic = released(&compat.join("release_85e693a1/generic")).expect("readable lists");
    let mut problems = Vec::new();
    for (name, exports) in libraries() {
        let paths = exports.paths();
        let own = generic.iter().filter(|path| path.starts_with(&format!("{name}::")));
        let gone = own.filter(|path| !paths.contains(path.as_str()));
        problems.extend(gone.map(|path| format!("`{path}` was released: keep it in `compat.rs`")));
        if !STABLE.contains(&name.as_str()) {
            problems.extend(unmarked(&exports, &all).iter().map(|export| {
                let (file, line) = &export.place;
                format!("{}:{line}: `{}` is new: add `{MARK}`", file.display(), export.path)
            }));
        }
    }
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
}

#[test]
fn a_new_item_is_found_however_it_is_exported() {
    let source = format!(
        "pub mod open {{ pub fn old() {{}} pub fn new() {{}} pub(crate) fn private() {{}} }}
        mod closed {{ pub struct Old; pub struct Renamed; pub mod all {{ pub const GLOB: u8 = 0; }} }}
        mod methods {{ use super::*; impl Old {{ pub fn old() {{}} pub fn new() {{}} fn own() {{}} }} }}
        pub use closed::{{Old, Renamed as New, all::*}};
        #[doc(hidden)]
        pub fn only_hidden() {{}}
        {MARK}
        pub mod internal {{ pub struct Inner; impl Inner {{ pub fn method() {{}} }} }}
        #[cfg(test)]
        pub fn in_tests() {{}}"
    );
    let root = std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join("planted_api.rs");
    fs::write(&root, source).unwrap();
    let exports = Exports::of("c", &root).unwrap();
    let released = BTreeSet::from(["c::open::old", "c::Old", "c::Old::old"].map(String::from));
    let found: Vec<_> = unmarked(&exports, &released).iter().map(|item| &item.path).collect();
    assert_eq!(found, ["c::open::new", "c::Old::new", "c::New", "c::GLOB", "c::only_hidden"]);
}
