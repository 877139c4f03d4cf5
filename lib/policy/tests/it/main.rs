//! Tests of the public API.

#![expect(clippy::unwrap_used, reason = "test helpers")]

mod decisions;
mod documents;
mod images;
mod lists;
mod mcp;
mod properties;
mod secrets;
mod spellings;

use towline_policy::{Decision, Host, Request, Rules};
use towline_proto::v1::{Allowance, SandboxAccess};

/// Returns a sandbox's access with the policy `web`, which has this `[egress]` section.
fn access(egress: &str) -> SandboxAccess {
    SandboxAccess { policy: "web".into(), document: section(egress), ..SandboxAccess::default() }
}

fn section(egress: &str) -> String {
    format!("[egress]\n{egress}")
}

fn rules(egress: &str) -> Rules {
    Rules::new(&access(egress)).unwrap()
}

fn allowance(pattern: &str, expires_ms: u64) -> Allowance {
    Allowance { pattern: pattern.into(), expires_ms }
}

fn connect(rules: &Rules, host: &str, port: u16) -> Decision {
    rules.decide(Request::Connect { host: &Host::parse(host).unwrap(), port, udp: false }, 0)
}

fn lookup(rules: &Rules, host: &str) -> Decision {
    rules.decide(Request::Lookup { host: &Host::parse(host).unwrap() }, 0)
}

fn request(rules: &Rules, method: &str, host: &str, path: &str) -> Decision {
    rules.decide(Request::Http { host: &Host::parse(host).unwrap(), port: 443, method, path }, 0)
}
