//! Port publishing through the daemon: parsing, leases for foreground commands, automatic
//! forwarding, and output.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;
use towline_daemon::client::{DaemonClient, Lease, OpenError};
use towline_proto::ids::SandboxId;
use towline_proto::v1::{self, ListPorts, PortMapping, PublishPorts, PublishedPort};
use towline_sdk::human;

use crate::error::{Context as _, Failure, Result};
use crate::folder::{self, FolderConfig};
use crate::frontend::Frontend;
use crate::guest::Guest;
use crate::sandbox;

pub use towline_daemon::port_label as inside;

/// Maximum number of ports in one range.
const RANGE_MAX: usize = 128;
/// Delay before a lost lease is requested from a new daemon.
const REPUBLISH_DELAY: Duration = Duration::from_millis(200);
/// Maximum number of automatically published ports, so that a sandbox cannot take all local ports.
const AUTO_PORTS_MAX: usize = 32;
/// Lowest automatically published port. Privileged ports must be published explicitly.
const AUTO_PORT_MIN: u32 = 1024;
/// Delay before the first query for listening ports, so that short commands pay nothing for it.
const FIRST_QUERY_DELAY: Duration = Duration::from_millis(250);
/// Delay before the stream of listening ports is reopened.
const REOPEN_DELAY: Duration = Duration::from_secs(1);
/// Minimum interval between two updates of the published ports.
const UPDATE_INTERVAL: Duration = Duration::from_millis(300);
/// Maximum number of remapped ports that are reported during one command.
const REPORTED_MAX: usize = 64;

/// The value of one `-p`: a port or a range of ports.
#[derive(Debug, Clone, PartialEq)]
pub struct PortSpec(pub Vec<PortMapping>);

/// Returns the ports to publish: those of `towline.toml`, followed by `requested`.
pub fn wanted(config: &FolderConfig, requested: &[PortSpec]) -> Result<Vec<PortMapping>> {
    let mut all: Vec<PortMapping> = Vec::new();
    for text in &config.ports {
        let spec = parse(text)
            .map_err(|error| Failure::usage(format!("`{}`: ports: {error}", folder::FILE)))?;
        all.extend(spec.0);
    }
    all.extend(requested.iter().flat_map(|spec| spec.0.clone()));
    all.dedup();
    Ok(all)
}

/// Parses `PORT`, `HOSTPORT:PORT`, `ADDRESS:PORT` or `ADDRESS:HOSTPORT:PORT`, with Docker's syntax
/// for ranges and `/udp`.
pub fn parse(text: &str) -> Result<PortSpec, String> {
    let Some(Parts { host, host_ports, inside, udp }) = split(text) else {
        return Err(format!(
            "`{text}` is not a port: use for example 8080, 3000:8080, 127.0.0.1:3000:8080 or \
             5353:53/udp"
        ));
    };

    let count = inside.len();
    if host_ports.as_ref().is_some_and(|outside| outside.len() != count) {
        return Err(format!("`{text}`: both ranges must have the same length"));
    }
    if count > RANGE_MAX {
        return Err(format!("`{text}`: at most {RANGE_MAX} ports can be published at once"));
    }

    let host = host.map_or_else(Vec::new, octets);
    let first = *inside.start();
    let mappings = inside.map(|port| PortMapping {
        host: host.clone(),
        host_port: host_ports
            .as_ref()
            .map_or(0, |outside| u32::from(*outside.start()) + u32::from(port - first)),
        port: port.into(),
        udp,
    });
    Ok(PortSpec(mappings.collect()))
}

/// The parts of one `-p`, before its ranges are compared.
struct Parts {
    /// `None` for both loopback addresses.
    host: Option<IpAddr>,
    /// `None` for any free ports.
    host_ports: Option<RangeInclusive<u16>>,
    inside: RangeInclusive<u16>,
    udp: bool,
}

