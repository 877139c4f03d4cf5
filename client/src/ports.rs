//! Published ports as `tow` asks its daemon for them: what was typed, the answer as a person reads
//! it, and the lease of a command in the foreground.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::timeout;
use towline_daemon::client::{DaemonClient, Lease, OpenError};
pub use towline_daemon::port_label as inside;
use towline_proto::frame::FrameKind;
use towline_proto::ids::SandboxId;
use towline_proto::v1::stream_open::Kind;
use towline_proto::v1::{self, ListPorts, PortMapping, PublishPorts, PublishedPort};
use towline_sdk::human;
use towline_sdk::transport::OpenedStream;

use crate::env::Env;
use crate::error::Failure;
use crate::folder::{self, FolderConfig};
use crate::output::json as objects;
use crate::sandbox;
use crate::tunnel::guest::{Guest, open_failed};

/// Ports of one range.
const RANGE_MAX: usize = 128;
/// Before a lease is asked for again of a new daemon.
const PAUSE: Duration = Duration::from_millis(200);
/// Ports that are published although nobody asked: a sandbox shall not take all of this machine's, nor
/// those below that only its owner gives away.
const APPEAR_MAX: usize = 32;
const APPEAR_FROM: u32 = 1024;
/// Before a sandbox is asked at all: a command that ends at once costs nothing more.
const ASK_AFTER: Duration = Duration::from_millis(250);
/// Before the sandbox is asked again what listens there, and between two of its answers.
const ASK_AGAIN: Duration = Duration::from_secs(1);
const LOOK_AGAIN: Duration = Duration::from_millis(300);
/// Ports of which one command's terminal is told.
const TOLD_MAX: usize = 64;

/// One `-p`: a port, or a range of them.
#[derive(Debug, Clone, PartialEq)]
pub struct PortSpec(pub Vec<PortMapping>);

/// Flags that publish ports.
#[derive(Debug, Clone, Default, Args)]
pub struct PortArgs {
    /// Publish a port of the sandbox here: PORT, HOSTPORT:PORT or ADDRESS:HOSTPORT:PORT;
    /// PORT/udp for datagrams
    #[arg(short, long, value_name = "[HOST:]PORT", value_parser = parse)]
    pub publish: Vec<PortSpec>,
}

impl PortArgs {
    /// Returns what is to be published: what was typed, and what the folder asks for.
    pub fn wanted(&self, config: &FolderConfig) -> anyhow::Result<Vec<PortMapping>> {
        let mut all: Vec<PortMapping> = Vec::new();
        for text in &config.ports {
            let spec = parse(text)
                .map_err(|error| Failure::usage(format!("`{}`: ports: {error}", folder::FILE)))?;
            all.extend(spec.0);
        }
        all.extend(self.publish.iter().flat_map(|spec| spec.0.clone()));
        all.dedup();
        Ok(all)
    }
}

/// The flag against ports that appear by themselves.
#[derive(Debug, Clone, Copy, Default, Args)]
pub struct AppearArgs {
    /// Publish no port that was not asked for: else those that are listened on appear here meanwhile
    #[arg(long)]
    pub no_auto_publish: bool,
}

/// Parses `PORT`, `HOSTPORT:PORT`, `ADDRESS:PORT` or `ADDRESS:HOSTPORT:PORT`, with docker's ranges
/// and `/udp`.
pub fn parse(text: &str) -> Result<PortSpec, String> {
    let wrong = || {
        format!(
            "`{text}` is not a port: write for example 8080, 3000:8080, 127.0.0.1:3000:8080 or \
             5353:53/udp"
        )
    };
    let (plain, udp) = match text.rsplit_once('/') {
        Some((plain, "tcp")) => (plain, false),
        Some((plain, "udp")) => (plain, true),
        Some(_) => return Err(wrong()),
        None => (text, false),
    };
    let (host, ports) = host_of(plain).ok_or_else(wrong)?;
    let (host_ports, inside) = match ports.split_once(':') {
        // `ADDRESS::PORT`, docker's "any free port".
        Some(("", inside)) if host.is_some() => (None, range(inside).ok_or_else(wrong)?),
        Some((outside, inside)) => {
            (Some(range(outside).ok_or_else(wrong)?), range(inside).ok_or_else(wrong)?)
        }
        None => (range(ports), range(ports).ok_or_else(wrong)?),
    };
    let count = inside.len();
    if host_ports.as_ref().is_some_and(|outside| outside.len() != count) {
        return Err(format!("`{text}`: both ranges must be of the same length"));
    }
    if count > RANGE_MAX {
        return Err(format!("`{text}`: at most {RANGE_MAX} ports can be published at once"));
    }
    let host = host.flatten().map_or_else(Vec::new, octets);
    let first = *inside.start();
    let mapping = |port: u16| PortMapping {
        host: host.clone(),
        host_port: host_ports
            .as_ref()
            .map_or(0, |outside| u32::from(*outside.start()) + u32::from(port - first)),
        port: port.into(),
        udp,
    };
    Ok(PortSpec(inside.map(mapping).collect()))
}

