//! Invariants over random documents.

use proptest::prelude::*;
use proptest::sample::select;
use towline_policy::{Decision, Host, Pattern, Request, Rules, Verdict};
use towline_proto::v1::SandboxAccess;

use crate::{allowance, section};

const HOSTS: &[&str] = &["example", "a.example", "b.a.example", "c.example", "192.0.2.1", "::1"];
const PATTERNS: &[&str] =
    &["*", "*.example", "*.a.example", "a.example", "b.a.example", "192.0.2.0/24", "[::1]"];
const PORTS: &[u16] = &[80, 443, 8080];

fn pattern() -> impl Strategy<Value = String> {
    (select(PATTERNS), select(&["", "", ":80", ":443"][..])).prop_map(|(h, p)| format!("{h}{p}"))
}

fn patterns() -> impl Strategy<Value = Vec<String>> {
    prop::collection::vec(pattern(), 0..3)
}

/// Returns a document with this `deny` list.
fn document(deny: Vec<String>) -> impl Strategy<Value = String> {
    (patterns(), patterns(), patterns()).prop_map(move |(allow, ask, http)| {
        let http = http.iter().map(|host| format!("{{ host = {host:?}, path = '/a/**' }},"));
        let http: String = http.collect();
        section(&format!("allow = {allow:?}\ndeny = {deny:?}\nask = {ask:?}\nhttp = [{http}]"))
    })
}

fn any_document() -> impl Strategy<Value = String> {
    prop::collection::vec(pattern(), 0..2).prop_flat_map(document)
}

fn any_access() -> impl Strategy<Value = SandboxAccess> {
    (any_document(), patterns()).prop_map(|(document, allowed)| SandboxAccess {
        policy: "web".into(),
        document,
        allowances: allowed.iter().map(|pattern| allowance(pattern, 0)).collect(),
        ..SandboxAccess::default()
    })
}

/// Returns the decisions on all kinds of traffic to all destinations.
fn decisions(access: &SandboxAccess, now_ms: u64) -> Vec<(Host, u16, Decision)> {
    let rules = Rules::new(access).unwrap();
    let mut all = Vec::new();
    for host in HOSTS.iter().map(|host| Host::parse(host).unwrap()) {
        for &port in PORTS {
            let flows = [false, true].map(|udp| Request::Connect { host: &host, port, udp });
            let http =
                ["/a/b", "/b"].map(|path| Request::Http { host: &host, port, method: "GET", path });
            let requests = flows.into_iter().chain(http);
            all.extend(requests.map(|request| (host.clone(), port, rules.decide(request, now_ms))));
        }
    }
    all
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn deny_beats_allow(
        mut access in any_access(),
        (denied, text) in pattern().prop_flat_map(|p| (Just(p.clone()), document(vec![p]))),
        layer in 0..3usize,
    ) {
        *[&mut access.document, &mut access.cluster_ceiling, &mut access.project_ceiling][layer] = text;
        let denied = Pattern::parse(&denied).unwrap();
        for (host, port, decision) in decisions(&access, 0) {
            prop_assert!(!denied.matches(&host, port) || decision.verdict == Verdict::Deny);
        }
    }

    #[test]
    fn a_ceiling_only_narrows(access in any_access(), a in any_document(), b in any_document()) {
        let one = SandboxAccess { project_ceiling: a, ..access.clone() };
        let two = SandboxAccess { cluster_ceiling: b, ..one.clone() };
        for (wide, narrow) in [(&access, &one), (&one, &two)] {
            for ((.., wide), (.., narrow)) in decisions(wide, 0).iter().zip(decisions(narrow, 0)) {
                prop_assert!(narrow.verdict >= wide.verdict, "{narrow:?} {wide:?}");
                prop_assert!(narrow.verdict == Verdict::Deny || narrow.inspect >= wide.inspect);
            }
        }
    }

    #[test]
    fn allowances_expire(access in any_access(), pattern in pattern(), end in 1..u64::MAX) {
        let with = |expires_ms| {
            let mut access = access.clone();
            access.allowances.push(allowance(&pattern, expires_ms));
            access
        };
        prop_assert_eq!(decisions(&with(end), end - 1), decisions(&with(0), end - 1));
        prop_assert_eq!(decisions(&with(end), end), decisions(&access, end));
        let rules = Rules::new(&with(end)).unwrap();
        prop_assert_eq!([rules.next_expiry(end - 1), rules.next_expiry(end)], [Some(end), None]);
    }

    #[test]
    fn a_lookup_gets_the_best_verdict_of_any_port(access in any_access(), ceiling in any_document()) {
        let rules = Rules::new(&SandboxAccess { cluster_ceiling: ceiling, ..access }).unwrap();
        for host in HOSTS {
            let best = PORTS.iter().map(|port| crate::connect(&rules, host, *port).verdict).min();
            prop_assert_eq!(Some(crate::lookup(&rules, host).verdict), best);
        }
    }
}