/// Splits one `-p`. Returns `None` if it is malformed.
fn split(text: &str) -> Option<Parts> {
    let (plain, udp) = match text.rsplit_once('/') {
        Some((plain, "tcp")) => (plain, false),
        Some((plain, "udp")) => (plain, true),
        Some(_) => return None,
        None => (text, false),
    };

    let (host, ports) = split_host(plain)?;
    let (host_ports, inside) = match ports.split_once(':') {
        // `ADDRESS::PORT` is Docker's syntax for any free port.
        Some(("", inside)) if host.is_some() => (None, range(inside)?),
        Some((outside, inside)) => (Some(range(outside)?), range(inside)?),
        None => (range(ports), range(ports)?),
    };
    Some(Parts { host: host.flatten(), host_ports, inside, udp })
}

/// Splits off the address. An inner `None` is `localhost`: both loopback addresses, as with no
/// address.
#[expect(clippy::option_option, reason = "no address, localhost, an address")]
fn split_host(text: &str) -> Option<(Option<Option<IpAddr>>, &str)> {
    if let Some(rest) = text.strip_prefix('[') {
        let (address, rest) = rest.split_once("]:")?;
        return Some((Some(Some(address.parse().ok()?)), rest));
    }
    let Some((first, rest)) = text.split_once(':') else { return Some((None, text)) };
    if first.contains('.') {
        return Some((Some(Some(first.parse().ok()?)), rest));
    }
    match first {
        "localhost" => Some((Some(None), rest)),
        _ => Some((None, text)),
    }
}

fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

fn parse_port(text: &str) -> Option<u16> {
    text.parse().ok().filter(|&port| port > 0)
}

fn range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = parse_port(first)?..=parse_port(last)?;
    (!range.is_empty()).then_some(range)
}

fn request(sandbox: &v1::Sandbox, ports: Vec<PortMapping>, leased: bool) -> PublishPorts {
    let sandbox_id = sandbox.id.clone();
    let sandbox_name = sandbox::name(sandbox);
    PublishPorts { sandbox_id, sandbox_name, ports, leased }
}

/// Publishes ports until they are unpublished or the sandbox is removed, and prints their
/// addresses.
pub async fn publish(
    daemon: &DaemonClient,
    sandbox: &v1::Sandbox,
    wanted: &[PortMapping],
    frontend: &dyn Frontend,
) -> Result<Vec<PublishedPort>> {
    if wanted.is_empty() {
        return Ok(Vec::new());
    }

    let answer = daemon.publish(request(sandbox, wanted.to_vec(), false)).await;
    let (ports, _) = answer?;
    let ports = check_udp_support(filter_requested(ports, wanted), wanted)?;
    report(&ports, frontend);
    Ok(ports)
}

/// A guard that keeps ports published until it is dropped, even across daemon restarts.
#[derive(Debug)]
pub struct Leased(JoinSet<()>);

/// Publishes ports for a foreground command and prints their addresses.
pub async fn lease(
    daemon: &DaemonClient,
    sandbox: &v1::Sandbox,
    wanted: &[PortMapping],
    frontend: &dyn Frontend,
) -> Result<Leased> {
    let (leased, ports) = lease_silently(daemon, sandbox, wanted).await?;
    report(&ports, frontend);
    Ok(leased)
}

/// Like [`lease`], for the ports that every command of a folder gets. An address is printed once.
pub(crate) async fn lease_configured(
    daemon: &DaemonClient,
    sandbox: &v1::Sandbox,
    wanted: &[PortMapping],
    frontend: &dyn Frontend,
) -> Result<Leased> {
    let (leased, ports) = lease_silently(daemon, sandbox, wanted).await?;
    for port in &ports {
        if port.problem.is_empty() {
            crate::reported::hint_once(sandbox, describe_address(port), frontend.reporter());
        } else {
            frontend.reporter().warning(describe_remapping(port));
        }
    }
    Ok(leased)
}