/// Splits the address off: `None` in it means both loopbacks, as with no address at all.
#[expect(clippy::option_option, reason = "no address, localhost, an address")]
fn host_of(text: &str) -> Option<(Option<Option<IpAddr>>, &str)> {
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

fn range(text: &str) -> Option<std::ops::RangeInclusive<u16>> {
    let port = |text: &str| text.parse::<u16>().ok().filter(|&port| port > 0);
    let range = match text.split_once('-') {
        Some((first, last)) => port(first)?..=port(last)?,
        None => port(text)?..=port(text)?,
    };
    (!range.is_empty()).then_some(range)
}

fn request(found: &v1::Sandbox, ports: Vec<PortMapping>, leased: bool) -> PublishPorts {
    let (sandbox_id, sandbox_name) = (found.id.clone(), sandbox::name(found));
    PublishPorts { sandbox_id, sandbox_name, ports, leased }
}

/// Publishes ports until they are unpublished or the sandbox is removed; says where they are.
pub async fn keep(
    daemon: &DaemonClient,
    found: &v1::Sandbox,
    wanted: &[PortMapping],
    env: &Env,
) -> anyhow::Result<Vec<PublishedPort>> {
    if wanted.is_empty() {
        return Ok(Vec::new());
    }
    let answer = daemon.publish(request(found, wanted.to_vec(), false)).await;
    let (ports, _) = answer.map_err(open_failed)?;
    let ports = understood(of(ports, wanted), wanted)?;
    say(&ports, env);
    Ok(ports)
}

/// Ports that are published for as long as this lives; a daemon that dies is replaced.
#[derive(Debug)]
pub struct Leased(JoinSet<()>);

/// Publishes ports for a command in the foreground; says where they are.
pub async fn lease(
    daemon: &DaemonClient,
    found: &v1::Sandbox,
    wanted: &[PortMapping],
    env: &Env,
) -> anyhow::Result<Leased> {
    let mut tasks = JoinSet::new();
    if wanted.is_empty() {
        return Ok(Leased(tasks));
    }
    let answer = daemon.publish(request(found, wanted.to_vec(), true)).await;
    let (ports, lease) = answer.map_err(open_failed)?;
    let ports = understood(of(ports, wanted), wanted)?;
    say(&ports, env);
    // Where they really are is where they should be again.
    let again: Vec<PortMapping> = ports.iter().filter_map(where_it_is).collect();
    let (daemon, request) = (daemon.clone(), request(found, again, true));
    tasks.spawn(async move {
        let mut current = Some(lease);
        loop {
            if let Some(lease) = &mut current {
                lease.lost().await;
            }
            tokio::time::sleep(PAUSE).await;
            current = match daemon.publish(request.clone()).await {
                Ok((_, lease)) => Some(lease),
                Err(error) => {
                    tracing::debug!(%error, "ports not published again");
                    None
                }
            };
        }
    });
    Ok(Leased(tasks))
}

impl Leased {
    /// Whether there are any.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Runs a command, and if `wanted` publishes meanwhile what is listened on in its sandbox, under
/// the same numbers; none of `given`, which this machine's own services are expected at. Commands in
/// one sandbox share what they publish: it stays until the last of them has ended.
pub async fn appear_around<T>(
    wanted: bool,
    guest: &Guest<'_>,
    env: &Env,
    given: BTreeSet<u32>,
    command: impl Future<Output = T>,
) -> T {
    if !wanted {
        return command.await;
    }
    let appearing = Appearing { given, leased: BTreeMap::new(), told: BTreeSet::new() };
    tokio::select! {
        ended = command => ended,
        never = appearing.keep(guest, env) => match never {},
    }
}

/// Ports that are published although nobody asked.
struct Appearing {
    given: BTreeSet<u32>,
    leased: BTreeMap<u32, Lease>,
    /// Those of which it was said that they are elsewhere, and where.
    told: BTreeSet<(u32, u32)>,
}

impl Appearing {
    async fn keep(mut self, guest: &Guest<'_>, env: &Env) -> Infallible {
        tokio::time::sleep(ASK_AFTER).await;
        loop {
            // What is published stays meanwhile.
            if let Err(error) = self.follow(guest, env).await {
                let error = format!("{error:#}");
                tracing::debug!(error, "what listens in the sandbox is not known");
            }
            tokio::time::sleep(ASK_AGAIN).await;
        }
    }

    async fn follow(&mut self, guest: &Guest<'_>, env: &Env) -> anyhow::Result<()> {
        let open = Kind::PortList(v1::PortListOpen { follow: true });
        let OpenedStream { sandbox_id, mut reader, writer: _held } =
            guest.open(open).await.map_err(open_failed)?;
        let sandbox = sandbox_id.context("the daemon does not say whose ports these are")?;
        loop {
            let frame = reader.next().await?.context("the list of ports ended")?;
            anyhow::ensure!(frame.is(FrameKind::PortList), "that is no list of ports");
            let ports = frame.decode::<v1::PortList>()?.ports.into_iter().map(|port| port.port);
            self.publish(ports.collect(), guest, sandbox, env).await?;
            // However often a sandbox says something else.
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    }

    async fn publish(
        &mut self,
        mut listening: BTreeSet<u32>,
        guest: &Guest<'_>,
        sandbox: SandboxId,
        env: &Env,
    ) -> anyhow::Result<()> {
        listening.retain(|port| {
            (APPEAR_FROM..=u16::MAX.into()).contains(port) && !self.given.contains(port)
        });
        self.leased.retain(|port, _| listening.contains(port));
        let mut lost = Vec::new();
        for (port, lease) in &mut self.leased {
            // Its daemon may have left.
            if timeout(Duration::ZERO, lease.lost()).await.is_ok() {
                lost.push(*port);
            }
        }
        lost.iter().for_each(|port| drop(self.leased.remove(port)));
        let request_all = ListPorts { sandbox_id: sandbox.to_vec() };
        let published = guest.daemon().list_ports(request_all).await.map_err(open_failed)?;
        for port in listening {
            let mapping = PortMapping { host: Vec::new(), host_port: port, port, udp: false };
            // Whoever asked for it elsewhere, has it there only.
            let asked = published.iter().filter_map(|one| one.asked.as_ref());
            let is_elsewhere = asked
                .filter(|asked| asked.port == port && !asked.udp)
                .any(|asked| *asked != mapping);
            let is_full = self.leased.len() >= APPEAR_MAX;
            if is_elsewhere || is_full || self.leased.contains_key(&port) {
                continue;
            }
            // Whoever had it published before us was told where it is.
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
                Err(error) => return Err(open_failed(error)),
            };
            let ports = of(ports, &wanted);
            if ports.iter().any(|port| self.given.contains(&port.host_port)) {
                continue;
            }
            for found in ports.iter().filter(|found| !is_known && !found.problem.is_empty()) {
                if self.told.len() < TOLD_MAX && self.told.insert((port, found.host_port)) {
                    match env.printer.hints() {
                        true => env.printer.notice(moved(found)),
                        false => env.printer.warning(moved(found)),
                    }
                }
            }
            self.leased.insert(port, lease);
        }
        Ok(())
    }
}

/// Says that a port is not where it was asked for.
fn moved(port: &PublishedPort) -> String {
    let inside = asked_inside(port);
    let at = port.addresses.join(" and ");
    format!("{}: port {inside} of the sandbox is at {at}", human::printable(&port.problem))
}

/// Those of all published ports that were asked for.
fn of(ports: Vec<PublishedPort>, wanted: &[PortMapping]) -> Vec<PublishedPort> {
    let is = |port: &PublishedPort| {
        let asked = |w: &PortMapping| {
            port.asked.as_ref() == Some(w) || where_it_is(port).as_ref() == Some(w)
        };
        wanted.iter().any(asked)
    };
    ports.into_iter().filter(is).collect()
}

/// Refuses an answer without the UDP ports that were asked for.
fn understood(
    ports: Vec<PublishedPort>,
    wanted: &[PortMapping],
) -> anyhow::Result<Vec<PublishedPort>> {
    let has_udp = ports.iter().any(|port| port.asked.as_ref().is_some_and(|asked| asked.udp));
    if !has_udp && wanted.iter().any(|wanted| wanted.udp) {
        let text = "the `tow daemon` that runs is older than this `tow` and knows no UDP ports";
        let hint = "`pkill -u $USER -f 'tow daemon$'` ends it; then try again";
        return Err(Failure::new(text).hint(hint).into());
    }
    Ok(ports)
}

/// Names the port of the sandbox that is published.
pub fn asked_inside(port: &PublishedPort) -> String {
    port.asked.as_ref().map(|asked| inside(asked.port, asked.udp)).unwrap_or_default()
}

/// Names a port's protocol as programs read it.
pub fn protocol(udp: bool) -> &'static str {
    if udp { "udp" } else { "tcp" }
}

fn where_it_is(port: &PublishedPort) -> Option<PortMapping> {
    Some(PortMapping { host_port: port.host_port, ..port.asked.clone()? })
}

/// Says where ports are: aloud when that is not where they were asked for.
pub fn say(ports: &[PublishedPort], env: &Env) {
    for port in ports {
        if port.problem.is_empty() {
            let inside = asked_inside(port);
            let at = port.addresses.join(" and ");
            env.printer.hint(format!("port {inside} of the sandbox is at {at}"));
        } else {
            env.printer.warning(moved(port));
        }
    }
}

/// Returns a published port as programs read it.
pub fn object(port: &PublishedPort) -> Value {
    let asked = port.asked.clone().unwrap_or_default();
    json!({
        "port": asked.port,
        "protocol": protocol(asked.udp),
        "host_port": port.host_port,
        "asked_port": asked.host_port,
        "addresses": port.addresses,
        "connections": port.connections,
        "problem": port.problem,
        "leased": port.leased,
        "sandbox": port.sandbox_name,
        "sandbox_id": objects::id_text::<SandboxId>(&port.sandbox_id),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Vec<(Vec<u8>, u32, u32)> {
        let spec = parse(text).unwrap();
        spec.0.into_iter().map(|m| (m.host, m.host_port, m.port)).collect()
    }

    #[test]
    fn ports_mean_what_dockers_users_mean() {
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
    fn a_port_of_datagrams_says_so() {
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
    fn a_daemon_that_takes_a_udp_port_for_another_one_is_said() {
        let wanted = parse("53/udp").unwrap().0;
        let published = |udp| {
            let asked = Some(PortMapping { udp, ..wanted[0].clone() });
            of(vec![PublishedPort { asked, ..Default::default() }], &wanted)
        };
        assert_eq!(understood(published(true), &wanted).unwrap().len(), 1);
        let error = understood(published(false), &wanted).unwrap_err().to_string();
        assert!(error.contains("older than this `tow`"), "{error}");
    }

    #[test]
    fn the_folders_ports_come_with_those_that_were_typed() {
        let config: FolderConfig = toml::from_str("ports = ['8080', '3000:80']").unwrap();
        let args = PortArgs { publish: vec![parse("9000").unwrap()] };
        let ports: Vec<u32> = args.wanted(&config).unwrap().iter().map(|m| m.port).collect();
        assert_eq!(ports, [8080, 80, 9000]);
        let config: FolderConfig = toml::from_str("ports = ['http']").unwrap();
        let error = PortArgs::default().wanted(&config).unwrap_err().to_string();
        assert!(error.contains("towline.toml") && error.contains("`http`"), "{error}");
    }
}
