//! The operator's egress rules: names, ranges and ports from `[[egress.allow]]` in
//! `node-agent.toml`.
//!
//! All rules are validated on load. A malformed rule, or one that could never match, is an error.

use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::Deserialize;

use super::advice::SettingsFile;
use super::name::{NameError, TargetName};

/// Keys of one rule.
pub const KEYS: &[&str] = &["name", "range", "ports"];
/// Maximum rules per node. Every rule is evaluated for every connection.
const RULES_MAX: usize = 4096;

/// One `[[egress.allow]]` as written.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RuleText {
    name: Option<String>,
    range: Option<String>,
    #[serde(default)]
    ports: Vec<u16>,
}

/// A mistake in an `[[egress.allow]]` entry.
#[derive(Debug, thiserror::Error)]
enum RuleError {
    #[error("each `egress.allow` has either a `name` or a `range`")]
    Subject,
    #[error("`egress.allow`: 0 is not a port")]
    PortZero,
    #[error("`egress.allow`: name `{0}`: it is an address; use `range`")]
    NameIsAddress(String),
    #[error("`egress.allow`: name `{0}`: {1}")]
    Name(String, NameError),
    #[error("`egress.allow`: range `{0}`: expected CIDR notation, such as 10.1.0.0/16")]
    Range(String),
    #[error("`egress.allow`: range `{0}`: it has bits beyond its prefix; did you mean `{1}`?")]
    HostBits(String, IpNet),
}

/// The destinations that a rule matches.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Subject {
    /// Exactly this name.
    Name(TargetName),
    /// Every subdomain of this name.
    Below(TargetName),
    /// Every address in this range.
    Range(IpNet),
}

/// One allow rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    subject: Subject,
    /// The allowed ports. Empty means every port but 25.
    ports: Vec<u16>,
}

/// All of the operator's allow rules.
#[derive(Debug, Clone, Default)]
pub struct OperatorRules {
    rules: Vec<Rule>,
    /// Ranges that count as private although the internet's registry lists them as public.
    pub(crate) private: Vec<IpNet>,
    /// The file that takes further rules.
    pub(crate) file: SettingsFile,
}

impl OperatorRules {
    /// Validates the rules of a configuration file.
    pub fn parse(texts: Vec<RuleText>) -> Result<Self, String> {
        if texts.len() > RULES_MAX {
            return Err(format!("`egress.allow` has {} rules; at most {RULES_MAX}", texts.len()));
        }
        let rules: Result<_, _> = texts.into_iter().map(Rule::parse).collect();
        let rules = rules.map_err(|error: RuleError| error.to_string())?;
        Ok(Self { rules, ..Self::default() })
    }

    /// Validates and adds the ranges of `egress.private`.
    pub(crate) fn with_private(mut self, texts: &[String]) -> Result<Self, String> {
        if texts.len() > RULES_MAX {
            return Err(format!(
                "`egress.private` has {} ranges; at most {RULES_MAX}",
                texts.len()
            ));
        }

        for text in texts {
            let range = range_of(text).map_err(|error| match error {
                RuleError::HostBits(_, range) => format!(
                    "`egress.private`: range `{text}`: it has bits beyond its prefix; did you mean `{range}`?"
                ),
                _ => format!("`egress.private`: range `{text}`: expected CIDR notation, such as 10.1.0.0/16"),
            })?;
            self.private.push(range);
        }
        Ok(self)
    }

    /// Sets the file that hints name.
    pub(crate) fn written_in(self, file: SettingsFile) -> Self {
        Self { file, ..self }
    }

    /// Returns the rules for all ports.
    pub(super) fn all(&self) -> &[Rule] {
        &self.rules
    }

    /// Returns the rules that cover this port.
    pub(crate) fn for_port(&self, port: u16) -> impl Iterator<Item = &Rule> {
        self.rules.iter().filter(move |rule| rule.has_port(port))
    }
}

impl Rule {
    fn parse(text: RuleText) -> Result<Self, RuleError> {
        let subject = match (&text.name, &text.range) {
            (Some(name), None) => named(name)?,
            (None, Some(range)) => Subject::Range(range_of(range)?),
            _ => return Err(RuleError::Subject),
        };
        if text.ports.contains(&0) {
            return Err(RuleError::PortZero);
        }
        Ok(Self { subject, ports: text.ports })
    }