async fn lease_silently(
    daemon: &DaemonClient,
    sandbox: &v1::Sandbox,
    wanted: &[PortMapping],
) -> Result<(Leased, Vec<PublishedPort>)> {
    let mut tasks = JoinSet::new();
    if wanted.is_empty() {
        return Ok((Leased(tasks), Vec::new()));
    }

    let answer = daemon.publish(request(sandbox, wanted.to_vec(), true)).await;
    let (ports, lease) = answer?;
    let ports = check_udp_support(filter_requested(ports, wanted), wanted)?;

    // After a daemon restart, request the host ports that were actually assigned.
    let assigned: Vec<PortMapping> = ports.iter().filter_map(actual_mapping).collect();
    let daemon = daemon.clone();
    let request = request(sandbox, assigned, true);
    tasks.spawn(async move {
        // The lease ends when the daemon exits. This task then publishes the ports again, until the
        // guard aborts it.
        let mut current = Some(lease);
        loop {
            if let Some(lease) = &mut current {
                lease.lost().await;
            }
            tokio::time::sleep(REPUBLISH_DELAY).await;
            current = match daemon.publish(request.clone()).await {
                Ok((_, lease)) => Some(lease),
                Err(error) => {
                    tracing::debug!(%error, "could not republish ports");
                    None
                }
            };
        }
    });
    Ok((Leased(tasks), ports))
}

impl Leased {
    /// Whether no ports are leased.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Runs `command`. If `enabled`, publishes the sandbox's listening ports under the same numbers
/// meanwhile, except for `reserved`, the ports of local services.
///
/// Commands in one sandbox share these ports, which stay published until the last command has
/// ended.
pub async fn with_auto_publish<T>(
    enabled: bool,
    guest: &Guest<'_>,
    frontend: &dyn Frontend,
    reserved: BTreeSet<u32>,
    command: impl Future<Output = T>,
) -> T {
    if !enabled {
        return command.await;
    }
    let publisher = AutoPublisher { reserved, leased: BTreeMap::new(), reported: BTreeSet::new() };
    tokio::select! {
        ended = command => ended,
        never = publisher.run(guest, frontend) => never,
    }
}

/// The state of automatic port forwarding for one command.
struct AutoPublisher {
    reserved: BTreeSet<u32>,
    leased: BTreeMap<u32, Lease>,
    /// The remappings that were already reported, as sandbox port and host port.
    reported: BTreeSet<(u32, u32)>,
}

impl AutoPublisher {
    async fn run(mut self, guest: &Guest<'_>, frontend: &dyn Frontend) -> ! {
        tokio::time::sleep(FIRST_QUERY_DELAY).await;
        loop {
            // Published ports stay published while the stream is down.
            if let Err(error) = self.follow(guest, frontend).await {
                let error = format!("{error:#}");
                tracing::debug!(error, "could not list the sandbox's listening ports");
            }
            let opener = guest.opener();
            tokio::join!(tokio::time::sleep(REOPEN_DELAY), opener.outlast_sleep());
        }
    }

    async fn follow(&mut self, guest: &Guest<'_>, frontend: &dyn Frontend) -> Result<()> {
        let mut watch = towline_sdk::ports::watch(guest).await?;
        let sandbox = watch.sandbox_id().context("the daemon did not return a sandbox id")?;
        loop {
            let ports = watch.next().await?.into_iter().map(|listener| listener.port);
            self.publish(ports.collect(), guest, sandbox, frontend).await?;
            // Rate-limit updates, however often the guest sends them.
            tokio::time::sleep(UPDATE_INTERVAL).await;
        }
    }

