//! Assigns PCI devices to VMMs, by whole IOMMU group. All IO goes through [`Bus`].
//!
//! A claim is journalled before its first change to a device and removed after the last, and every
//! step of a release is idempotent. A helper that is killed at any point therefore leaves a claim
//! that its successor adopts or releases. A device returns to the host only after a reset; one that
//! fails it stays on `vfio-pci`, where it cannot do DMA.

mod sysfs;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize};

pub(crate) use sysfs::Sysfs;

use crate::pci::{Address, Device, VFIO};
use crate::policy::Connection;
use crate::protocol::{DeviceStatus, Name};

/// Version of the journal's format.
const JOURNAL_VERSION: u32 = 1;

/// The PCI bus, and the journal of the claims on it.
pub(crate) trait Bus {
    /// Returns a device that is present and responds.
    fn device(&self, address: &Address) -> Option<Device>;
    fn endpoints(&self, group: u32) -> Vec<Device>;
    /// Describes the host's use of a device.
    fn usage(&self, device: &Device) -> Option<String>;
    fn unbind(&mut self, address: &Address) -> io::Result<()>;
    fn set_override(&mut self, address: &Address, driver: Option<&str>) -> io::Result<()>;
    /// Binds the driver that the kernel chooses.
    fn probe(&mut self, address: &Address) -> io::Result<()>;
    fn reset(&mut self, address: &Address) -> io::Result<()>;
    fn write_journal(&mut self, journal: &[u8]) -> io::Result<()>;
    /// Reports a completed step.
    fn completed(&mut self, step: &'static str, address: &Address);
}

/// The reason why a device cannot be assigned.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Problem {
    #[error("{0} is not in `devices` in the helper's configuration; add it and restart the helper")]
    NotListed(Address),
    #[error("{0} is not on the PCI bus, or does not respond; check `lspci` and `dmesg`")]
    Missing(Address),
    #[error("{0} has no IOMMU group; enable the IOMMU in the firmware and in the kernel")]
    NoGroup(Address),
    #[error(
        "{device} shares IOMMU group {group} with {other}, which is not in `devices` in the \
         helper's configuration; add it, or move the card to another slot"
    )]
    SharedGroup { device: Address, group: u32, other: Address },
    #[error("{device} {usage}; end that use first")]
    InUse { device: Address, usage: String },
    #[error("{0} has no reset method, so it could keep a sandbox's data; do not offer it")]
    NoReset(Address),
    #[error("{0} is assigned to another sandbox")]
    Assigned(Address),
    #[error(
        "could not {action} {device}: {error}; check `dmesg`, then restart the helper to try again"
    )]
    Failed { action: &'static str, device: Address, error: String },
}

/// A function's binding before it was claimed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Original {
    address: Address,
    driver: Option<String>,
    driver_override: Option<String>,
}

/// An IOMMU group that has been taken from the host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Claim {
    group: u32,
    /// The function that the VM gets.
    device: Address,
    functions: Vec<Original>,
    /// `None` once the claim is to be released.
    owner: Option<Name>,
    /// The connection that may still start the owner's VMM.
    #[serde(skip)]
    connection: Option<Connection>,
    /// The failure of the release, which only a new helper retries.
    #[serde(skip)]
    failure: Option<Problem>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Journal {
    version: u32,
    claims: Vec<Claim>,
}

/// The configured devices and the claims on them.
#[derive(Debug)]
pub(crate) struct Devices<B> {
    bus: B,
    listed: Vec<Address>,
    /// By IOMMU group.
    claims: BTreeMap<u32, Claim>,
}

impl<B: Bus> Devices<B> {
    /// Takes over an earlier helper's journal. Claims without a running VMM are due for release.
    pub(crate) fn recover(
        bus: B,
        listed: Vec<Address>,
        journal: Option<&[u8]>,
        is_running: impl Fn(&Name) -> bool,
    ) -> io::Result<Self> {
        let journal: Option<Journal> = journal.map(serde_json::from_slice).transpose()?;
        if journal.as_ref().is_some_and(|journal| journal.version > JOURNAL_VERSION) {
            return Err(io::Error::other(
                "a newer helper has assigned devices; reboot to downgrade",
            ));
        }

        let mut claims = BTreeMap::new();
        for claim in journal.into_iter().flat_map(|journal| journal.claims) {
            let owner = claim.owner.filter(&is_running);
            claims.insert(claim.group, Claim { owner, ..claim });
        }
        Ok(Self { bus, listed, claims })
    }

