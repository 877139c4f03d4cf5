//! The node's GPUs: their inventory and health, and their assignment to a starting sandbox.
//!
//! A node offers GPUs under one isolation: [`vfio`] passes whole devices to VMs through the helper,
//! and [`cdi`] shares the host's driver with `process` sandboxes. The control plane decides which
//! sandbox gets which GPU.

pub(crate) mod cdi;
pub mod config;
mod health;
pub(crate) mod models;
mod probes;
mod retirement;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod vfio;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use towline_node_helper::client::{Helper, HelperError};
use towline_node_helper::pci::{Address, Host, InvalidAddress};
use towline_node_helper::protocol::Name;
use towline_proto::v1::{Gpu, GpuFailure, GpuPart, GuestGpus, Isolation};

use crate::error::chain;
use crate::gpu_driver;
use crate::host::boot_id;
use crate::vm::{GpuDevices, Vmm};
use config::{GpuConfig, Selection};
use retirement::Retirement;

/// Interval between health checks.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum length of a GPU's problem, which the control plane stores.
const PROBLEM_BYTES_MAX: usize = 250;
/// Maximum number of GPUs that the control plane accepts from a node.
const GPUS_MAX: usize = 64;
const WHOLE_MILLI: u32 = 1000;

/// The reason why GPUs cannot be listed or assigned.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GpuError {
    #[error("this node offers no GPUs; set `[gpus]` in its configuration")]
    NotConfigured,
    #[error("GPU {0} is no longer on this node")]
    Unknown(String),
    #[error("GPU {id} is unhealthy: {problem}")]
    Unhealthy { id: String, problem: String },
    #[error(transparent)]
    Address(#[from] InvalidAddress),
    #[error(transparent)]
    Helper(#[from] HelperError),
    #[error(transparent)]
    Cdi(#[from] cdi::CdiError),
}

/// The node's GPUs at one time.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Inventory {
    pub(crate) gpus: Vec<Gpu>,
    /// The problems of GPUs that failed while a sandbox has them, by id.
    pub(crate) failed: BTreeMap<String, String>,
}

/// The node's GPUs.
#[derive(Debug)]
pub struct Gpus {
    config: GpuConfig,
    host: Host,
    helper: Option<Helper>,
    driver_disk: PathBuf,
    /// The release of the guest kernel.
    kernel: String,
    /// The node's VMM, if it has one.
    vmm: Option<Vmm>,
    inventory: watch::Sender<Inventory>,
    stale: Notify,
    retirement: Mutex<Retirement>,
    /// The number of sandboxes on each GPU that the next refresh checks. A GPU stays listed for one
    /// refresh after its last sandbox, whose command may have ended because the GPU failed.
    users: Mutex<BTreeMap<String, usize>>,
}

/// The GPUs of one sandbox, whose health is checked until this is dropped.
#[derive(Debug)]
pub(crate) struct InUse {
    gpus: Arc<Gpus>,
    ids: Vec<String>,
}

/// The GPUs of a starting sandbox. Dropping it returns them unless its VMM runs.
#[derive(Debug)]
pub(crate) struct Assigned {
    pub(crate) devices: GpuDevices,
    bound: Option<(Arc<Gpus>, Name)>,
}

impl Gpus {
    /// Creates the set, which is empty until its first refresh.
    pub(crate) fn new(
        config: GpuConfig,
        helper: Option<&Path>,
        data_dir: &Path,
        kernel: String,
        vmm: Option<Vmm>,
    ) -> Self {
        let host = Host::default();
        Self {
            retirement: Mutex::new(Retirement::load(data_dir, &host, boot_id())),
            users: Mutex::default(),
            driver_disk: config.driver_path(data_dir),
            config,
            host,
            helper: helper.map(Helper::new),
            kernel,
            vmm,
            inventory: watch::Sender::default(),
            stale: Notify::new(),
        }
    }

    /// Returns the isolation under which GPUs are offered, if any are.
    pub(crate) fn isolation(&self) -> Option<Isolation> {
        if self.config.devices == Selection::None { None } else { Some(self.config.isolation) }
    }

    /// Returns the inventory and its changes.
    pub(crate) fn inventory(&self) -> watch::Receiver<Inventory> {
        self.inventory.subscribe()
    }

    /// Lists the GPUs and checks their health. Blocks.
    pub(crate) fn refresh(&self) -> Result<(), GpuError> {
        // The lock is held to the end, so that an older result never replaces a newer one.
        let mut retirement = self.retirement.lock();
        let mut now = match self.isolation() {
            None => return Ok(()),
            Some(Isolation::Process) => {
                let spec = cdi::Spec::find(self.config.cdi.as_deref())?;
                let gpus = spec.gpus(&self.config, &self.host);
                retirement.review(gpus, &spec, &self.host, &self.take_recently_used())
            }
            Some(Isolation::Vm | Isolation::Unspecified) => {
                let states = self.helper()?.devices()?;
                let before = self.inventory.borrow().clone();
                let driver = self.driver();
                vfio::inventory(&self.config, &self.host, &states, &driver, self.vmm, &before.gpus)
            }
        };

        now.gpus.truncate(GPUS_MAX);
        for gpu in &mut now.gpus {
            gpu.problem.truncate(gpu.problem.floor_char_boundary(PROBLEM_BYTES_MAX));
            if now.failed.contains_key(&gpu.id) {
                gpu.set_failure(GpuFailure::Present);
            }
        }

        self.inventory.send_if_modified(|before| {
            for gpu in now.gpus.iter().filter(|gpu| !before.gpus.contains(gpu)) {
                match gpu.problem.as_str() {
                    "" => tracing::info!(id = gpu.id, model = gpu.model, "gpu is healthy"),
                    problem => tracing::warn!(id = gpu.id, problem, "gpu is unhealthy"),
                }
            }
            std::mem::replace(before, now.clone()) != now
        });
        Ok(())
    }

    /// Returns the GPUs that have been in use since the last call.
    fn take_recently_used(&self) -> BTreeSet<String> {
        let mut users = self.users.lock();
        let ids = users.keys().cloned().collect();
        users.retain(|_, count| *count > 0);
        ids
    }

    /// Has each refresh check the health of these GPUs.
    pub(crate) fn mark_in_use(self: &Arc<Self>, parts: &[GpuPart]) -> InUse {
        let ids: Vec<String> = parts.iter().map(|part| part.id.clone()).collect();
        let mut users = self.users.lock();
        for id in &ids {
            *users.entry(id.clone()).or_default() += 1;
        }
        InUse { gpus: Arc::clone(self), ids }
    }

    /// Refreshes the inventory periodically. It stays unchanged while the helper is down.
    pub(crate) async fn monitor(self: Arc<Self>) -> ! {
        if self.isolation().is_none() {
            std::future::pending::<!>().await;
        }
        loop {
            let _ = tokio::time::timeout(REFRESH_INTERVAL, self.stale.notified()).await;
            let gpus = Arc::clone(&self);
            if let Ok(Err(error)) = tokio::task::spawn_blocking(move || gpus.refresh()).await {
                tracing::warn!(reason = chain(&error), "could not check the gpus");
            }
        }
    }

    /// Prepares GPUs for the VM in the canonical directory `dir`. Blocks.
    pub(crate) fn assign(
        self: &Arc<Self>,
        parts: &[GpuPart],
        dir: &Path,
    ) -> Result<Assigned, GpuError> {
        // The inventory may be seconds old, and the driver disk may have been replaced.
        let _in_use = self.mark_in_use(parts);
        self.refresh()?;
        for GpuPart { id, .. } in parts {
            let inventory = self.inventory.borrow();
            let gpu = inventory.gpus.iter().find(|gpu| gpu.id == *id);
            let Gpu { problem, .. } = gpu.ok_or_else(|| GpuError::Unknown(id.clone()))?;
            if !problem.is_empty() {
                return Err(GpuError::Unhealthy { id: id.clone(), problem: problem.clone() });
            }
        }

        match self.isolation().ok_or(GpuError::NotConfigured)? {
            Isolation::Process => Ok(Assigned { devices: self.resolve(parts)?.0, bound: None }),
            Isolation::Vm | Isolation::Unspecified => {
                self.bind(parts, Name::of(dir)).inspect_err(|_| self.stale.notify_one())
            }
        }
    }

    /// Describes assigned GPUs to their guest. Blocks.
    pub(crate) fn for_guest(&self, parts: &[GpuPart]) -> Result<GuestGpus, GpuError> {
        if self.isolation() != Some(Isolation::Process) {
            return Ok(GuestGpus {
                driver_disk: self.usable_disk().is_some(),
                ..GuestGpus::default()
            });
        }

        let (devices, mut env) = self.resolve(parts)?;
        let shares = parts.iter().filter(|part| part.milli < WHOLE_MILLI);
        env.extend(shares.map(|it| format!("TOWLINE_GPU_SHARE={}", f64::from(it.milli) / 1000.0)));
        let devices = devices.nodes.into_iter().map(|node| node.path).collect();
        Ok(GuestGpus { driver_disk: false, devices, env })
    }

    fn resolve(&self, parts: &[GpuPart]) -> Result<(GpuDevices, Vec<String>), GpuError> {
        let ids: Vec<&str> = parts.iter().map(|part| part.id.as_str()).collect();
        Ok(cdi::Spec::find(self.config.cdi.as_deref())?.resolve(&ids)?)
    }

    fn usable_disk(&self) -> Option<PathBuf> {
        let is_usable = matches!(self.driver(), vfio::GuestDriver::Disk { .. });
        if is_usable { self.driver_disk.canonicalize().ok() } else { None }
    }

    fn bind(self: &Arc<Self>, parts: &[GpuPart], name: Name) -> Result<Assigned, GpuError> {
        // An aborted start of the same sandbox may still hold devices.
        self.helper()?.release(name.clone())?;

        let addresses = parts.iter().map(|part| Address::try_from(part.id.clone()));
        let addresses = addresses.collect::<Result<Vec<_>, _>>()?;
        let devices = GpuDevices {
            driver_disk: self.usable_disk(),
            ..vfio::devices(&self.config, &self.host, &addresses)
        };

        // Create the guard first, so that a failure releases the devices that are already bound.
        let assigned = Assigned { devices, bound: Some((Arc::clone(self), name.clone())) };
        for address in addresses {
            self.helper()?.bind(name.clone(), address)?;
        }
        Ok(assigned)
    }

    /// Returns the state of the driver disk.
    pub(crate) fn driver(&self) -> vfio::GuestDriver {
        if !self.config.uses_driver_disk() {
            return vfio::GuestDriver::InImages;
        }
        match gpu_driver::check(&self.driver_disk, &self.kernel) {
            Ok(disk) => vfio::GuestDriver::Disk { vendor: disk.vendor, version: disk.version },
            Err(error) => {
                let is_absent = self.config.driver.is_none() && !self.driver_disk.exists();
                vfio::GuestDriver::Unusable { problem: chain(&error), is_absent }
            }
        }
    }

    fn helper(&self) -> Result<&Helper, GpuError> {
        self.helper.as_ref().ok_or(GpuError::NotConfigured)
    }
}

impl InUse {
    /// Returns the cause if one of the GPUs has failed.
    pub(crate) fn failure(&self) -> Option<String> {
        let inventory = self.gpus.inventory.borrow();
        self.ids.iter().find_map(|id| inventory.failed.get(id)).cloned()
    }
}

impl Drop for InUse {
    fn drop(&mut self) {
        let mut users = self.gpus.users.lock();
        for id in &self.ids {
            users.entry(id.clone()).and_modify(|count| *count = count.saturating_sub(1));
        }
    }
}

impl Drop for Assigned {
    fn drop(&mut self) {
        let Some((gpus, name)) = self.bound.take() else { return };
        // If this fails, the connection is closed, which releases the devices too.
        crate::vm::launch::blocking(|| drop(gpus.helper().map(|helper| helper.release(name))));
    }
}