    /// Returns whether the rule covers this port. Port 25 (SMTP) must be listed explicitly.
    fn has_port(&self, port: u16) -> bool {
        self.ports.contains(&port) || (self.ports.is_empty() && port != super::policy::MAIL_PORT)
    }

    pub(crate) fn matches_name(&self, name: &TargetName) -> bool {
        match &self.subject {
            Subject::Name(rule) => rule == name,
            Subject::Below(rule) => name.is_below(rule),
            Subject::Range(_) => false,
        }
    }

    /// Returns the rule's range, if it has one that contains this address.
    pub(crate) fn range_with(&self, address: IpAddr) -> Option<IpNet> {
        match &self.subject {
            Subject::Range(range) if range.contains(&address) => Some(*range),
            _ => None,
        }
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.subject {
            Subject::Name(name) => write!(f, "allow {name}")?,
            Subject::Below(name) => write!(f, "allow *.{name}")?,
            Subject::Range(range) => write!(f, "allow {range}")?,
        }
        let ports: Vec<String> = self.ports.iter().map(ToString::to_string).collect();
        if ports.is_empty() { Ok(()) } else { write!(f, ":{}", ports.join(",")) }
    }
}

fn named(text: &str) -> Result<Subject, RuleError> {
    if text.trim_end_matches('.').parse::<IpAddr>().is_ok() {
        return Err(RuleError::NameIsAddress(text.into()));
    }
    let (rest, below) = match text.strip_prefix("*.") {
        Some(rest) => (rest, true),
        None => (text, false),
    };
    let name = TargetName::parse(rest).map_err(|error| RuleError::Name(text.into(), error))?;
    Ok(if below { Subject::Below(name) } else { Subject::Name(name) })
}

fn range_of(text: &str) -> Result<IpNet, RuleError> {
    let range = match text.parse::<IpAddr>() {
        Ok(address) => IpNet::from(address),
        Err(_) => text.parse::<IpNet>().map_err(|_| RuleError::Range(text.into()))?,
    };
    if range.trunc() != range {
        return Err(RuleError::HostBits(text.into(), range.trunc()));
    }
    Ok(range)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Rule, RuleError> {
        Rule::parse(toml::from_str(text).unwrap())
    }

    #[test]
    fn rules_display_in_canonical_form() {
        let cases = [
            ("name = 'Mirror.Example.'\nports = [443, 80]", "allow mirror.example:443,80"),
            ("name = '*.example'", "allow *.example"),
            ("range = '10.1.0.0/16'\nports = [443]", "allow 10.1.0.0/16:443"),
            ("range = 'fd00::1'", "allow fd00::1/128"),
        ];
        for (text, wanted) in cases {
            assert_eq!(parse(text).unwrap().to_string(), wanted);
        }
    }

    #[test]
    fn invalid_rules_are_rejected() {
        let cases = [
            ("", "either a `name` or a `range`"),
            ("name = 'a'\nrange = '10.0.0.0/8'", "either a `name` or a `range`"),
            ("range = '10.1.2.3/8'", "did you mean `10.0.0.0/8`"),
            ("range = 'mirror'", "expected CIDR"),
            ("name = 'a b'", "name `a b`"),
            ("name = '10.0.0.1'", "use `range`"),
            ("name = '*'", "name `*`"),
            ("name = 'a.*'", "name `a.*`"),
            ("name = 'a'\nports = [0]", "0 is not a port"),
        ];
        for (text, says) in cases {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.contains(says), "{text:?}: {error}");
        }
    }

    #[test]
    fn a_wildcard_matches_only_subdomains() {
        let rule = parse("name = '*.b.example'").unwrap();
        let about = |name: &str| rule.matches_name(&TargetName::parse(name).unwrap());
        assert!(about("a.b.example") && about("x.A.B.EXAMPLE."));
        assert!(!about("b.example") && !about("ab.example") && !about("a.b.example.evil"));
    }
}
