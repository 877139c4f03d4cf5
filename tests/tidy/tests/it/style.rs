//! The rules for Rust code that neither the compiler nor clippy knows.

use towline_tidy::imports::read_sources;
use towline_tidy::style::{Breach, breaches};
use towline_tidy::workspace_root;

const FOLDERS: [&str; 10] = [
    "proto",
    "lib",
    "sdk",
    "control-plane",
    "node-agent",
    "client",
    "terraform",
    "packaging",
    "tests",
    "benches",
];

fn sources() -> Vec<(String, String)> {
    let of_folder = |folder: &str| {
        let sources = read_sources(&workspace_root().join(folder)).expect("readable sources");
        sources
            .into_iter()
            .map(|(file, text)| (format!("{folder}/{file}"), text))
            .collect::<Vec<_>>()
    };
    let is_written = |file: &str| !file.contains("/generated/") && !file.contains("/target/");
    FOLDERS.into_iter().flat_map(of_folder).filter(|(file, _)| is_written(file)).collect()
}

fn is_test(file: &str) -> bool {
    file.contains("tests/") || file.ends_with("tests.rs") || file.starts_with("benches/")
}

/// Returns what to do about a breach, unless the file may have it.
fn advice(file: &str, breach: Breach) -> Option<&'static str> {
    match breach {
        Breach::MatchesState => {
            let may = file.starts_with("node-agent/") || file.starts_with("proto/src/lifecycle");
            (!may && !is_test(file)).then_some("match on `Lifecycle` instead")
        }
        Breach::WritesDesired => {
            let is_checked = file.starts_with("control-plane/core/src/") && !is_test(file);
            (is_checked && !file.ends_with("sandboxes/desired.rs")).then_some("use `write_desired`")
        }
        Breach::PackedLet => Some("use one `let` for each value"),
        Breach::BoxedAwait => Some("await it directly, or say in a comment why it needs a box"),
    }
}

#[test]
fn the_code_follows_the_rules() {
    let mut problems = Vec::new();
    for (file, text) in sources() {
        for (line, breach) in breaches(&text).unwrap_or_else(|error| panic!("{file}: {error}")) {
            problems.extend(advice(&file, breach).map(|advice| format!("{file}:{line}: {advice}")));
        }
    }
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
}

#[test]
fn each_form_of_a_breach_is_found() {
    use Breach::{BoxedAwait, MatchesState, PackedLet, WritesDesired};
    for (code, expected) in [
        ("match p { Phase::Running => {} _ => {} }", Some(MatchesState)),
        ("if let (_, Some(v1::Desired::Deleted)) = p {}", Some(MatchesState)),
        ("let _ = p != Some(Phase::Lost);", None),
        ("let _ = matches!(p, Phase::Lost | Phase::Gone);", Some(MatchesState)),
        ("let _ = [Phase::Lost].contains(&p);", Some(MatchesState)),
        ("request(v1::Desired::Stopped, Phase::from_str_name(p) == q);", None),
        ("let _ = matches!(p, Desired::OfAnotherModule);", None),
        ("mod tests { fn f() { let _ = matches!(p, Phase::Lost); } }", None),
        ("sandbox.set_desired(new);", Some(WritesDesired)),
        ("record.sandbox.desired = 1;", Some(WritesDesired)),
        ("let (a, mut b): (u8, u8) = (1, 2);", Some(PackedLet)),
        ("let (a, b) = pair(); let (Some(c), 1) = (a, b) else { return };", None),
        ("let _ = Box::pin(f()).await;", Some(BoxedAwait)),
        ("\n// This function is recursive.\nlet _ = Box::pin(f()).await;", None),
    ] {
        let source = format!("use towline_proto::v1::{{self, Phase}}; async fn f() {{ {code} }}");
        let found = breaches(&source).unwrap().pop_first().map(|(_, breach)| breach);
        assert_eq!(found, expected, "{code}");
    }
}
