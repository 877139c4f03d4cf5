//! Decisions on lookups, connections and requests.

use towline_policy::Verdict::{Allow, Ask, Deny};
use towline_policy::{Host, Inspect, Origin, Request, Rules};
use towline_proto::v1::SandboxAccess;

use crate::{access, allowance, connect, lookup, request, rules, section};

const CORP: &str = r#"
allow = ["*.corp.example", "db.example:5432", "192.0.2.0/24", "public.storage.example"]
deny = ["hr.corp.example", "*.corp.example:23", "192.0.2.9"]
ask = ["*.storage.example"]
http = [{ host = "api.corp.example", methods = ["get"], path = "/repos/acme/**" }]
"#;

#[test]
fn a_connection_names_its_rule_and_the_command_that_allows_it() {
    let rules = rules(CORP);
    let edit = "remove the `deny` rule, then run `tow policy apply web FILE`";
    let unlisted = "no rule allows it";
    for (host, port, verdict, rule, hint) in [
        ("a.b.corp.example", 443, Allow, "allow *.corp.example", ""),
        ("corp.example", 443, Deny, unlisted, "tow policy allow box corp.example:443"),
        ("xcorp.example", 443, Deny, unlisted, "tow policy allow box xcorp.example:443"),
        ("HR.Corp.Example.", 443, Deny, "deny hr.corp.example", edit),
        ("a.corp.example", 23, Deny, "deny *.corp.example:23", edit),
        ("db.example", 5432, Allow, "allow db.example:5432", ""),
        ("db.example", 22, Deny, unlisted, "tow policy allow box db.example:22"),
        (
            "a.storage.example",
            1,
            Ask,
            "ask *.storage.example",
            "tow approve box a.storage.example:1",
        ),
        ("public.storage.example", 1, Allow, "allow public.storage.example", ""),
        ("192.0.2.8", 80, Allow, "allow 192.0.2.0/24", ""),
        ("2001:db8::1", 80, Deny, unlisted, "tow policy allow box '[2001:db8::1]:80'"),
    ] {
        let decision = connect(&rules, host, port);
        assert_eq!(
            (decision.verdict, decision.hint("box"), decision.rule),
            (verdict, hint.to_owned(), format!("policy web: {rule}"))
        );
    }
    assert!(connect(&rules, "db.example", 5432).explicit);
    assert!(!connect(&rules, "a.corp.example", 443).explicit);
}

#[test]
fn no_spelling_of_an_address_escapes_a_deny_rule() {
    let rules = rules("allow = ['*']\ndeny = ['192.0.2.0/24']");
    let forms = ["192.0.2.9.", "0xC0.0.2.9", "0300.0.521", "3221225993", "[::ffff:c000:209]"];
    for form in forms.into_iter().chain(["64:ff9b::192.0.2.9", "2002:c000:209::"]) {
        assert_eq!(connect(&rules, form, 80).rule, "policy web: deny 192.0.2.0/24", "{form}");
    }
    assert!(connect(&rules, "198.51.100.1", 80).is_allowed());
    let resolved = |address: &str| {
        rules.decide(Request::Resolved { address: address.parse().unwrap(), port: 80 }, 0).verdict
    };
    assert_eq!([resolved("::ffff:192.0.2.9"), resolved("198.51.100.1")], [Deny, Allow]);
}

#[test]
fn an_address_does_not_evade_the_rules_for_names() {
    let ceiling = section("deny = ['hr.corp.example']");
    let public = SandboxAccess { cluster_ceiling: ceiling, ..SandboxAccess::default() };
    let listed = SandboxAccess { allowances: vec![allowance("192.0.2.1", 0)], ..public.clone() };
    let public = Rules::new(&public).unwrap();
    let listed = Rules::new(&listed).unwrap();
    assert_eq!(connect(&public, "a.example", 80).rule, "policy public");
    assert_eq!(connect(&public, "192.0.2.1", 80).verdict, Deny);
    assert_eq!(connect(&listed, "192.0.2.1", 80).verdict, Allow);
}

#[test]
fn a_name_is_looked_up_only_if_all_documents_allow_one_port() {
    let corp = rules(CORP);
    let hosts =
        ["db.example", "api.corp.example", "a.storage.example", "hr.corp.example", "x.example"];
    assert_eq!(hosts.map(|host| lookup(&corp, host).verdict), [Allow, Allow, Ask, Deny, Deny]);
    for (port, verdict) in [(5432, Allow), (5433, Deny)] {
        let project_ceiling = section(&format!("allow = ['*:{port}']"));
        let rules = Rules::new(&SandboxAccess { project_ceiling, ..access(CORP) }).unwrap();
        assert_eq!(lookup(&rules, "db.example").verdict, verdict);
    }
}

#[test]
fn http_rules_limit_a_host_that_a_wildcard_allows() {
    let corp = rules(CORP);
    assert_eq!(connect(&corp, "api.corp.example", 443).inspect, Inspect::Required);
    assert_eq!(connect(&corp, "www.corp.example", 443).inspect, Inspect::No);
    let allowed = request(&corp, "GET", "api.corp.example", "/repos/acme/a?next=../..");
    assert_eq!(allowed.rule, "policy web: http GET api.corp.example/repos/acme/**");
    assert_eq!(request(&corp, "POST", "api.corp.example", "/repos/acme/a").verdict, Deny);
    let host = Host::parse("api.corp.example").unwrap();
    assert_eq!(
        corp.decide(Request::Connect { host: &host, port: 443, udp: true }, 0).verdict,
        Deny
    );

    let named = rules("allow = ['a.example']\nhttp = [{ host = 'a.example', path = '/x' }]");
    assert!(request(&named, "PUT", "a.example", "/y").is_allowed());
}

