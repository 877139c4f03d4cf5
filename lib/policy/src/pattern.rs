//! Destination patterns: `host`, `*.host`, an address, a range or `*`, each with an optional port.

use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;

use crate::host::{Form, Host, HostError};

/// The port of a pattern that matches every port.
pub(crate) const ANY_PORT: u16 = 0;

/// A set of destinations. Its `Display` form is canonical.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pattern {
    pub(crate) hosts: Hosts,
    pub(crate) port: u16,
}

/// The hosts that a pattern matches.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Hosts {
    Name(String),
    /// The subdomains of a name at any depth, without the name itself.
    Below(String),
    Range(IpNet),
    Any,
}

/// The error for an invalid pattern.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{text}` is not a host pattern: {problem}")]
pub struct PatternError {
    text: String,
    problem: Problem,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum Problem {
    #[error("write only the host, without a scheme or path, such as `api.example.com:443`")]
    Url,
    #[error("a port is a number from 1 to 65535")]
    Port,
    #[error("`*` stands alone or before a domain, such as `*.example.com`")]
    Wildcard,
    #[error("write an international name in its ASCII form, which starts with `xn--`")]
    International,
    #[error("write an IPv4 address as four decimal numbers, and a range like `192.0.2.0/24`")]
    Address,
    #[error("the range has bits beyond its prefix; did you mean `{0}`?")]
    HostBits(IpNet),
    #[error(transparent)]
    Host(#[from] HostError),
}

impl Pattern {
    /// Parses a pattern. An IPv6 address or range needs brackets before a port.
    pub fn parse(text: &str) -> Result<Self, PatternError> {
        parse(text).map_err(|problem| PatternError { text: crate::excerpt(text), problem })
    }

    /// Returns the pattern for exactly one host, on one port or on all.
    pub fn of(host: &Host, port: Option<u16>) -> Self {
        let hosts = match &host.0 {
            Form::Name(name) => Hosts::Name(name.clone()),
            Form::Address(address) => Hosts::Range((*address).into()),
        };
        Self { hosts, port: port.unwrap_or(ANY_PORT) }
    }

    /// Returns whether the pattern includes a destination. A range never includes a name.
    pub fn matches(&self, host: &Host, port: u16) -> bool {
        (self.port == ANY_PORT || self.port == port) && self.matches_host(host)
    }

    /// Returns whether the pattern is for addresses or names a port.
    pub(crate) fn is_explicit(&self) -> bool {
        self.port != ANY_PORT || matches!(self.hosts, Hosts::Range(_))
    }

    /// Returns whether the pattern includes a host on some port.
    pub fn matches_host(&self, host: &Host) -> bool {
        match (&self.hosts, &host.0) {
            (Hosts::Any, _) => true,
            (Hosts::Name(expected), Form::Name(name)) => expected == name,
            (Hosts::Below(domain), Form::Name(name)) => {
                name.strip_suffix(domain.as_str()).is_some_and(|rest| rest.ends_with('.'))
            }
            (Hosts::Range(range), Form::Address(address)) => range.contains(address),
            _ => false,
        }
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.hosts {
            Hosts::Name(name) => f.write_str(name)?,
            Hosts::Below(domain) => write!(f, "*.{domain}")?,
            Hosts::Any => f.write_str("*")?,
            Hosts::Range(range) => {
                let is_single = range.prefix_len() == range.max_prefix_len();
                let text = if is_single { range.addr().to_string() } else { range.to_string() };
                if range.addr().is_ipv6() && self.port != ANY_PORT {
                    write!(f, "[{text}]")?;
                } else {
                    f.write_str(&text)?;
                }
            }
        }
        if self.port == ANY_PORT { Ok(()) } else { write!(f, ":{}", self.port) }
    }
}

fn parse(text: &str) -> Result<Pattern, Problem> {
    if text.contains("://") {
        return Err(Problem::Url);
    }
    let (hosts, port) = match text.rsplit_once(':') {
        Some((hosts, port)) if hosts.ends_with(']') || !hosts.contains(':') => {
            let number = port.parse().ok().filter(|n| *n != ANY_PORT && !port.starts_with('+'));
            (hosts, number.ok_or(if port.contains('/') { Problem::Url } else { Problem::Port })?)
        }
        _ => (text, ANY_PORT),
    };
    Ok(Pattern { hosts: parse_hosts(hosts)?, port })
}

fn parse_hosts(text: &str) -> Result<Hosts, Problem> {
    if text == "*" {
        return Ok(Hosts::Any);
    }

    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    let (address, length) = bare.split_once('/').map_or((bare, None), |(a, l)| (a, Some(l)));
    if let Ok(address) = address.parse::<IpAddr>() {
        return parse_range(address, length).map(Hosts::Range);
    }

    // Diagnose the usual mistakes before the general check of a name.
    let domain = text.strip_prefix("*.");
    let name = domain.unwrap_or(text);
    if name.bytes().all(|b| b.is_ascii_digit() || b"./*".contains(&b))
        && name.starts_with(|c: char| c.is_ascii_digit())
    {
        return Err(Problem::Address);
    } else if name.contains('/') {
        return Err(Problem::Url);
    } else if name.contains('*') {
        return Err(Problem::Wildcard);
    } else if !name.is_ascii() {
        return Err(Problem::International);
    }
    match Host::parse(name)?.0 {
        Form::Name(name) if domain.is_some() => Ok(Hosts::Below(name)),
        Form::Name(name) => Ok(Hosts::Name(name)),
        Form::Address(_) => Err(Problem::Address),
    }
}

/// Parses a range. IPv4-mapped ranges become IPv4 ranges, as hosts do.
fn parse_range(address: IpAddr, length: Option<&str>) -> Result<IpNet, Problem> {
    let range = match length {
        Some(length) => {
            length.parse().ok().and_then(|n| IpNet::new(address, n).ok()).ok_or(Problem::Address)?
        }
        None => address.into(),
    };

    if range.trunc() != range {
        return Err(Problem::HostBits(range.trunc()));
    }

    if let IpAddr::V6(v6) = address
        && let Some(v4) = v6.to_ipv4_mapped()
        && let Some(length) = range.prefix_len().checked_sub(96)
        && let Ok(v4_range) = IpNet::new(v4.into(), length)
    {
        return Ok(v4_range);
    }
    Ok(range)
}
