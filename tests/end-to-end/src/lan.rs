//! A simulated LAN: one network namespace per host, on a switch. Routes can be cut in either
//! direction, and links can be made slow and lossy.

use std::collections::BTreeMap;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::cluster::in_path;
pub use crate::switch::Link;
use crate::switch::{self, DEVICE, Switch};
use crate::wire::{command_in, ip};

/// The subnet of all hosts.
const NETWORK: &str = "11.78.0.0/24";

/// The switch and its hosts, removed on drop.
#[derive(Debug)]
pub struct Lan {
    switch: Option<Switch>,
    /// The namespace name and address of each host.
    machines: BTreeMap<String, (String, String)>,
}

/// A host's transmit counters.
#[derive(Debug, Clone, Copy)]
pub struct Sent {
    /// Bytes, including all headers.
    pub bytes: u64,
    /// Packets.
    pub packets: u64,
}

impl Lan {
    /// Creates the hosts and the switch. The error names a missing prerequisite.
    pub fn new(machines: &[&str]) -> Result<Self, String> {
        if !rustix::process::geteuid().is_root() {
            return Err("network namespaces need root".into());
        }
        for tool in ["ip", "nsenter"] {
            if !in_path(tool) {
                return Err(format!("`{tool}` is not installed"));
            }
        }

        // `cargo test` runs several tests in one process.
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let id = format!("{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let mut lan = Self { switch: None, machines: BTreeMap::new() };
        for (number, machine) in machines.iter().enumerate() {
            let netns = format!("tow-l{id}-{machine}");
            ip(&["netns", "add", &netns])?;
            ip(&["-n", &netns, "link", "set", "lo", "up"])?;
            let address = format!("11.78.0.{}", number + 1);
            lan.machines.insert((*machine).to_owned(), (netns, address));
        }

        let namespaces: Vec<&str> =
            lan.machines.values().map(|(netns, _)| netns.as_str()).collect();
        lan.switch = Some(Switch::new(&namespaces)?);
        for (netns, address) in lan.machines.values() {
            ip(&["-n", netns, "address", "add", &format!("{address}/24"), "dev", DEVICE])?;
            ip(&["-n", netns, "link", "set", DEVICE, "up"])?;
            // Disable reverse path filtering, so that packets still arrive when only the return
            // route is cut.
            let loose = "echo 0 | tee /proc/sys/net/ipv4/conf/*/rp_filter";
            ip(&["netns", "exec", netns, "sh", "-c", loose])?;
        }
        Ok(lan)
    }

    /// Returns the name of a host's namespace.
    pub fn netns(&self, machine: &str) -> &str {
        &self.machines[machine].0
    }

    /// Returns a host's address.
    pub fn address(&self, machine: &str) -> &str {
        &self.machines[machine].1
    }

    /// Drops all packets from `from` to `to`. The other direction is unaffected.
    pub fn cut(&self, from: &str, to: &str) {
        self.route("add", from, to);
    }

    /// Reverts [`Self::cut`].
    pub fn heal(&self, from: &str, to: &str) {
        self.route("delete", from, to);
    }

    /// Applies these properties to all links.
    pub fn become_like(&self, link: Link) {
        if let Some(switch) = &self.switch {
            switch.set(link, None);
        }
    }

    /// Puts one host at a distance from all others, which have no delay among themselves.
    #[doc(hidden)] // internal
    pub fn set_distance(&self, machine: &str, round_trip: std::time::Duration) {
        let port = self.machines.keys().position(|name| name == machine);
        if let Some(switch) = &self.switch {
            switch.set(Link { delay: round_trip / 2, ..Link::default() }, port);
        }
    }

    /// Returns a command that will run on a host.
    pub fn command(&self, machine: &str, program: &str) -> Command {
        command_in(self.netns(machine), program)
    }

    /// Runs a closure on a new thread in a host's network namespace.
    pub fn on<T: Send>(&self, machine: &str, action: impl FnOnce() -> T + Send) -> T {
        switch::within(self.netns(machine), action).expect("enter the namespace")
    }

    /// Returns a host's transmit counters.
    pub fn sent(&self, machine: &str) -> std::io::Result<Sent> {
        // `thread-self` shows the namespace of the calling thread.
        let text = self.on(machine, || std::fs::read_to_string("/proc/thread-self/net/dev"))?;

        // The transmit columns follow eight receive columns.
        Ok(Sent { bytes: sum_of_column(&text, 8), packets: sum_of_column(&text, 9) })
    }

    /// Sets the TCP congestion control between the hosts, overriding the system default.
    pub fn use_congestion_control(&self, name: &str) -> Result<(), String> {
        for (netns, address) in self.machines.values() {
            let route = [NETWORK, "dev", DEVICE, "proto", "kernel", "scope", "link"];
            let more = ["src", address, "congctl", name];
            ip(&[&["-n", netns, "route", "replace"], &route[..], &more].concat())?;
        }
        Ok(())
    }

    fn route(&self, verb: &str, from: &str, to: &str) {
        let target = format!("{}/32", self.address(to));
        ip(&["-n", self.netns(from), "route", verb, "blackhole", &target]).expect("a route");
    }
}

impl Drop for Lan {
    fn drop(&mut self) {
        self.switch = None;
        for (netns, _) in self.machines.values() {
            let _ = ip(&["netns", "delete", netns]);
        }
    }
}

/// Adds up a column of `/proc/net/dev` over all devices but loopback.
fn sum_of_column(table: &str, column: usize) -> u64 {
    let devices = table.lines().filter_map(|line| line.split_once(':'));
    let others = devices.filter(|(name, _)| name.trim() != "lo");
    others
        .filter_map(|(_, counters)| counters.split_whitespace().nth(column)?.parse::<u64>().ok())
        .sum()
}
