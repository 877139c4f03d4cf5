//! Parses and checks the facts that the scripts report about a machine. This module does no IO.
//!
//! A fact is a line `towline KEY VALUE`. Other lines come from login scripts, and are ignored.

use std::net::{IpAddr, Ipv4Addr};

use towline_rpc::authority::CaCertificate;
use towline_rpc::identity::{CertificateInfo, Identity};
use towline_sdk::human;
use towline_workspace::error::Failure;

use crate::configs::ServerConfig;

/// The version of this program, which the machines get too.
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");
/// Free space that an installation needs.
const DISK_MIN: u64 = 2 << 30;
/// Free space below which a sandbox of the default size may not fit.
const DISK_ADVISED: u64 = 25 << 30;

/// Returns the values of a fact in a script's output.
pub(crate) fn values<'a>(output: &'a str, key: &str) -> impl Iterator<Item = &'a str> {
    let prefix = format!("towline {key} ");
    output.lines().filter_map(move |line| Some(line.split_once(&prefix)?.1.trim()))
}

/// Returns the start of a fact's first value, made safe to print. It is empty if the fact is missing.
fn text(output: &str, key: &str) -> String {
    human::excerpt(values(output, key).next().unwrap_or_default())
}

/// Returns the content of a file that a script has reported in hexadecimal.
fn file(output: &str, key: &str) -> Option<String> {
    let bytes = hex::decode(values(output, key).next()?).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns a server's configuration, if the machine has one. `path` names it in errors.
fn config(output: &str, key: &str, path: &str) -> Result<Option<ServerConfig>, Failure> {
    file(output, key).map(|text| ServerConfig::parse(path, text)).transpose()
}

/// Returns whether other machines might reach this one at an address.
fn is_routable(address: &IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => !address.is_loopback() && !address.is_link_local(),
        IpAddr::V6(address) => !address.is_loopback() && !address.is_unicast_link_local(),
    }
}

/// Parses the digits at the start of a text.
pub(crate) fn leading_number(text: &str) -> Option<u32> {
    text.split(|character: char| !character.is_ascii_digit()).next()?.parse().ok()
}

/// A machine's hardware and operating system.
#[derive(Debug, Default)]
pub(crate) struct System {
    pub(crate) is_root: bool,
    pub(crate) has_sudo: bool,
    pub(crate) has_kvm: bool,
    pub(crate) has_iommu: bool,
    pub(crate) hostname: String,
    /// The release of its kernel, such as `6.1.0-28-amd64`.
    pub(crate) kernel: String,
    pub(crate) gpus: usize,
    /// The addresses at which other machines may reach it, the most likely first.
    pub(crate) addresses: Vec<IpAddr>,
    platform: String,
    distribution: String,
    has_systemd: bool,
    free_bytes: Option<u64>,
    /// The minor version of its glibc 2.
    glibc: Option<u32>,
}

impl System {
    pub(crate) fn parse(output: &str) -> Self {
        let addresses = values(output, "address").filter_map(|text| text.parse::<IpAddr>().ok());
        Self {
            is_root: text(output, "uid") == "0",
            has_sudo: text(output, "sudo") == "yes",
            has_kvm: text(output, "kvm") == "yes",
            has_iommu: text(output, "iommu") == "yes",
            hostname: text(output, "hostname"),
            kernel: text(output, "kernel"),
            gpus: values(output, "gpu").count(),
            addresses: addresses
                .map(|address| address.to_canonical())
                .filter(is_routable)
                .collect(),
            platform: text(output, "platform"),
            distribution: text(output, "system"),
            has_systemd: text(output, "systemd") == "yes",
            free_bytes: text(output, "disk")
                .parse::<u64>()
                .ok()
                .map(|kib| kib.saturating_mul(1024)),
            glibc: text(output, "libc").strip_prefix("glibc 2.").and_then(leading_number),
        }
    }

    /// Returns the address to advertise.
    pub(crate) fn address(&self) -> IpAddr {
        self.addresses.first().copied().unwrap_or(Ipv4Addr::LOCALHOST.into())
    }

    /// Fails unless the packages can run on the machine.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        let Self { platform, distribution, .. } = self;
        if platform != "Linux x86_64" {
            let refusal = Failure::new(format!("it is `{platform}`"));
            return Err(refusal.hint("use an x86-64 machine with Debian or Ubuntu"));
        }
        if !distribution.split(' ').any(|id| matches!(id, "debian" | "ubuntu")) {
            let refusal = Failure::new(format!("it runs `{distribution}`, not Debian or Ubuntu"));
            return Err(
                refusal.hint("install Towline on it by hand, as in the guide \"Set up a cluster\"")
            );
        }
        if !self.has_systemd {
            let refusal = Failure::new("it does not run systemd, and so is probably a container");
            return Err(refusal.hint("use a physical or virtual machine"));
        }
        Ok(())
    }

    /// Fails if programs that need this minor version of glibc 2 would not start on the machine.
    pub(crate) fn check_glibc(&self, needed: u32) -> Result<(), Failure> {
        let Some(installed) = self.glibc.filter(|installed| *installed < needed) else {
            return Ok(());
        };
        let text = format!(
            "it has glibc 2.{installed}, and the programs beside this `tow` were built for 2.{needed}"
        );
        Err(Failure::new(text).hint(
            "name a directory with the release's Debian packages in --packages; they run on \
             Debian 12, Ubuntu 24.04 and newer",
        ))
    }

    /// Fails if a first installation would not fit, and returns a warning if space is short.
    pub(crate) fn check_disk(&self, state: &State) -> Result<Option<String>, Failure> {
        let Some(free) = self.free_bytes.filter(|free| *free < DISK_ADVISED) else {
            return Ok(None);
        };
        let text = format!("only {} is free for /var/lib/towline", human::bytes(free));
        if free < DISK_MIN && state.installed.is_empty() {
            let remedy = format!("free {}, or mount a larger disk there", human::bytes(DISK_MIN));
            return Err(Failure::new(text).hint(remedy));
        }
        Ok(Some(format!("{text}, so sandboxes may need a smaller --disk-size")))
    }
}