    /// Binds a device's group to `vfio-pci` for the VMM `owner`, and resets it.
    pub(crate) fn bind(
        &mut self,
        owner: &Name,
        address: &Address,
        connection: Connection,
    ) -> Result<(), Problem> {
        // Finish a pending release first, so that the previous owner does not block this VMM.
        if let Some(group) = self.claim_on(address).filter(|it| it.is_due()).map(|it| it.group) {
            self.release_group(group);
        }
        if let Some(claim) = self.claim_on(address) {
            return Err(claim.failure.clone().unwrap_or(Problem::Assigned(address.clone())));
        }

        let (group, endpoints) = self.check(address)?;
        let functions =
            endpoints.into_iter().map(|Device { address, driver, driver_override, .. }| Original {
                address,
                driver,
                driver_override,
            });
        let claim = Claim {
            group,
            device: address.clone(),
            functions: functions.collect(),
            owner: Some(owner.clone()),
            connection: Some(connection),
            failure: None,
        };
        self.claims.insert(group, claim.clone());

        let result = self.take(&claim);
        if result.is_err() {
            self.release_group(group);
        }
        result
    }

    /// Returns a free device's group and the functions in it.
    fn check(&self, address: &Address) -> Result<(u32, Vec<Device>), Problem> {
        if !self.listed.contains(address) {
            return Err(Problem::NotListed(address.clone()));
        }
        let device = self.bus.device(address).ok_or_else(|| Problem::Missing(address.clone()))?;
        let group = device.group.ok_or_else(|| Problem::NoGroup(address.clone()))?;

        // A group can only be assigned as a whole, so each of its functions must be free.
        let endpoints = self.bus.endpoints(group);
        for other in &endpoints {
            if !self.listed.contains(&other.address) {
                let other = other.address.clone();
                return Err(Problem::SharedGroup { device: address.clone(), group, other });
            }
            if let Some(usage) = self.bus.usage(other) {
                return Err(Problem::InUse { device: other.address.clone(), usage });
            }
        }

        if device.reset_methods.is_empty() {
            return Err(Problem::NoReset(address.clone()));
        }
        Ok((group, endpoints))
    }

    fn take(&mut self, claim: &Claim) -> Result<(), Problem> {
        self.save().map_err(failed("record the use of", &claim.device))?;
        self.bus.completed("device claimed", &claim.device);

        for Original { address, driver, .. } in &claim.functions {
            if driver.as_deref() == Some(VFIO) {
                continue;
            }
            self.bus.set_override(address, Some(VFIO)).map_err(failed("reserve", address))?;
            if driver.is_some() {
                self.bus.unbind(address).map_err(failed("unbind", address))?;
            }
            self.bus.completed("device unbound", address);

            self.bus.probe(address).map_err(failed("bind", address))?;
            if self.driver(address).as_deref() != Some(VFIO) {
                let error = io::Error::other("vfio-pci did not take it (`modprobe vfio-pci`)");
                return Err(failed("bind", address)(error));
            }
        }

        self.bus.reset(&claim.device).map_err(failed("reset", &claim.device))?;
        self.bus.completed("device bound", &claim.device);
        Ok(())
    }

    /// Returns the devices that are bound for a VMM, with their groups.
    pub(crate) fn assigned(&self, owner: &Name) -> Vec<(Address, u32)> {
        let own = self.claims.values().filter(|claim| claim.owner.as_ref() == Some(owner));
        own.map(|claim| (claim.device.clone(), claim.group)).collect()
    }

    /// Ties a VMM's claims to its process instead of the connection.
    pub(crate) fn started(&mut self, owner: &Name) {
        for claim in self.claims.values_mut().filter(|claim| claim.owner.as_ref() == Some(owner)) {
            claim.connection = None;
        }
    }

    /// Schedules the release of the claims of a VMM that is not running.
    pub(crate) fn release(&mut self, owner: &Name) {
        self.disown(|claim| claim.owner.as_ref() == Some(owner));
    }

