//! The host names of a sandbox's ports at the ingress: `PORT-ID.DOMAIN`.

use crate::ids::SandboxId;

/// Returns a sandbox's id without its prefix, whose underscore a host name cannot have.
pub fn short_id(sandbox: SandboxId) -> String {
    sandbox.to_string().split_off(SandboxId::PREFIX.len())
}

/// Parses the result of [`short_id`].
pub fn parse_short_id(text: &str) -> Option<SandboxId> {
    format!("{}{text}", SandboxId::PREFIX).parse().ok()
}

/// Returns the first label of a port's host name.
pub fn host_label(sandbox: SandboxId, port: u16) -> String {
    format!("{port}-{}", short_id(sandbox))
}

/// Parses the result of [`host_label`], in lower case. Each port has exactly one label.
pub fn parse_host_label(label: &str) -> Option<(SandboxId, u16)> {
    let (port, id) = label.split_once('-')?;
    let sandbox = parse_short_id(id)?;
    let port = port.parse().ok().filter(|port| *port != 0)?;
    (host_label(sandbox, port) == label).then_some((sandbox, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_has_exactly_one_label() {
        let sandbox = SandboxId::from_parts(1_700_000_000_000, [7; 10]);
        let id = short_id(sandbox);
        assert_eq!(parse_host_label(&host_label(sandbox, 8080)), Some((sandbox, 8080)));
        for port in ["", "0", "080", "+80", "65536", "80-80"] {
            assert_eq!(parse_host_label(&format!("{port}-{id}")), None, "{port}");
        }
        assert_eq!(parse_host_label(&format!("80-{sandbox}")), None);
    }
}
