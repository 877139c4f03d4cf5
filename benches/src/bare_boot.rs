//! Baselines for a cold and a warm start: the time from spawning the VMM to the guest agent's hello. It uses
//! the same VMM, kernel and initramfs as a node, with no other Towline component running.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use towline_end_to_end::cluster::ACCEL;
use towline_node_agent::vm::cloud_hypervisor::{self, CloudHypervisor, CloudHypervisorConfig};
use towline_node_agent::vm::guest_link::GuestLink;
use towline_node_agent::vm::qemu::{AccelChoice, Qemu, QemuConfig};
use towline_node_agent::vm::{Accel, DiskLimits, Hypervisor, Starter, VmSpec, initramfs, kernel};

const HELLO_TIMEOUT: Duration = Duration::from_secs(120);

/// Boots one VM and returns the time taken.
pub(crate) fn once(
    cache: &Path,
    guest_agent: &Path,
    shape: (u32, u64),
) -> anyhow::Result<Duration> {
    time(cache, guest_agent, shape, false)
}

/// Restores one VM from the cache's template and returns the time taken.
pub(crate) fn restore(
    cache: &Path,
    guest_agent: &Path,
    shape: (u32, u64),
) -> anyhow::Result<Duration> {
    time(cache, guest_agent, shape, true)
}

fn time(
    cache: &Path,
    guest_agent: &Path,
    shape: (u32, u64),
    is_warm: bool,
) -> anyhow::Result<Duration> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .context("starting the runtime")?;
    runtime.block_on(start(cache.to_owned(), guest_agent, shape, is_warm))
}

async fn start(
    cache_dir: PathBuf,
    guest_agent: &Path,
    (cpus, memory_mib): (u32, u64),
    is_warm: bool,
) -> anyhow::Result<Duration> {
    let driver = driver(cache_dir, guest_agent).await?;
    let folder = tempfile::tempdir()?;
    let spec = VmSpec {
        cpus,
        memory_mib,
        processes_max: 64,
        layers: Vec::new(),
        upper: None,
        dir: folder.path().to_owned(),
        console: false,
    };

    let start = Instant::now();
    let vm = if is_warm {
        driver.restore(&spec).await?.context("the cache has no template of this shape")?
    } else {
        driver.boot(&spec).await?
    };
    let link = GuestLink::connect(&vm, [7; 32], HELLO_TIMEOUT).await;
    let took = start.elapsed();

    vm.kill().context("killing the guest")?;
    vm.wait_exit().await;
    link.map(|_| took).context("waiting for the guest agent's hello")
}

/// The VMM that this machine's microVMs use.
pub(crate) struct Vmm {
    /// Its name, version and accelerator.
    pub(crate) description: String,
    pub(crate) has_kvm: bool,
}

pub(crate) fn find_vmm(cache: &Path, guest_agent: &Path) -> anyhow::Result<Vmm> {
    let runtime = tokio::runtime::Runtime::new().context("starting the runtime")?;
    let driver = runtime.block_on(driver(cache.to_owned(), guest_agent))?;
    let capabilities = driver.capabilities();
    let has_kvm = capabilities.accel == Accel::Kvm;
    let accelerator = if has_kvm { "KVM" } else { "emulation" };
    let description =
        format!("{} {} with {accelerator}", capabilities.driver, capabilities.version);
    Ok(Vmm { description, has_kvm })
}

async fn driver(cache_dir: PathBuf, guest_agent: &Path) -> anyhow::Result<Box<dyn Hypervisor>> {
    let kernel = kernel::ensure(&cache_dir, &|_| {})?;
    let initramfs = initramfs::ensure(&cache_dir, &kernel, guest_agent)?;
    let starter = Starter::Own;
    let disk_limits = DiskLimits::default();
    Ok(match cloud_hypervisor::find_program() {
        Some(program) => {
            let config = CloudHypervisorConfig {
                cache_dir,
                program,
                kernel,
                initramfs,
                starter,
                disk_limits,
            };
            Box::new(CloudHypervisor::new(config).await?)
        }
        None => {
            let must_emulate = std::env::var_os(ACCEL).is_some_and(|accel| accel == "tcg");
            let accel = if must_emulate { AccelChoice::Tcg } else { AccelChoice::Auto };
            let config = QemuConfig { cache_dir, kernel, initramfs, accel, starter, disk_limits };
            Box::new(Qemu::new(config).await?)
        }
    })
}
