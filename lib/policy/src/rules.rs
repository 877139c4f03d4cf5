//! All rules of one sandbox, and the decision function.
//!
//! The cluster's ceiling, the project's ceiling and the policy must each permit a request. Within a
//! document, `deny` wins. Otherwise the most specific pattern decides, and for the same pattern
//! `ask` comes before `allow`, and `allow` before `http`. An allowance extends the policy and answers
//! an `ask` rule of any document.
//!
//! Dialling an address would evade the rules for its name. Where names are restricted, `*` in
//! `allow` therefore matches only names.

mod admission;
mod gateway;

use std::collections::BTreeSet;
use std::net::IpAddr;

use towline_proto::v1::SandboxAccess;

use crate::decision::{Decision, Inspect, Origin, Remedy, Request, Verdict};
use crate::events::EventRule;
use crate::http::Path;
use crate::layer::{Entry, Layer};
use crate::pattern::{ANY_PORT, Hosts};
use crate::{
    BUILT_IN, Document, DocumentError, Files, Host, Limits, Pattern, PatternError, SecretError,
};

/// The rules of one sandbox. They contain no secret values.
#[derive(Debug, Clone, Default)]
pub struct Rules {
    name: String,
    policy: Document,
    ceilings: Vec<(Origin, Document)>,
    allowances: Layer,
    expiries: BTreeSet<u64>,
    /// Each secret's name and hosts.
    secrets: Vec<(String, Vec<Pattern>)>,
    files: Files,
    limits: Limits,
    /// The sandbox's owner has left its project, so nothing is allowed.
    owner_left: bool,
    /// If set, a destination must also match one of these.
    restriction: Option<Vec<Pattern>>,
}

/// The error for rules that this release cannot read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RulesError {
    #[error("the {} is invalid: {}", .0.as_str(), .1)]
    Document(Origin, DocumentError),
    #[error("an allowance is invalid: {0}")]
    Allowance(#[from] PatternError),
    #[error("a secret is invalid: {0}")]
    Secret(#[from] SecretError),
}

/// The traffic to a destination.
#[derive(Clone, Copy)]
enum Traffic<'a> {
    Tcp,
    Udp,
    /// A request's method and, unless it is ambiguous, its path.
    Http(&'a str, Option<&'a Path>),
}

/// A destination, its traffic, and the allowance that covers it.
#[derive(Clone, Copy)]
struct Attempt<'a> {
    host: &'a Host,
    port: u16,
    traffic: Traffic<'a>,
    allowance: Option<&'a Entry>,
}

impl Attempt<'_> {
    fn pattern(&self) -> Pattern {
        Pattern::of(self.host, Some(self.port))
    }
}

impl Rules {
    /// Compiles a sandbox's rules. An empty policy name means `public`, and a named policy without a
    /// document allows nothing.
    pub fn new(access: &SandboxAccess) -> Result<Self, RulesError> {
        let name = if access.policy.is_empty() { BUILT_IN[0] } else { &access.policy };
        let text = crate::built_in(name).unwrap_or(&access.document);
        let policy =
            Document::parse(text).map_err(|error| RulesError::Document(Origin::Policy, error))?;
        let mut rules = Self { name: name.into(), limits: policy.limits, ..Self::default() };
        rules.files.merge(&policy.files);
        rules.policy = policy;
        rules.owner_left = access.owner_left;

        for (origin, text) in [
            (Origin::ClusterCeiling, &access.cluster_ceiling),
            (Origin::ProjectCeiling, &access.project_ceiling),
        ] {
            if !text.is_empty() {
                let ceiling =
                    Document::parse(text).map_err(|error| RulesError::Document(origin, error))?;
                rules.files.merge(&ceiling.files);
                rules.limits = rules.limits.min(ceiling.limits);
                rules.ceilings.push((origin, ceiling));
            }
        }

        // Of several allowances for one pattern, the one that ends last counts.
        for allowance in &access.allowances {
            let entry = rules.allowances.entry(Pattern::parse(&allowance.pattern)?);
            if allowance.expires_ms == 0 {
                entry.until_ms = u64::MAX;
            } else {
                entry.until_ms = entry.until_ms.max(allowance.expires_ms);
                rules.expiries.insert(allowance.expires_ms);
            }
        }

        if let Some(restriction) = &access.restriction {
            let patterns = restriction.allow.iter().map(|pattern| Pattern::parse(pattern));
            rules.restriction = Some(patterns.collect::<Result<_, _>>()?);
        }
        for secret in &access.secrets {
            let hosts = secret.spec.iter().flat_map(|spec| &spec.hosts);
            let hosts: Result<_, _> = hosts.map(|host| crate::secret_host(host)).collect();
            rules.secrets.push((secret.name.clone(), hosts?));
        }
        Ok(rules)
    }

