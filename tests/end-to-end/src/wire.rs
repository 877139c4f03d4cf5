//! Two network namespaces joined by a veth pair: one for a node, and one for the rest of its
//! network.

use std::ffi::OsStr;
use std::net::IpAddr;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use crate::cluster::in_path;

/// The number of wires that this process has made. A comparison of two builds needs one for each.
static COUNT: AtomicU32 = AtomicU32::new(0);

/// An end of the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// The node's end.
    Node,
    /// The end with all other hosts.
    Far,
}

/// Both namespaces. Dropping the wire removes them and kills their servers.
#[derive(Debug)]
pub struct Wire {
    node: String,
    far: String,
    servers: Vec<Child>,
}

impl Wire {
    /// Name of the wire's device at both ends.
    pub const DEVICE: &str = "wire";

    /// Creates the namespaces with these addresses, and routes from the node to each far one. The
    /// error names a missing prerequisite.
    pub fn new(own: &[&str], far: &[&str]) -> Result<Self, String> {
        if !rustix::process::geteuid().is_root() {
            return Err("network namespaces need root".into());
        }
        for tool in ["ip", "nsenter", "python3"] {
            if !in_path(tool) {
                return Err(format!("`{tool}` is not installed"));
            }
        }

        let id = format!("{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
        let wire =
            Self { node: format!("tow-n{id}"), far: format!("tow-f{id}"), servers: Vec::new() };
        ip(&["netns", "add", &wire.node])?;
        ip(&["netns", "add", &wire.far])?;

        let ends = [Self::DEVICE, "type", "veth", "peer", "name", Self::DEVICE];
        let add = ["-n", &wire.node, "link", "add"];
        ip(&[&add[..], &ends, &["netns", &wire.far]].concat())?;
        for (netns, addresses) in [(&wire.node, own), (&wire.far, far)] {
            ip(&["-n", netns, "link", "set", "lo", "up"])?;
            ip(&["-n", netns, "link", "set", Self::DEVICE, "up"])?;
            for address in addresses {
                add_address(netns, address)?;
            }
        }

        // Addresses on one of the node's own subnets need no route.
        for address in far {
            let is_near = own.iter().any(|own| network(own) == network(address));
            if address.contains(':') || is_near {
                continue;
            }
            let target = format!("{address}/32");
            ip(&["-n", &wire.node, "route", "add", &target, "dev", Self::DEVICE])?;
        }
        Ok(wire)
    }

    /// Returns the name of one end's namespace.
    pub fn name(&self, side: Side) -> &str {
        match side {
            Side::Node => &self.node,
            Side::Far => &self.far,
        }
    }

    /// Returns a command that will run at one end.
    pub fn command(&self, side: Side, program: &str) -> Command {
        let mut command = command_in(self.name(side), program);
        command.stdin(Stdio::null());
        command
    }

    /// Starts a server that is killed when the wire is dropped.
    #[track_caller]
    pub fn serve(&mut self, command: &mut Command) {
        self.servers.push(command.spawn().expect("a server"));
    }
}

/// Returns the first three octets of an IPv4 address.
fn network(address: &str) -> Option<&str> {
    Some(address.rsplit_once('.')?.0)
}

fn add_address(netns: &str, address: &str) -> Result<(), String> {
    let v6 = address.parse::<IpAddr>().is_ok_and(|address| address.is_ipv6());
    let network = format!("{address}/{}", if v6 { 64 } else { 24 });
    let add = ["-n", netns, "address", "add", &network, "dev", Wire::DEVICE];
    if v6 { ip(&[&add[..], &["nodad"]].concat()) } else { ip(&add) }
}

impl Drop for Wire {
    fn drop(&mut self) {
        for server in &mut self.servers {
            let _ = server.kill();
            let _ = server.wait();
        }
        for netns in [&self.node, &self.far] {
            let _ = ip(&["netns", "delete", netns]);
        }
    }
}

/// Returns a command that will run in a network namespace (`ip netns`).
pub(crate) fn command_in(netns: &str, program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net=/run/netns/{netns}")).arg("--").arg(program);
    command
}

/// Runs `ip`.
pub(crate) fn ip(arguments: &[&str]) -> Result<(), String> {
    let done = Command::new("ip").args(arguments).output().map_err(|e| e.to_string())?;
    if done.status.success() {
        return Ok(());
    }
    Err(format!("ip {arguments:?}: {}", String::from_utf8_lossy(&done.stderr)))
}
