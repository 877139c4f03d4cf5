//! Finds what a request is for, from its host name and E2B's headers.

use std::net::IpAddr;

use http::request::Parts;
use http::uri::Authority;
use http::{Method, header};
use towline_proto::ids::SandboxId;
use towline_proto::shares::{parse_host_label, parse_short_id};
use towline_sdk::shares::ENVD_PORT;

use super::refusal::Refusal;

pub(super) const SANDBOX_HEADER: &str = "e2b-sandbox-id";
pub(super) const PORT_HEADER: &str = "e2b-sandbox-port";

/// A port of a sandbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct IngressTarget {
    pub(super) sandbox: SandboxId,
    pub(super) port: u16,
    /// The port's own origin, unless headers selected it. Only that origin has a cookie.
    pub(super) origin: Option<String>,
}

impl IngressTarget {
    /// Returns the target of a request, or `None` if it is for the REST API. `domain` has no port.
    pub(super) fn of(parts: &Parts, scheme: &str, domain: &str) -> Result<Option<Self>, Refusal> {
        let authority = authority(parts)?;
        let host = authority.host().to_ascii_lowercase();
        let label = host.strip_suffix(domain).and_then(|rest| rest.strip_suffix('.'));
        if let Some((sandbox, port)) = label.and_then(parse_host_label) {
            let outer_port = authority.port_u16().map(|port| format!(":{port}"));
            let origin = format!("{scheme}://{host}{}", outer_port.unwrap_or_default());
            return Ok(Some(Self { sandbox, port, origin: Some(origin) }));
        }

        // Any other name may be one that a web site has pointed at this address.
        let is_own = host == "localhost" || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
        if !is_own && !matches!(label, Some("api" | "sandbox")) {
            return Err(Refusal::UnknownHost);
        }

        // E2B's SDKs select the sandbox with headers instead.
        let Some(id) = parts.headers.get(SANDBOX_HEADER) else { return Ok(None) };
        let id = id.to_str().unwrap_or_default();
        let port = match parts.headers.get(PORT_HEADER) {
            Some(port) => port.to_str().unwrap_or_default().parse().ok(),
            None => Some(ENVD_PORT),
        };
        let port = port.filter(|port| *port != 0);
        let port = port.ok_or(Refusal::Invalid("`E2b-Sandbox-Port` must be from 1 to 65535"))?;
        Ok(Some(Self { sandbox: parse_short_id(id).ok_or(Refusal::Missing)?, port, origin: None }))
    }

    pub(super) fn is_envd(&self) -> bool {
        self.port == ENVD_PORT
    }
}

fn authority(parts: &Parts) -> Result<Authority, Refusal> {
    if parts.method == Method::CONNECT || !parts.uri.path().starts_with('/') {
        return Err(Refusal::Invalid("the request's target must be a path"));
    }

    let mut hosts = parts.headers.get_all(header::HOST).iter();
    if let (Some(host), None) = (hosts.next(), hosts.next())
        && let Ok(host) = Authority::try_from(host.as_bytes())
        && parts.uri.authority().is_none_or(|other| *other == host)
    {
        return Ok(host);
    }
    Err(Refusal::Invalid("the request must name exactly one host"))
}

#[cfg(test)]
mod tests {
    use towline_proto::shares::short_id;

    use super::*;

    fn find(uri: &str, headers: &[(&str, &str)]) -> Result<Option<IngressTarget>, Refusal> {
        let request = http::Request::get(uri);
        let request = headers.iter().fold(request, |all, (name, value)| all.header(*name, *value));
        IngressTarget::of(&request.body(()).unwrap().into_parts().0, "https", "s.example")
    }

    #[test]
    fn a_ports_host_name_overrides_the_headers() {
        let sandbox = SandboxId::from_parts(1, [1; 10]);
        let other = short_id(SandboxId::from_parts(2, [2; 10]));
        let host = format!("80-{}.s.example:8443", short_id(sandbox));
        let found = find("/", &[("host", &host.to_uppercase()), (SANDBOX_HEADER, &other)]);
        let origin = Some(format!("https://{host}"));
        assert_eq!(found, Ok(Some(IngressTarget { sandbox, port: 80, origin })));
    }

    #[test]
    fn headers_select_a_sandbox_only_at_the_ingresss_own_names() {
        let sandbox = SandboxId::from_parts(1, [1; 10]);
        let id = short_id(sandbox);
        for host in ["api.s.example", "sandbox.s.example:1", "127.0.0.1:9", "[::1]:9", "localhost"]
        {
            assert_eq!(find("/", &[("host", host)]), Ok(None));
            let found = find("/", &[("host", host), (SANDBOX_HEADER, &id), (PORT_HEADER, "80")]);
            assert_eq!(found, Ok(Some(IngressTarget { sandbox, port: 80, origin: None })));
        }
        let nested = format!("a.80-{id}.s.example");
        for host in ["s.example", "apis.example", "api.s.example.other", "x.s.example", &nested] {
            let found = find("/", &[("host", host), (SANDBOX_HEADER, &id)]);
            assert_eq!(found, Err(Refusal::UnknownHost), "{host}");
        }
    }

    #[test]
    fn an_ambiguous_host_is_refused() {
        let api = ("host", "api.s.example");
        assert_eq!(find("https://api.s.example/", &[api]), Ok(None));
        for found in [find("/", &[]), find("/", &[api, api]), find("https://b.example/", &[api])] {
            assert!(matches!(found, Err(Refusal::Invalid(_))));
        }
    }
}
