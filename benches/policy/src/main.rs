//! Times single decisions under a policy of 1,000 rules, and prints the median and the 99th
//! percentile in microseconds. `egress.py` puts them in its table.

use std::hint::black_box;
use std::time::Instant;

use towline_policy::{Document, Host, Request, Rules, Verdict};
use towline_proto::v1::SandboxAccess;

/// The number of rules of each of the five kinds.
const EACH: usize = 200;
const ROUNDS: usize = 100;

/// Returns the policy. All HTTP rules name one host, which is the slowest arrangement.
fn document() -> String {
    let names = list(|n| format!("'*.team{n}.corp.example'"));
    let ranges = list(|n| format!("'11.{n}.0.0/16:443'"));
    let deny = list(|n| format!("'hr.team{n}.corp.example'"));
    let ask = list(|n| format!("'*.bucket{n}.example'"));
    let http = list(|n| format!("{{host='api.example',methods=['GET'],path='/repos/*/r{n}/**'}}"));
    format!("[egress]\nallow=[{names},{ranges}]\ndeny=[{deny}]\nask=[{ask}]\nhttp=[{http}]")
}

/// Returns the rules of one kind, separated by commas.
fn list(rule: fn(usize) -> String) -> String {
    (0..EACH).map(rule).collect::<Vec<_>>().join(",")
}

#[expect(clippy::print_stdout, reason = "the program's output is the figures")]
fn main() -> anyhow::Result<()> {
    let document = document();
    anyhow::ensure!(Document::parse(&document)?.rule_count() == 5 * EACH, "rules are missing");
    let access = SandboxAccess { policy: "bench".into(), document, ..SandboxAccess::default() };
    let rules = Rules::new(&access)?;

    let mut times = Vec::new();
    for n in (0..EACH).cycle().take(EACH * ROUNDS) {
        for (host, path, expected) in [
            (format!("www.team{n}.corp.example"), None, Verdict::Allow),
            (format!("hr.team{n}.corp.example"), None, Verdict::Deny),
            (format!("a.bucket{n}.example"), None, Verdict::Ask),
            (format!("unlisted{n}.example"), None, Verdict::Deny),
            (format!("11.{n}.0.1"), None, Verdict::Allow),
            ("api.example".into(), Some(format!("/repos/acme/r{n}/pulls/1")), Verdict::Allow),
            ("api.example".into(), Some(format!("/repos/acme/x{n}/pulls/1")), Verdict::Deny),
        ] {
            let host = &Host::parse(&host)?;
            let request = match &path {
                Some(path) => Request::Http { host, port: 443, method: "GET", path },
                None => Request::Connect { host, port: 443, udp: false },
            };

            let start = Instant::now();
            let decision = black_box(rules.decide(black_box(request), 0));
            times.push(start.elapsed());
            anyhow::ensure!(decision.verdict == expected, "{host}: {}", decision.rule);
        }
    }

    times.sort();
    let [p50, p99] = [50, 99].map(|percent| times[times.len() * percent / 100].as_secs_f64() * 1e6);
    println!("{p50:.2} {p99:.2}");
    Ok(())
}