    async fn publish(
        &mut self,
        mut listening: BTreeSet<u32>,
        guest: &Guest<'_>,
        sandbox: SandboxId,
        frontend: &dyn Frontend,
    ) -> Result<()> {
        listening.retain(|port| {
            (AUTO_PORT_MIN..=u16::MAX.into()).contains(port) && !self.reserved.contains(port)
        });

        // Give up the ports that are no longer listened on, and forget the leases that were lost so
        // that those ports are published again.
        self.leased.retain(|port, _| listening.contains(port));
        let mut lost = Vec::new();
        for (port, lease) in &mut self.leased {
            // The lease is lost if its daemon has exited.
            if timeout(Duration::ZERO, lease.lost()).await.is_ok() {
                lost.push(*port);
            }
        }
        for port in lost {
            self.leased.remove(&port);
        }

        let request_all = ListPorts { sandbox_id: sandbox.to_vec() };
        let published = guest.daemon().list_ports(request_all).await?;
        for port in listening {
            let mapping = PortMapping { host: Vec::new(), host_port: port, port, udp: false };
            // A port with an explicit mapping is published only at that mapping.
            let asked = published.iter().filter_map(|one| one.asked.as_ref());
            let is_elsewhere = asked
                .filter(|asked| asked.port == port && !asked.udp)
                .any(|asked| *asked != mapping);
            let is_full = self.leased.len() >= AUTO_PORTS_MAX;
            if is_elsewhere || is_full || self.leased.contains_key(&port) {
                continue;
            }

            // If the port is already published, its address was reported then.
            let is_known = published.iter().any(|one| one.asked.as_ref() == Some(&mapping));
            let wanted = [mapping];
            let request = PublishPorts {
                sandbox_id: sandbox.to_vec(),
                sandbox_name: guest.name(),
                ports: wanted.to_vec(),
                leased: true,
            };
            let (ports, lease) = match guest.daemon().publish(request).await {
                Ok(answer) => answer,
                Err(OpenError::Refused(why)) => {
                    tracing::debug!(port, %why, "port not published");
                    continue;
                }
                Err(error) => return Err(error.into()),
            };

            // The daemon may have chosen a reserved port instead. Dropping the lease frees it again.
            let ports = filter_requested(ports, &wanted);
            if ports.iter().any(|port| self.reserved.contains(&port.host_port)) {
                continue;
            }

            for remapped in
                ports.iter().filter(|remapped| !is_known && !remapped.problem.is_empty())
            {
                if self.reported.len() < REPORTED_MAX
                    && self.reported.insert((port, remapped.host_port))
                {
                    if frontend.reporter().shows_hints() {
                        frontend.reporter().notice(describe_remapping(remapped));
                    } else {
                        frontend.reporter().warning(describe_remapping(remapped));
                    }
                }
            }

            self.leased.insert(port, lease);
        }
        Ok(())
    }
}

/// Describes a port that was published at a different host port than requested.
fn describe_remapping(port: &PublishedPort) -> String {
    let inside = sandbox_port(port);
    let at = port.addresses.join(" and ");
    format!("{}: port {inside} of the sandbox is at {at}", human::printable(&port.problem))
}

/// Filters the published ports down to the requested ones.
fn filter_requested(mut ports: Vec<PublishedPort>, wanted: &[PortMapping]) -> Vec<PublishedPort> {
    ports.retain(|port| {
        wanted.iter().any(|mapping| {
            port.asked.as_ref() == Some(mapping) || actual_mapping(port).as_ref() == Some(mapping)
        })
    });
    ports
}

/// Fails if UDP ports were requested and the response has none, as with an older daemon.
fn check_udp_support(
    ports: Vec<PublishedPort>,
    wanted: &[PortMapping],
) -> Result<Vec<PublishedPort>> {
    let has_udp = ports.iter().any(|port| port.asked.as_ref().is_some_and(|asked| asked.udp));
    if !has_udp && wanted.iter().any(|wanted| wanted.udp) {
        let text =
            "the running `tow daemon` is older than this `tow` and does not support UDP ports";
        let hint = "stop it with `pkill -u $USER -f 'tow daemon$'`, then try again";
        return Err(Failure::new(text).hint(hint));
    }
    Ok(ports)
}

/// Returns the sandbox side of a published port, such as `53/udp`.
pub fn sandbox_port(port: &PublishedPort) -> String {
    port.asked.as_ref().map(|asked| inside(asked.port, asked.udp)).unwrap_or_default()
}

fn actual_mapping(port: &PublishedPort) -> Option<PortMapping> {
    Some(PortMapping { host_port: port.host_port, ..port.asked.clone()? })
}

fn describe_address(port: &PublishedPort) -> String {
    format!("port {} of the sandbox is at {}", sandbox_port(port), port.addresses.join(" and "))
}

/// Prints the addresses of ports: as a hint, or as a warning if a port was remapped.
pub fn report(ports: &[PublishedPort], frontend: &dyn Frontend) {
    for port in ports {
        if port.problem.is_empty() {
            frontend.reporter().hint(describe_address(port));
        } else {
            frontend.reporter().warning(describe_remapping(port));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Vec<(Vec<u8>, u32, u32)> {
        let spec = parse(text).unwrap();
        spec.0.into_iter().map(|m| (m.host, m.host_port, m.port)).collect()
    }

    #[test]
    fn port_syntax_matches_docker() {
        let none = Vec::new;
        assert_eq!(parsed("8080"), [(none(), 8080, 8080)]);
        assert_eq!(parsed("8080/tcp"), [(none(), 8080, 8080)]);
        assert_eq!(parsed("3000:8080"), [(none(), 3000, 8080)]);
        assert_eq!(parsed("localhost:3000:8080"), [(none(), 3000, 8080)]);
        assert_eq!(parsed("127.0.0.1:3000:8080"), [(vec![127, 0, 0, 1], 3000, 8080)]);
        assert_eq!(parsed("0.0.0.0:8080"), [(vec![0; 4], 8080, 8080)]);
        assert_eq!(parsed("127.0.0.1::8080"), [(vec![127, 0, 0, 1], 0, 8080)]);
        assert_eq!(parsed("[::1]:3000:8080")[0].0.len(), 16);
        let range = parsed("8000-8002:9000-9002");
        assert_eq!(range[2], (none(), 8002, 9002));
        for bad in
            ["", "0", "65536", "a", "1:2:3", "8080/sctp", "1-2:3", "9-8", "1-1000", "256.0.0.1:1:1"]
        {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn udp_suffix_selects_udp() {
        let spec = parse("127.0.0.1:5353-5354:53-54/udp").unwrap();
        let mapping =
            |host_port, port| PortMapping { host: vec![127, 0, 0, 1], host_port, port, udp: true };
        assert_eq!(spec.0, [mapping(5353, 53), mapping(5354, 54)]);
        assert!(parse("53/tcp").unwrap().0.iter().all(|mapping| !mapping.udp));
        for bad in ["/udp", "53/udp/udp", "53/", "udp"] {
            assert!(parse(bad).unwrap_err().contains("5353:53/udp"), "{bad}");
        }
        assert_eq!((inside(53, true), inside(53, false)), ("53/udp".into(), "53".into()));
    }

    #[test]
    fn a_daemon_without_udp_support_is_reported() {
        let wanted = parse("53/udp").unwrap().0;
        let published = |udp| {
            let asked = Some(PortMapping { udp, ..wanted[0].clone() });
            filter_requested(vec![PublishedPort { asked, ..Default::default() }], &wanted)
        };
        assert_eq!(check_udp_support(published(true), &wanted).unwrap().len(), 1);
        let error = check_udp_support(published(false), &wanted).unwrap_err().to_string();
        assert!(error.contains("older than this `tow`"), "{error}");
    }

    #[test]
    fn folder_ports_are_merged_with_flags() {
        let config: FolderConfig = toml::from_str("ports = ['8080', '3000:80']").unwrap();
        let merged = wanted(&config, &[parse("9000").unwrap()]).unwrap();
        let ports: Vec<u32> = merged.iter().map(|mapping| mapping.port).collect();
        assert_eq!(ports, [8080, 80, 9000]);
        let config: FolderConfig = toml::from_str("ports = ['http']").unwrap();
        let error = wanted(&config, &[]).unwrap_err().to_string();
        assert!(error.contains("towline.toml") && error.contains("`http`"), "{error}");
    }
}
