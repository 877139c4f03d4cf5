//! The syntax of secrets, and their effect on decisions.

use towline_policy::{Inspect, Rules, SecretError, SecretHeader, check_secret, placeholder};
use towline_proto::v1::{NamedSecret, SandboxAccess, SecretSpec};

use crate::{access, connect};

fn spec(hosts: &[&str], header: &str, value: &str) -> SecretSpec {
    SecretSpec {
        hosts: hosts.iter().map(|host| (*host).to_owned()).collect(),
        header: header.into(),
        value: value.as_bytes().into(),
        ..SecretSpec::default()
    }
}

#[test]
fn a_secret_needs_inspection_but_allows_nothing() {
    let spec = Some(spec(&["a.example:443", "b.example"], "", "hunter2"));
    let secrets = vec![NamedSecret { name: "TOKEN".into(), spec }];
    let rules = Rules::new(&SandboxAccess { secrets, ..access("allow = ['a.example']") }).unwrap();
    assert_eq!(connect(&rules, "a.example", 443).inspect, Inspect::Secrets);
    assert_eq!(connect(&rules, "a.example", 22).inspect, Inspect::No);
    assert!(!connect(&rules, "b.example", 443).is_allowed());
}

#[test]
fn mistakes_are_refused_without_quoting_values() {
    let host = &["a.example"];
    assert_eq!(check_secret("A_1", &spec(host, "X-Key: {}", "v")), Ok(()));
    for (name, spec, error) in [
        ("A=hunter2", spec(host, "", ""), SecretError::Name),
        ("A", spec(&[], "", ""), SecretError::HostCount),
        ("A", spec(&["*.example"], "", ""), SecretError::InexactHost("*.example".into())),
        ("A", spec(host, "Authorization: hunter2", ""), SecretError::Header),
        ("A", spec(host, "A: {}\r\nB: c", ""), SecretError::Header),
        ("A", spec(host, "Host: {}", ""), SecretError::ReservedHeader("host")),
        ("A", spec(host, "", "hunter2\n"), SecretError::ValueCharacter),
        ("A", spec(host, "", &"x".repeat(8193)), SecretError::ValueSize),
    ] {
        assert!(!error.to_string().contains("hunter2"));
        assert_eq!(check_secret(name, &spec), Err(error));
    }
    let header = SecretHeader::parse("Authorization:  Bearer {}").unwrap();
    assert_eq!([header.name, header.prefix, header.suffix], ["authorization", "Bearer ", ""]);
}

#[test]
fn placeholders_differ_by_project_and_name() {
    assert_eq!(placeholder("a", "B").len(), towline_policy::PLACEHOLDER_PREFIX.len() + 32);
    assert_ne!(placeholder("a", "bC"), placeholder("ab", "C"));
}