    /// Schedules the release of a closed connection's claims for which no VMM has started.
    pub(crate) fn disconnected(&mut self, connection: Connection) {
        self.disown(|claim| claim.connection == Some(connection));
    }

    fn disown(&mut self, which: impl Fn(&Claim) -> bool) {
        let mut has_changed = false;
        for claim in self.claims.values_mut().filter(|claim| which(claim)) {
            claim.owner = None;
            claim.connection = None;
            has_changed = true;
        }

        // Journal the change at once. Otherwise a new helper would still find the old owner, and give
        // these devices to a later VMM of the same name.
        if has_changed && let Err(error) = self.save() {
            tracing::error!(%error, "could not write the device journal");
        }
    }

    /// Releases one group, if any is due. A reset takes seconds, so the caller serves requests in
    /// between.
    pub(crate) fn release_next(&mut self) -> bool {
        let Some(claim) = self.claims.values().find(|claim| claim.is_due()) else { return false };
        self.release_group(claim.group);
        true
    }

    fn release_group(&mut self, group: u32) {
        let Some(mut claim) = self.claims.remove(&group) else { return };
        if let Err(problem) = self.give_back(&claim) {
            tracing::error!(%problem, "device is unhealthy");
            claim.owner = None;
            claim.connection = None;
            claim.failure = Some(problem);
            self.claims.insert(group, claim);
        }
        if let Err(error) = self.save() {
            tracing::error!(%error, "could not write the device journal");
        }
    }

    fn give_back(&mut self, claim: &Claim) -> Result<(), Problem> {
        // With any other driver, no VM has had the device since its last reset.
        if self.driver(&claim.device).as_deref() == Some(VFIO) {
            self.bus.reset(&claim.device).map_err(failed("reset", &claim.device))?;
            self.bus.completed("device reset", &claim.device);
        }

        for original in &claim.functions {
            self.restore(original).map_err(failed("restore the driver of", &original.address))?;
        }

        self.bus.completed("device restored", &claim.device);
        Ok(())
    }

    /// Gives a function the driver that it had before the claim, unless it has left the bus.
    fn restore(&mut self, original: &Original) -> io::Result<()> {
        let Original { address, driver, driver_override } = original;
        let Some(current) = self.bus.device(address) else { return Ok(()) };

        self.bus.set_override(address, driver_override.as_deref())?;
        if current.driver.as_deref() == Some(VFIO) && current.driver != *driver {
            self.bus.unbind(address)?;
        }
        if driver.is_some() {
            self.bus.probe(address)?;
        }
        Ok(())
    }

    /// Returns the state of each configured device.
    pub(crate) fn status(&self) -> Vec<DeviceStatus> {
        self.listed.iter().map(|address| self.status_of(address)).collect()
    }

    fn status_of(&self, address: &Address) -> DeviceStatus {
        let claim = self.claim_on(address);
        let problem = match claim {
            _ if self.bus.device(address).is_none() => Some(Problem::Missing(address.clone())),
            Some(claim) => claim.failure.clone(),
            None => self.check(address).err(),
        };
        DeviceStatus {
            address: address.clone(),
            owner: claim.and_then(|claim| claim.owner.clone()),
            problem: problem.map(|problem| problem.to_string()),
        }
    }

    fn claim_on(&self, address: &Address) -> Option<&Claim> {
        self.claims.values().find(|claim| claim.functions.iter().any(|it| it.address == *address))
    }

    fn driver(&self, address: &Address) -> Option<String> {
        self.bus.device(address)?.driver
    }

    fn save(&mut self) -> io::Result<()> {
        let claims = self.claims.values().cloned().collect();
        self.bus.write_journal(&serde_json::to_vec(&Journal { version: JOURNAL_VERSION, claims })?)
    }
}

impl Claim {
    fn is_due(&self) -> bool {
        self.owner.is_none() && self.failure.is_none()
    }
}

fn failed(action: &'static str, device: &Address) -> impl FnOnce(io::Error) -> Problem + use<> {
    let device = device.clone();
    move |error| Problem::Failed { action, device, error: error.to_string() }
}
