//! The `relay` setting: whether this node is a relay, or is reached through one.

use toml::Value;
use towline_link::relay::RELAYS_MAX;

use super::ValueError;

/// Maximum length of a relay's `host:port`, so that all relays fit into the advertised endpoint.
const ADDRESS_MAX: usize = 128;

/// The value of `relay`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum RelayChoice {
    /// Clients dial this node directly, and it relays for no other node.
    #[default]
    Direct,
    /// Clients dial this node directly, and it relays for other nodes.
    Relay,
    /// Clients cannot dial this node and reach it through these relays, each `host:port`.
    Behind(Vec<String>),
}

impl RelayChoice {
    /// Parses a boolean, one relay or a list of relays, and checks for a conflict with
    /// `link_advertise`.
    pub(super) fn read(
        given: Option<&Value>,
        advertised: Option<&str>,
    ) -> Result<Self, ValueError> {
        let relays: Option<Vec<&str>> = match given {
            None | Some(Value::Boolean(false)) => return Ok(Self::Direct),
            Some(Value::Boolean(true)) => return Ok(Self::Relay),
            Some(Value::Array(several)) => several.iter().map(Value::as_str).collect(),
            Some(one) => one.as_str().map(|one| vec![one]),
        };

        let relays = relays.unwrap_or_default();
        if relays.is_empty() || relays.len() > RELAYS_MAX || !relays.iter().all(is_address) {
            return Err(ValueError::InvalidRelay);
        }
        if advertised.is_some() {
            return Err(ValueError::RelayWithAdvertise);
        }
        Ok(Self::Behind(relays.into_iter().map(str::to_owned).collect()))
    }
}

fn is_address(text: &&str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let is_plain = text.bytes().all(|byte| byte.is_ascii_graphic() && !matches!(byte, b'@' | b','));
    let port = port.parse::<u16>().unwrap_or(0);
    // Without brackets, the last group of an IPv6 address would be read as the port.
    let in_brackets = host.starts_with('[') && host.ends_with(']');
    let is_host = !host.is_empty() && host.contains(':') == in_brackets;
    is_host && port != 0 && text.len() <= ADDRESS_MAX && is_plain
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<RelayChoice, ValueError> {
        let table: toml::Table = text.parse().unwrap();
        RelayChoice::read(table.get("relay"), None)
    }

    #[test]
    fn all_forms_of_relay_are_parsed() {
        assert_eq!(read("").unwrap(), RelayChoice::Direct);
        assert_eq!(read("relay = false").unwrap(), RelayChoice::Direct);
        assert_eq!(read("relay = true").unwrap(), RelayChoice::Relay);
        let one = RelayChoice::Behind(vec!["gpu1.corp:7443".into()]);
        assert_eq!(read("relay = 'gpu1.corp:7443'").unwrap(), one);
        let two = RelayChoice::Behind(vec!["a:1".into(), "[::1]:2".into()]);
        assert_eq!(read("relay = ['a:1', '[::1]:2']").unwrap(), two);
    }

    #[test]
    fn invalid_relays_are_rejected() {
        for wrong in ["7443", "'gpu1'", "'gpu1:0'", "'n1@a:1'", "'a:1,b:1'", "[]", "['a:1', 2]"] {
            let error = read(&format!("relay = {wrong}")).unwrap_err();
            assert!(matches!(error, ValueError::InvalidRelay), "{wrong}: {error}");
        }
        assert!(read("relay = ['a:1', 'b:1', 'c:1', 'd:1']").is_err());
        assert!(read("relay = 'fe80::1:7443'").is_err(), "no brackets");
        let both = RelayChoice::read(Some(&Value::String("a:1".into())), Some("b"));
        assert!(matches!(both, Err(ValueError::RelayWithAdvertise)));
    }
}
