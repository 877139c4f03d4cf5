//! Imports within each checked crate run one way, and the checker finds planted violations.

use towline_tidy::imports::{Rule, TABLE, check, read_sources};
use towline_tidy::workspace_root;

const LAYERED: &[Rule] = &[Rule::Layers(&["top", "middle", "bottom"]), Rule::NoRootItems];

/// Checks a crate of three empty modules plus one file with this text.
fn violations(rules: &[Rule], file: &str, text: &str) -> Vec<String> {
    let files = [("top.rs", ""), ("middle.rs", ""), ("bottom.rs", ""), ("compat.rs", "")];
    let sources: Vec<_> = files
        .into_iter()
        .chain([(file, text)])
        .map(|(file, text)| (file.to_owned(), text.to_owned()))
        .collect();
    check(&sources, rules).iter().map(ToString::to_string).collect()
}

#[test]
fn imports_run_one_way() {
    for (src, rules) in TABLE {
        let sources = read_sources(&workspace_root().join(src)).expect("readable sources");
        assert!(!sources.is_empty(), "{src} has no sources");
        let found: Vec<_> = check(&sources, rules).iter().map(|it| format!("{src}/{it}")).collect();
        assert!(found.is_empty(), "\n{}", found.join("\n"));
    }
}

#[test]
fn an_upward_import_is_found_in_every_form() {
    for (file, text) in [
        ("middle.rs", "use crate::top::Item;"),
        ("middle.rs", "use crate::{bottom::{a, b}, top::Item,};"),
        ("middle.rs", "fn f<'a>(_: &'a str) { let _ = ('\"', '\\'', \"\\\\\"); crate::top::f() }"),
        ("middle.rs", "use super::top;"),
        ("middle.rs", "mod tests { use super::super::top; }"),
        ("middle.rs", "mod tests { fn f() {} } use super::top;"),
        ("middle/mod.rs", "use super::top;"),
        ("middle/inner.rs", "use super::super::{bottom, top};"),
    ] {
        let expected = format!("{file}:2: `middle` imports `top`, which is a higher layer");
        assert_eq!(violations(LAYERED, file, &format!("\n{text}")), [expected], "{text}");
    }
}

#[test]
fn permitted_imports_comments_and_literals_are_accepted() {
    for (file, text) in [
        ("middle.rs", "use crate::{bottom::{self, top}, middle::Item};"),
        ("middle.rs", "pub(crate) fn f() {} pub(super) fn g() {} mod tests { use super::*; }"),
        (
            "middle.rs",
            "// crate::top\n/* crate::top */ f(\"\\\" crate::top\", r#\"\" crate::top\"#);",
        ),
        ("middle.rs", "pub use crate::compat::Old;"),
        ("middle/inner.rs", "use super::top;"),
        ("compat.rs", "pub use crate::top::*; use crate::item;"),
        ("lib.rs", "pub use crate::top::Item;"),
    ] {
        assert_eq!(violations(LAYERED, file, text), [""; 0], "{text}");
    }
}

#[test]
fn an_import_from_the_crate_root_is_found() {
    let found = violations(LAYERED, "bottom.rs", "fn f() { crate::chain(); }\nuse super::*;");
    let expected = [
        "bottom.rs:1: `bottom` imports `chain` from lib.rs",
        "bottom.rs:2: `bottom` imports `*` from lib.rs",
    ];
    assert_eq!(found, expected);
}

#[test]
fn a_module_without_a_layer_is_found() {
    assert_eq!(violations(LAYERED, "new.rs", "").len(), 1);
}

#[test]
fn a_restricted_module_is_imported_only_by_its_importers() {
    let rules = [Rule::Restricted { modules: &["top"], importers: &["middle"] }];
    assert_eq!(violations(&rules, "middle.rs", "use crate::top;"), [""; 0]);
    let found = violations(&rules, "bottom.rs", "use crate::top;");
    assert_eq!(found, ["bottom.rs:1: `bottom` may not import `top`"]);
}

#[test]
fn a_child_does_not_import_its_sibling() {
    let rules = [Rule::SeparateChildren("top")];
    for (file, text) in [
        ("top/run.rs", "use super::exec::finish;"),
        ("top/run.rs", "use crate::{bottom, top::{exec as other}};"),
        ("top/run/plan.rs", "fn f() { super::super::exec::finish() }"),
    ] {
        let expected = format!("{file}:1: `top::run` may not import `top::exec`");
        assert_eq!(violations(&rules, file, text), [expected], "{text}");
    }
    assert_eq!(violations(&rules, "top/run/plan.rs", "use super::{Args, other};"), [""; 0]);
}

#[test]
fn a_cycle_is_found_through_parents_children_and_siblings() {
    let sources = [
        ("a.rs", "mod b; fn f() { b::g() }"),
        ("a/b.rs", "use crate::c::{self, Item};"),
        ("c.rs", "use super::a::f;"),
        ("declared.rs", "mod only; use crate::a;"),
        ("declared/only.rs", "use super::Item;"),
    ];
    let sources = sources.map(|(file, text)| (file.to_owned(), text.to_owned()));
    assert_eq!(check(&sources, &[Rule::CycleAtMost(3)]), []);
    let found = check(&sources, &[Rule::CycleAtMost(1)]);
    let found: Vec<_> = found.iter().map(ToString::to_string).collect();
    assert_eq!(found, ["a.rs:1: more than 1 files import each other: a.rs, a/b.rs, c.rs"]);
}