    /// Returns the rules of the policy `none`.
    pub fn closed() -> Self {
        Self { name: "none".into(), ..Self::default() }
    }

    /// Returns whether the policy is `none`.
    pub fn is_closed(&self) -> bool {
        self.name == "none"
    }

    /// Returns whether the policy is `public`, with no ceiling, secrets or restriction.
    pub fn is_unrestricted(&self) -> bool {
        self.name == "public"
            && self.ceilings.is_empty()
            && self.secrets.is_empty()
            && !self.owner_left
            && self.restriction.is_none()
    }

    /// Returns the file rules of the policy and the ceilings together.
    pub fn files(&self) -> &Files {
        &self.files
    }

    /// Returns the lowest limits of the policy and the ceilings.
    pub fn limits(&self) -> Limits {
        self.limits
    }

    /// Returns the next time after `now_ms` at which an allowance ends.
    pub fn next_expiry(&self, now_ms: u64) -> Option<u64> {
        self.expiries.range(now_ms.checked_add(1)?..).next().copied()
    }

    /// Returns the names of the secrets that a destination may receive.
    pub fn secrets_for(&self, host: &Host, port: u16) -> impl Iterator<Item = &str> {
        let secrets = self
            .secrets
            .iter()
            .filter(move |(_, hosts)| hosts.iter().any(|pattern| pattern.matches(host, port)));
        secrets.map(|(name, _)| name.as_str())
    }

    /// Decides a request at a replicated time. The node's own rules for private addresses apply in
    /// addition.
    pub fn decide(&self, request: Request<'_>, now_ms: u64) -> Decision {
        if self.is_closed() {
            return self.decision(Origin::Policy, Verdict::Deny, "", Remedy::OtherPolicy);
        }
        if self.owner_left {
            let rule = "the sandbox's owner has left its project";
            return self.decision(Origin::Policy, Verdict::Deny, rule, Remedy::AskOperator);
        }
        if !self.is_within_restriction(request) {
            let rule = "the program that created the sandbox has restricted its network";
            return self.decision(Origin::Policy, Verdict::Deny, rule, Remedy::Unneeded);
        }

        match request {
            Request::Lookup { host } => self.lookup(host, now_ms),
            Request::Connect { host, port, udp } => {
                self.attempt(host, port, if udp { Traffic::Udp } else { Traffic::Tcp }, now_ms)
            }
            Request::Resolved { address, port } => self.resolved(address, port),
            Request::Http { host, port, method, path } => {
                self.attempt(host, port, Traffic::Http(method, Path::parse(path).as_ref()), now_ms)
            }
        }
    }

    fn is_within_restriction(&self, request: Request<'_>) -> bool {
        let Some(patterns) = &self.restriction else { return true };
        match request {
            Request::Lookup { host } => patterns.iter().any(|pattern| pattern.matches_host(host)),
            Request::Connect { host, port, .. } | Request::Http { host, port, .. } => {
                patterns.iter().any(|pattern| pattern.matches(host, port))
            }
            // Its name has been decided before.
            Request::Resolved { .. } => true,
        }
    }

    /// Returns the rules on events of the ceilings and the policy.
    pub(crate) fn event_rules(&self) -> impl Iterator<Item = (Origin, &EventRule)> {
        self.documents()
            .flat_map(|(origin, document)| document.on_event.iter().map(move |rule| (origin, rule)))
    }

    /// Returns the name of a document, such as `policy web`.
    pub(crate) fn describe(&self, origin: Origin) -> String {
        match origin {
            Origin::Policy => format!("policy {}", self.name),
            _ => origin.as_str().to_owned(),
        }
    }

