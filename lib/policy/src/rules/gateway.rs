//! The decisions that the MCP gateway needs.

use super::{Rules, Traffic};
use crate::decision::{Inspect, Origin};
use crate::host::{Form, Host};
use crate::mcp::{McpDecision, McpVerdict};
use crate::pattern::{ANY_PORT, Hosts, Pattern};

impl Rules {
    /// Decides a call of an MCP server's tool. Without a tool, decides whether the server is usable
    /// at all. The policy and each ceiling must permit it.
    pub fn decide_mcp(&self, server: &str, tool: Option<&str>) -> McpDecision {
        let name = &self.name;
        let rule = format!("policy {name}");
        let mut decision =
            McpDecision { allowed: true, is_granted: false, rule, hint: String::new() };

        for (origin, document) in self.documents() {
            let (detail, change) = match document.mcp.decide(server, tool) {
                McpVerdict::Allowed { pattern, is_named } if origin == Origin::Policy => {
                    decision.is_granted = is_named;
                    decision.rule = format!("policy {name}: allow {pattern}");
                    continue;
                }
                McpVerdict::Allowed { .. } | McpVerdict::Unrestricted => continue,
                McpVerdict::Denied(pattern) => (format!("deny {pattern}"), "remove it from `deny`"),
                McpVerdict::Unlisted => ("no `[mcp]` rule allows it".into(), "add it to `allow`"),
            };

            let (source, hint) = match origin {
                Origin::Policy => (
                    format!("policy {name}"),
                    format!("{change} under `[mcp]`, then run `tow policy apply {name} FILE`"),
                ),
                _ => (
                    origin.as_str().to_owned(),
                    format!("only an operator can allow it, in the {}", origin.as_str()),
                ),
            };
            let rule = format!("{source}: {detail}");
            return McpDecision { allowed: false, is_granted: false, rule, hint };
        }
        decision
    }

    /// Returns whether every destination of a pattern is allowed, without approval or `http` rules.
    /// A range of several addresses is never covered.
    pub fn covers(&self, pattern: &Pattern, now_ms: u64) -> bool {
        let is_single = match &pattern.hosts {
            Hosts::Range(range) => range.prefix_len() == range.max_prefix_len(),
            Hosts::Name(_) | Hosts::Below(_) => true,
            Hosts::Any => false,
        };
        if !is_single {
            return false;
        }
        let Some(typical) = typical_host(&pattern.hosts) else { return false };

        // The verdict can differ only for hosts and ports that a rule names.
        let mut hosts = vec![typical];
        if matches!(pattern.hosts, Hosts::Below(_)) {
            let entries = self.documents().flat_map(|(_, document)| document.egress.entries());
            let named = entries.filter_map(|entry| typical_host(&entry.pattern.hosts));
            hosts.extend(named.filter(|host| pattern.matches_host(host)));
        }

        !self.is_closed()
            && hosts.iter().all(|host| match pattern.port {
                ANY_PORT => {
                    let ports =
                        self.documents().flat_map(|(_, document)| document.egress.ports(host));
                    ports.chain([ANY_PORT]).all(|port| self.is_open(host, port, now_ms))
                }
                port => self.is_open(host, port, now_ms),
            })
    }

    /// Returns whether a TCP connection is allowed without approval or `http` rules.
    fn is_open(&self, host: &Host, port: u16, now_ms: u64) -> bool {
        let decision = self.attempt(host, port, Traffic::Tcp, now_ms);
        decision.is_allowed() && decision.inspect != Inspect::Required
    }

    /// Returns the address ranges in the policy's `deny`, which also apply to resolved names.
    pub fn denied_ranges(&self) -> Vec<Pattern> {
        let denied = self.policy.egress.entries().filter(|entry| entry.deny);
        let ranges = denied.filter(|entry| matches!(entry.pattern.hosts, Hosts::Range(_)));
        ranges.map(|entry| entry.pattern.clone()).collect()
    }
}

/// Returns a host that stands for a set. For subdomains, it has a label that no rule can name.
fn typical_host(hosts: &Hosts) -> Option<Host> {
    match hosts {
        Hosts::Name(name) => Some(Host(Form::Name(name.clone()))),
        Hosts::Below(domain) => Some(Host(Form::Name(format!("*.{domain}")))),
        Hosts::Range(range) => Some(Host(Form::Address(range.addr()))),
        Hosts::Any => None,
    }
}
