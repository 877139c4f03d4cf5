//! Machines on one switch, each a network namespace of its own, between which ways can be cut, also in
//! one direction only, and made slow and lossy.

use std::collections::BTreeMap;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::cluster::in_path;
pub use crate::switch::Link;
use crate::switch::{self, DEVICE, Switch};
use crate::wire::{command_in, ip};

/// That of all machines.
const NETWORK: &str = "11.78.0.0/24";

/// The switch and the machines, gone when dropped.
#[derive(Debug)]
pub struct Lan {
    switch: Option<Switch>,
    /// Name of its namespace and its address, by machine.
    machines: BTreeMap<String, (String, String)>,
}

/// What a machine has sent to others.
#[derive(Debug, Clone, Copy)]
pub struct Sent {
    /// With all headers.
    pub bytes: u64,
    /// In so many packets.
    pub packets: u64,
}

impl Lan {
    /// Makes them. `Err` says what is missing on this machine.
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
            // Where a way back is cut, what comes from there must still arrive.
            let loose = "echo 0 | tee /proc/sys/net/ipv4/conf/*/rp_filter";
            ip(&["netns", "exec", netns, "sh", "-c", loose])?;
        }
        Ok(lan)
    }

    /// Name of a machine's namespace.
    pub fn netns(&self, machine: &str) -> &str {
        &self.machines[machine].0
    }

    /// Its address.
    pub fn address(&self, machine: &str) -> &str {
        &self.machines[machine].1
    }

    /// From now on nothing arrives that `from` sends to `to`; the other direction stays as it is.
    pub fn cut(&self, from: &str, to: &str) {
        self.route("add", from, to);
    }

    /// It arrives again.
    pub fn heal(&self, from: &str, to: &str) {
        self.route("delete", from, to);
    }

    /// From now on all links are like this.
    pub fn become_like(&self, link: Link) {
        if let Some(switch) = &self.switch {
            switch.set(link);
        }
    }

    /// A command that will run on a machine.
    pub fn command(&self, machine: &str, program: &str) -> Command {
        command_in(self.netns(machine), program)
    }

    /// Does something on a machine's network, on a thread of its own.
    pub fn on<T: Send>(&self, machine: &str, what: impl FnOnce() -> T + Send) -> T {
        switch::within(self.netns(machine), what).expect("its network namespace")
    }

    /// What a machine has sent until now.
    pub fn sent(&self, machine: &str) -> std::io::Result<Sent> {
        // Of the network that this very thread is on.
        let text = self.on(machine, || std::fs::read_to_string("/proc/thread-self/net/dev"))?;
        let sum = |column| {
            let devices = text.lines().filter_map(|line| line.split_once(':'));
            let others = devices.filter(|(name, _)| name.trim() != "lo");
            others
                .filter_map(|(_, it)| it.split_whitespace().nth(column)?.parse::<u64>().ok())
                .sum()
        };
        // After the eight counts of what was received.
        Ok(Sent { bytes: sum(8), packets: sum(9) })
    }

    /// Has TCP between the machines use this congestion control, whatever this machine's own is.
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