    /// Returns the documents, those that a user cannot change first.
    fn documents(&self) -> impl Iterator<Item = (Origin, &Document)> {
        let ceilings = self.ceilings.iter().map(|(origin, document)| (*origin, document));
        ceilings.chain([(Origin::Policy, &self.policy)])
    }

    /// Tries each port that a rule for the host names. [`ANY_PORT`] stands for all other ports.
    fn lookup(&self, host: &Host, now_ms: u64) -> Decision {
        let mut best = self.attempt(host, ANY_PORT, Traffic::Tcp, now_ms);
        let layers = self.documents().map(|(_, document)| &document.egress);
        let ports = layers.chain([&self.allowances]).flat_map(|layer| layer.ports(host));
        for port in ports.filter(|port| *port != ANY_PORT) {
            if best.is_allowed() {
                break;
            }
            let decision = self.attempt(host, port, Traffic::Tcp, now_ms);
            if strictness(&decision) < strictness(&best) {
                best = decision;
            }
        }
        best
    }

    fn resolved(&self, address: IpAddr, port: u16) -> Decision {
        let denied = self.documents().find_map(|(origin, document)| {
            Some(self.denied(origin, document.egress.denied_range(address, port)?))
        });
        denied
            .unwrap_or_else(|| self.decision(Origin::Policy, Verdict::Allow, "", Remedy::Unneeded))
    }

    fn attempt(&self, host: &Host, port: u16, traffic: Traffic<'_>, now_ms: u64) -> Decision {
        let mut allowances = self.allowances.matching(host, port).into_iter();
        let allowance = allowances.find(|entry| now_ms < entry.until_ms);
        let attempt = Attempt { host, port, traffic, allowance };

        // Each ceiling can only make the policy's decision stricter. On a tie, the ceiling is named as
        // the cause, and the cluster's comes last so that it takes precedence.
        let mut decision = self.in_document(Origin::Policy, &self.policy, attempt);
        let mut inspect = decision.inspect;
        let mut explicit = decision.explicit;
        for (origin, ceiling) in self.ceilings.iter().rev() {
            let ceiling_decision = self.in_document(*origin, ceiling, attempt);
            inspect = inspect.max(ceiling_decision.inspect);
            explicit &= ceiling_decision.explicit;
            if !ceiling_decision.is_allowed() && ceiling_decision.verdict >= decision.verdict {
                decision = ceiling_decision;
            }
        }

        if !matches!(traffic, Traffic::Udp) && self.secrets_for(host, port).next().is_some() {
            inspect = inspect.max(Inspect::Secrets);
        }
        decision.explicit = explicit;
        decision.inspect = if decision.verdict == Verdict::Deny { Inspect::No } else { inspect };
        decision
    }

    fn in_document(&self, origin: Origin, document: &Document, attempt: Attempt<'_>) -> Decision {
        let Attempt { host, port, allowance, .. } = attempt;
        let mut entries = document.egress.matching(host, port);
        let denial = entries
            .iter()
            .copied()
            .find(|entry| entry.deny)
            .or_else(|| document.egress.denied_range(host.address()?, port));
        if let Some(entry) = denial {
            return self.denied(origin, entry);
        }

        // If names are restricted, `*` does not allow an address, which could be that of such a name.
        let names_only = host.address().is_some()
            && match origin {
                Origin::Policy => self.documents().any(|(_, document)| document.restricts_names),
                _ => document.restricts_names,
            };
        let matching_count = entries.len();
        // The entries after that `*` go too: a less specific `ask` must not take its place.
        if names_only
            && let Some(at) =
                entries.iter().position(|entry| !entry.ask && entry.pattern.hosts == Hosts::Any)
        {
            entries.truncate(at);
        }

        match (entries.first(), allowance) {
            (Some(entry), _) if entry.allow && !entry.ask => {
                let policy_allowance = if origin == Origin::Policy { allowance } else { None };
                let allowing = entries.iter().take_while(|entry| entry.allow && !entry.ask);
                let explicit = allowing
                    .copied()
                    .chain(policy_allowance)
                    .any(|entry| entry.pattern.is_explicit());
                self.allowed(origin, &format!("allow {}", entry.pattern), explicit)
            }
            (entry, Some(allowance))
                if origin == Origin::Policy || entry.is_some_and(|e| e.ask) =>
            {
                let pattern = &allowance.pattern;
                self.allowed(Origin::Allowance, &pattern.to_string(), pattern.is_explicit())
            }
            (Some(entry), _) if entry.ask => {
                let rule = format!("ask {}", entry.pattern);
                self.decision(origin, Verdict::Ask, &rule, Remedy::Approve(attempt.pattern()))
            }
            (Some(entry), _) => self.by_http(origin, entry, &entries, attempt),
            (None, _) if origin != Origin::Policy && !document.lists_destinations => {
                self.allowed(origin, "", true)
            }
            (None, _) if matching_count > 0 => {
                self.unlisted(origin, "`*` allows no addresses while names are restricted", attempt)
            }
            (None, _) => match crate::lists::with_host(host).as_slice() {
                [] => self.unlisted(origin, "no rule allows it", attempt),
                lists => {
                    let lists = lists.join(" or ");
                    let reason = format!("no rule allows it (the host list {lists} would)");
                    self.unlisted(origin, &reason, attempt)
                }
            },
        }
    }