/// The state of Towline on a machine.
#[derive(Debug, Default)]
pub(crate) struct State {
    pub(crate) member_config: Option<ServerConfig>,
    pub(crate) member_ca: Option<CaCertificate>,
    pub(crate) node_config: Option<ServerConfig>,
    pub(crate) node_identity: Option<Identity>,
    /// The digests of the packages and kernels that are installed and intact.
    pub(crate) installed: Vec<String>,
    /// The version of a package that is newer than this program.
    newer: Option<String>,
}

impl State {
    pub(crate) fn parse(output: &str) -> Result<Self, Failure> {
        // The member's CA file does not follow key rotations, but the node's does. The node's copy
        // therefore brings the member's up to date.
        let member_ca =
            file(output, "member_ca").map(|pem| CaCertificate::from_pem(&pem)).transpose();
        let node_ca = file(output, "node_ca").and_then(|pem| CaCertificate::from_pem(&pem).ok());
        if let (Ok(Some(first)), Some(latest)) = (&member_ca, &node_ca) {
            first.update(latest);
        }

        let node =
            file(output, "node_certificate").and_then(|pem| CertificateInfo::from_pem(&pem).ok());
        Ok(Self {
            member_config: config(output, "member_config", "/etc/towline/control-plane.toml")?,
            member_ca: member_ca.map_err(|_| {
                Failure::new("/var/lib/towline/member/ca/ca.pem is damaged")
                    .hint("restore the file, or remove its directory")
            })?,
            node_config: config(output, "node_config", "/etc/towline/node-agent.toml")?,
            node_identity: node.map(|certificate| certificate.identity),
            installed: values(output, "installed").map(str::to_owned).collect(),
            newer: values(output, "newer").next().map(human::excerpt),
        })
    }

    /// Returns whether the machine has a member, or the start of one.
    pub(crate) fn has_member(&self) -> bool {
        self.member_config.is_some() || self.member_ca.is_some()
    }

    /// Returns the name of the machine's node, if it has one.
    pub(crate) fn node_name(&self) -> Option<&str> {
        let configured = self.node_config.as_ref().and_then(|config| config.text_of("name"));
        configured.or(self.node_identity.as_ref().map(Identity::name))
    }

    /// Fails if an installation would be a downgrade, which may not be able to read the data.
    pub(crate) fn check_version(&self) -> Result<(), Failure> {
        let Some(newer) = &self.newer else { return Ok(()) };
        let refusal = Failure::new(format!("it has Towline {newer}, and this `tow` is {VERSION}"));
        Err(refusal.hint(format!("upgrade `tow` to {newer} or later")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "Welcome!\nno newline towline uid 0\ntowline platform Linux x86_64\n\
        towline system pop ubuntu debian\ntowline systemd yes\ntowline disk   30000000\n\
        towline address 127.0.0.1\ntowline address fe80::1\ntowline address ::ffff:10.0.0.5\n\
        towline gpu 0000:01:00.0\ntowline gpu 0000:02:00.0\n";

    #[test]
    fn facts_are_read_between_the_lines_of_login_scripts() {
        let system = System::parse(GOOD);
        system.check().unwrap();
        assert!(system.is_root && !system.has_kvm);
        assert_eq!((system.gpus, system.address().to_string()), (2, "10.0.0.5".to_owned()));
    }

    #[test]
    fn each_missing_requirement_is_named() {
        for (good, bad, named) in [
            ("x86_64", "aarch64", "aarch64"),
            ("Linux", "Darwin", "Darwin"),
            ("pop ubuntu debian", "rocky rhel", "rocky"),
            ("systemd yes", "", "systemd"),
        ] {
            let error = System::parse(&GOOD.replace(good, bad)).check().unwrap_err();
            assert!(error.to_string().contains(named), "{error}");
        }
    }

    #[test]
    fn programs_for_a_newer_glibc_are_refused() {
        let system = System::parse("towline libc glibc 2.36\n");
        system.check_glibc(36).unwrap();
        let error = system.check_glibc(39).unwrap_err().to_string();
        assert!(error.contains("2.36") && error.contains("2.39"), "{error}");
    }

    #[test]
    fn a_full_disk_stops_only_the_first_installation() {
        let with = |kib| System::parse(&GOOD.replace("30000000", kib));
        let fresh = State::default();
        let used = State::parse("towline installed ab").unwrap();
        assert_eq!(with("30000000").check_disk(&fresh).unwrap(), None);
        assert!(with("3000000").check_disk(&fresh).unwrap().is_some());
        assert!(with("300").check_disk(&fresh).is_err());
        assert!(with("300").check_disk(&used).unwrap().is_some());
    }
}
