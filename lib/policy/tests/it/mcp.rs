//! The `[mcp]` section, and the destinations that a sandbox's rules cover.

use towline_policy::{Document, Pattern, Rules};
use towline_proto::v1::SandboxAccess;

fn rules(document: &str, ceiling: &str) -> Rules {
    let access = SandboxAccess {
        policy: "web".into(),
        document: document.into(),
        project_ceiling: ceiling.into(),
        ..Default::default()
    };
    Rules::new(&access).expect("valid documents")
}

#[test]
fn deny_wins_and_a_denied_tool_leaves_its_server_usable() {
    let rules = rules("[mcp]\ndeny = ['shell', '*/*delete*']", "");
    assert!(!rules.decide_mcp("shell", None).allowed);
    assert!(rules.decide_mcp("git", None).allowed);
    assert!(rules.decide_mcp("git", Some("log")).allowed);
    assert_eq!(rules.decide_mcp("git", Some("branch_delete")).rule, "policy web: deny */*delete*");
}

#[test]
fn only_a_named_server_is_granted_and_only_its_named_tools() {
    let rules = rules("[mcp]\nallow = ['github/get_*', '*']", "");
    assert!(rules.decide_mcp("github", Some("get_issue")).is_granted);
    assert!(!rules.decide_mcp("github", Some("merge")).allowed);
    let other = rules.decide_mcp("git", Some("log"));
    assert!(other.allowed && !other.is_granted);
}

#[test]
fn a_ceiling_narrows_and_grants_nothing() {
    let ceiling = "[mcp]\nallow = ['git']";
    assert!(!rules("[mcp]\nallow = ['github']", ceiling).decide_mcp("github", None).allowed);
    let git = rules("", ceiling).decide_mcp("git", None);
    assert!(git.allowed && !git.is_granted);
    assert!(!rules("[mcp]\nallow = []", ceiling).decide_mcp("git", None).allowed);
}

#[test]
fn invalid_patterns_are_located() {
    for pattern in ["", "Git", "git/", "/log", "git/a b"] {
        let error = Document::parse(&format!("[mcp]\ndeny = ['{pattern}']")).unwrap_err();
        assert_eq!((error.line, error.column), (2, 9), "{pattern}");
    }
}

#[test]
fn a_pattern_is_covered_only_if_all_of_it_is_open() {
    let document = "[egress]\nallow = ['*.a.example', '*.b.example', 'c.example:443', 'e.example']\n\
        deny = ['hr.b.example', 'e.example:22', '192.0.2.0/24']\n\
        http = [{ host = 'd.example', methods = ['GET'] }]";
    let rules = rules(document, "");
    let covers = |text: &str| rules.covers(&Pattern::parse(text).unwrap(), 0);
    for open in ["*.a.example", "*.x.a.example:443", "x.b.example", "c.example:443", "e.example:80"]
    {
        assert!(covers(open), "{open}");
    }
    for closed in ["*", "*.example", "*.b.example", "c.example", "d.example:443", "e.example"] {
        assert!(!covers(closed), "{closed}");
    }
    assert_eq!(rules.denied_ranges(), [Pattern::parse("192.0.2.0/24").unwrap()]);
}