    /// Decides for a host whose most specific entry, `first`, has only `http` rules.
    fn by_http(
        &self,
        origin: Origin,
        first: &Entry,
        entries: &[&Entry],
        attempt: Attempt<'_>,
    ) -> Decision {
        let rule = match attempt.traffic {
            Traffic::Tcp => Ok(format!("http {}", first.pattern)),
            Traffic::Udp => Err("the host is limited to HTTP requests over TCP"),
            Traffic::Http(method, path) => entries
                .iter()
                .filter(|entry| !entry.http.is_empty())
                .find_map(|entry| Some(entry.http.find(method, path)?.describe(&entry.pattern)))
                .ok_or(match path {
                    Some(_) => "no http rule allows this method and path",
                    None => "the path is ambiguous, so no http rule matches it",
                }),
        };
        match rule {
            Ok(rule) => Decision {
                inspect: Inspect::Required,
                explicit: first.pattern.is_explicit(),
                ..self.decision(origin, Verdict::Allow, &rule, Remedy::Unneeded)
            },
            Err(reason) => self.unlisted(origin, reason, attempt),
        }
    }

    fn allowed(&self, origin: Origin, rule: &str, explicit: bool) -> Decision {
        Decision { explicit, ..self.decision(origin, Verdict::Allow, rule, Remedy::Unneeded) }
    }

    fn denied(&self, origin: Origin, entry: &Entry) -> Decision {
        let remedy = match origin {
            Origin::Policy => Remedy::EditPolicy(self.name.clone()),
            _ => Remedy::AskOperator,
        };
        self.decision(origin, Verdict::Deny, &format!("deny {}", entry.pattern), remedy)
    }

    fn unlisted(&self, origin: Origin, reason: &str, attempt: Attempt<'_>) -> Decision {
        let remedy = match origin {
            Origin::Policy => Remedy::Allow(attempt.pattern()),
            _ => Remedy::AskOperator,
        };
        self.decision(origin, Verdict::Deny, reason, remedy)
    }

    fn decision(&self, origin: Origin, verdict: Verdict, detail: &str, remedy: Remedy) -> Decision {
        let name = &self.name;
        let omits_detail = detail.is_empty() || (name == "public" && verdict == Verdict::Allow);
        let rule = match origin {
            Origin::Policy if omits_detail => format!("policy {name}"),
            Origin::Policy => format!("policy {name}: {detail}"),
            Origin::Allowance => format!("allowance {detail}"),
            _ => format!("{}: {detail}", origin.as_str()),
        };
        Decision { verdict, inspect: Inspect::No, rule, origin, explicit: false, remedy }
    }
}

/// Returns a key that sorts more permissive decisions first. Of two denials, the one that the user can
/// lift comes first, because it is the more useful one to report.
fn strictness(decision: &Decision) -> (Verdict, bool) {
    (decision.verdict, decision.remedy == Remedy::AskOperator)
}
