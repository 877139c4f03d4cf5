//! The names of services: sandboxes that only their owner sandbox can reach.

/// Maximum number of services of one sandbox.
pub const SERVICES_MAX: usize = 8;
/// Maximum length of a service's name.
pub const NAME_MAX: usize = 32;
const DOMAIN: &str = ".service.internal";

/// The error for a name that is not a DNS label.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid service name: use 1 to {NAME_MAX} lower-case letters, digits or inner hyphens, starting with a letter"
)]
pub struct InvalidName;

/// Validates a service's name.
pub fn check_name(name: &str) -> Result<(), InvalidName> {
    let is_valid = name.len() <= NAME_MAX
        && name.starts_with(|c: char| c.is_ascii_lowercase())
        && !name.ends_with('-')
        && name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-');
    if is_valid { Ok(()) } else { Err(InvalidName) }
}

/// Returns the host name at which a service's owner reaches it.
pub fn host(name: &str) -> String {
    format!("{name}{DOMAIN}")
}

/// Returns the name of the service that a host name refers to.
pub fn name_of_host(host: &str) -> Option<String> {
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    host.strip_suffix(DOMAIN).map(str::to_owned)
}

/// Returns the name of the service that stands for a service of a Compose file. A host name without
/// a domain refers to it in the same way.
pub fn name_of_label(label: &str) -> Option<String> {
    let name = label.trim_end_matches('.').to_ascii_lowercase().replace('_', "-");
    check_name(&name).ok().map(|()| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_dns_labels() {
        for name in ["db", "db-2", &"a".repeat(NAME_MAX)] {
            assert_eq!(check_name(name), Ok(()));
            assert_eq!(name_of_host(&format!("{}.", host(name).to_uppercase())).unwrap(), name);
        }
        for name in ["", "2db", "db-", "Db", "a.b", "a_b", &"a".repeat(NAME_MAX + 1)] {
            assert_eq!(check_name(name), Err(InvalidName), "{name}");
        }
        assert_eq!(name_of_host("db.service.internal.example"), None);
        assert_eq!(name_of_label("My_DB.").unwrap(), "my-db");
        assert_eq!(name_of_label("db.example"), None);
    }
}
