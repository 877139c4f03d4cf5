//! Selects and initialises the hypervisor drivers of this host.

use std::sync::Arc;

use anyhow::Context;
use towline_node_helper::client::Helper;

use crate::config::{Config, VmmChoice};
use crate::error::chain;
use crate::store::Store;
use crate::vm::cloud_hypervisor::{CloudHypervisor, CloudHypervisorConfig};
use crate::vm::launch::require_landlock;
use crate::vm::process::Process;
use crate::vm::qemu::{AccelChoice, Qemu, QemuConfig};
use crate::vm::{
    Hypervisor, HypervisorError, Hypervisors, Starter, Vmm, confine, initramfs, kernel,
};

/// Downloads the guest kernel and builds the initramfs, unless they are cached. Blocks, for minutes
/// if it has to download.
pub fn prepare(config: &Config) -> anyhow::Result<QemuConfig> {
    let kernel = kernel::ensure_from(&config.cache_dir, config.kernel.as_deref(), &|text| {
        tracing::info!("{text}");
    })
    .context("getting the guest kernel")?;
    let initramfs = initramfs::ensure(&config.cache_dir, &kernel, &config.guest_agent)
        .context("building the guest's initramfs")?;

    let cache_dir = config.cache_dir.clone();
    let accel = config.accel;
    let starter = starter(config);
    let disk_limits = config.disk_limits;
    Ok(QemuConfig { cache_dir, kernel, initramfs, accel, starter, disk_limits })
}

/// Returns the configured way to start VMM processes.
fn starter(config: &Config) -> Starter {
    if config.helper_starts_vmms { helper_or_own(config) } else { Starter::Own }
}

fn helper_or_own(config: &Config) -> Starter {
    let helper = config.helper.as_ref().map(|socket| Arc::new(Helper::new(socket)));
    helper.map_or(Starter::Own, Starter::Helper)
}

/// Returns the configured drivers, the VM driver first.
pub(super) async fn load(store: &Store, config: &Config) -> anyhow::Result<Hypervisors> {
    let config_copy = config.clone();
    let qemu = tokio::task::spawn_blocking(move || prepare(&config_copy)).await??;

    let running = running_vmm(store, &starter(config)).context("looking for running VMs")?;
    let mut drivers =
        vec![vm_driver(config, running, qemu).await.context("looking for a hypervisor")?];
    if config.isolation_process {
        let parent = config.cgroup_parent.as_ref();
        let process = Process::of_node(&helper_or_own(config), parent, &config.guest_agent);
        drivers.push(Arc::new(process.context("`isolation_process = true` is configured")?));
    }

    for driver in &drivers {
        let capabilities = driver.capabilities();
        let accel = capabilities.accel.as_str();
        let reason = &capabilities.accel_reason;
        tracing::info!(driver = capabilities.driver, accel, reason, "hypervisor ready");
        for missing in &capabilities.missing {
            tracing::warn!(
                driver = capabilities.driver,
                missing,
                "a resource limit is not enforced on this host"
            );
        }
    }
    Ok(Hypervisors::new(drivers))
}

/// Returns the VMM under which an earlier node agent's VMs run, if any do.
fn running_vmm(store: &Store, starter: &Starter) -> Result<Option<Vmm>, HypervisorError> {
    let sandboxes = store.sandboxes().unwrap_or_default().into_iter();
    starter.running_vmm(&sandboxes.map(|id| store.sandbox(id).vm()).collect::<Vec<_>>())
}

/// Returns the configured VM driver. If an earlier node agent's VMs still run, it must be theirs.
pub(crate) async fn vm_driver(
    config: &Config,
    running: Option<Vmm>,
    qemu: QemuConfig,
) -> Result<Arc<dyn Hypervisor>, HypervisorError> {
    if config.landlock_required {
        require_landlock(confine::abi())?;
    }

    // Only the driver of the same VMM can adopt a running VM.
    let choice = match (config.vmm, running) {
        (choice, None)
        | (choice @ VmmChoice::Qemu, Some(Vmm::Qemu))
        | (choice @ VmmChoice::CloudHypervisor, Some(Vmm::CloudHypervisor)) => choice,
        (VmmChoice::Auto, Some(Vmm::Qemu)) => VmmChoice::Qemu,
        (VmmChoice::Auto, Some(Vmm::CloudHypervisor)) => VmmChoice::CloudHypervisor,
        (VmmChoice::Qemu | VmmChoice::CloudHypervisor, Some(running)) => {
            return Err(HypervisorError::InUse { running: running.as_str() });
        }
    };

    let cloud_hypervisor = match choice {
        VmmChoice::Qemu => None,
        VmmChoice::Auto if config.accel == AccelChoice::Tcg => None,
        VmmChoice::Auto => config.cloud_hypervisor.clone(),
        VmmChoice::CloudHypervisor => {
            Some(config.cloud_hypervisor.clone().unwrap_or("cloud-hypervisor".into()))
        }
    };

    // An automatic choice falls back to QEMU if Cloud Hypervisor does not work here.
    if let Some(program) = cloud_hypervisor {
        let QemuConfig { cache_dir, kernel, initramfs, starter, disk_limits, .. } = qemu.clone();
        let driver_config =
            CloudHypervisorConfig { cache_dir, program, kernel, initramfs, starter, disk_limits };
        match CloudHypervisor::with_nesting(driver_config, config.nesting).await {
            Ok(driver) => return Ok(Arc::new(driver)),
            Err(error) if choice == VmmChoice::CloudHypervisor => return Err(error),
            Err(error) => tracing::info!(reason = chain(&error), "cloud hypervisor not used"),
        }
    }
    Ok(Arc::new(Qemu::with_nesting(qemu, config.nesting).await?))
}