fn path_allowed(pattern: &str, path: &str) -> bool {
    let rules = rules(&format!("http = [{{ host = 'a.example', path = '{pattern}' }}]"));
    request(&rules, "GET", "a.example", path).is_allowed()
}

#[test]
fn path_patterns_match_whole_segments() {
    for (pattern, matching, other) in [
        (
            "/a/**",
            &["/a", "/a/", "/a/b/c", "/%61/b", "/a/@x%2fy"][..],
            &["/ab", "/A/b", "/", "/a%2Fb"][..],
        ),
        ("/a/*", &["/a/b", "/a/100%25"], &["/a/", "/a", "/a/b/c", "/a/b%2Fc"]),
        ("/a/**/z", &["/a/z", "/a/b/c/z"], &["/a/z/b", "/a"]),
        ("/x*y*y.gz", &["/xyy.gz", "/x1y2y.gz"], &["/xy.gz", "/x/y/y.gz"]),
        ("/@x%2F*", &["/@x%2fy"], &["/@x/y", "/@z%2fy"]),
        ("/", &["/", "/?a"], &["/a", "*", ""]),
    ] {
        for path in matching.iter().chain(other) {
            assert_eq!(path_allowed(pattern, path), matching.contains(path), "{pattern} {path}");
        }
    }
}

#[test]
fn an_ambiguous_path_matches_only_a_rule_for_all_paths() {
    let long = "x".repeat(9000);
    for rest in [
        "../b",
        "..",
        "./b",
        "%2e%2E/b",
        ".%2e/b",
        "..%2fb",
        "x%2F..%2F..%2Fb",
        "%252e%252e/b",
        "..\\b",
        "..%5cb",
        "..;/b",
        "x;y",
        "..%3B/b",
        "/b",
        "%2Fb",
        "..%20/b",
        "%c0%ae%c0%ae/b",
        "x%00",
        "x%0a",
        "x#y",
        "%",
        "%u002e",
        &long,
    ] {
        let path = format!("/a/{rest}");
        assert!(!path_allowed("/a/**", &path), "{path}");
        assert!(path_allowed("/**", &path), "{path}");
    }
}

#[test]
fn allowances_extend_the_policy_and_answer_questions_but_not_ceilings() {
    let rules = Rules::new(&SandboxAccess {
        cluster_ceiling: section("allow = ['*.example']\nask = ['ask.example', '*.test']"),
        project_ceiling: section("deny = ['bad.example']"),
        allowances: vec![allowance("*.example", 0), allowance("a.invalid", 0)],
        ..access(&CORP.replace("allow = [", "allow = ['a.test', "))
    })
    .unwrap();
    for (host, verdict, origin) in [
        ("new.example", Allow, Origin::Allowance),
        ("a.storage.example", Allow, Origin::Allowance),
        ("ask.example", Allow, Origin::Allowance),
        ("a.test", Ask, Origin::ClusterCeiling),
        ("b.test", Deny, Origin::Policy),
        ("hr.corp.example", Deny, Origin::Policy),
        ("bad.example", Deny, Origin::ProjectCeiling),
        ("a.invalid", Deny, Origin::ClusterCeiling),
    ] {
        let decision = connect(&rules, host, 443);
        assert_eq!((decision.verdict, decision.origin), (verdict, origin), "{host}");
    }
}

#[test]
fn a_ceiling_keeps_its_http_rules_and_an_empty_list_allows_nothing() {
    let under = |ceiling: &str| {
        let allowances = vec![allowance("a.example", 0)];
        let cluster_ceiling = section(ceiling);
        Rules::new(&SandboxAccess { cluster_ceiling, allowances, ..SandboxAccess::default() })
            .unwrap()
    };
    let read_only = under("http = [{ host = 'a.example', methods = ['GET'] }]");
    assert_eq!(connect(&read_only, "a.example", 443).inspect, Inspect::Required);
    assert_eq!(
        ["GET", "PUT"].map(|m| request(&read_only, m, "a.example", "/").verdict),
        [Allow, Deny]
    );
    assert_eq!(connect(&under("allow = []"), "a.example", 443).verdict, Deny);
    assert_eq!(connect(&under(""), "a.example", 443).verdict, Allow);
}

#[test]
fn built_in_policies_ignore_documents_and_a_missing_one_allows_nothing() {
    let named = |policy: &str, allowances| {
        let access =
            SandboxAccess { policy: policy.into(), allowances, ..SandboxAccess::default() };
        Rules::new(&access).unwrap()
    };
    assert!(named("", vec![]).is_unrestricted());
    assert_eq!(connect(&named("public", vec![]), "192.0.2.1", 80).rule, "policy public");
    for rules in [named("none", vec![allowance("*", 0)]), Rules::closed()] {
        let decision = lookup(&rules, "a.example");
        assert_eq!((decision.verdict, decision.rule.as_str()), (Deny, "policy none"));
    }
    let dev = Rules::new(&SandboxAccess { policy: "dev".into(), ..access("allow = ['*']") });
    for rules in [dev.unwrap(), named("gone", vec![])] {
        assert_eq!(connect(&rules, "a.example", 443).verdict, Deny);
    }
}
