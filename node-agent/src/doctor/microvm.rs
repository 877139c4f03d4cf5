//! The check that proves the others: it boots a guest as the node would, saves it and restores it.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;

use super::Check;
use crate::config::Config;
use crate::node::drivers::vm_driver;
use crate::node::prepare;
use crate::vm::guest_link::GuestLink;
use crate::vm::kernel::{self, Status};
use crate::vm::{Hypervisor, KillOnDrop, Vm, VmSpec};

const NAME: &str = "microVM";
/// Timeout for a boot, a save or a restore, under emulation on a busy host.
const STEP_TIMEOUT: Duration = Duration::from_secs(90);
const MEMORY_MIB: u64 = 256;

/// Runs the check with the configured driver, unless the kernel would have to be downloaded.
#[doc(hidden)] // internal
pub async fn microvm(config: &Config) -> Check {
    let wanted = config.clone();
    let prepared = tokio::task::spawn_blocking(move || {
        match kernel::status(&wanted.cache_dir, wanted.kernel.as_deref())? {
            Status::Download { .. } => Ok(None),
            Status::Cached { .. } | Status::Usable { .. } => prepare(&wanted).map(Some),
        }
    });
    let driver = async {
        let Some(qemu) = prepared.await?? else { return anyhow::Ok(None) };
        Ok(Some(vm_driver(config, None, qemu).await?))
    };

    match driver.await {
        Ok(Some(driver)) => with_driver(driver.as_ref(), &config.cache_dir).await,
        Ok(None) => Check::note(
            NAME,
            "not tested, because the guest kernel is not downloaded yet",
            "run `towline-node-agent prepare`, and check again",
        ),
        Err(error) => {
            Check::missing(NAME, format!("not tested: {error:#}"), "see the checks above")
        }
    }
}

/// Runs the check in a temporary directory of the cache.
pub(super) async fn with_driver(driver: &dyn Hypervisor, cache_dir: &Path) -> Check {
    let has = driver.capabilities();
    let vmm = format!("{} {} with {}", has.driver, has.version, has.accel.as_str());

    let booted = async {
        let work = tempfile::Builder::new().prefix("doctor-").tempdir_in(cache_dir)?;
        let vm = Arc::new(driver.boot(&spec(work.path(), "first")?).await?);
        let guard = KillOnDrop(Some(Arc::clone(&vm)));
        let link = GuestLink::connect(&vm, [0; 32], STEP_TIMEOUT).await?;
        anyhow::Ok((work, guard, vm, link))
    };
    let (work, _guard, vm, _link) = match booted.await {
        Ok(booted) => booted,
        Err(error) => {
            let state = format!("no guest boots under {vmm}: {error:#}");
            return Check::missing(NAME, state, "fix that, or use another build of the VMM");
        }
    };

    match save_and_restore(driver, &vm, work.path()).await {
        Ok(()) if !has.accel_reason.is_empty() => Check::note(
            NAME,
            format!(
                "a guest boots, is saved and is restored under {vmm}, but emulation is not a security \
                 boundary; KVM is not used: {}",
                has.accel_reason
            ),
            "make KVM work and restart the node; until then, run only what you trust",
        ),
        Ok(()) => Check::ok(NAME, format!("a guest boots, is saved and is restored under {vmm}")),
        Err(error) => Check::note(
            NAME,
            format!("a guest boots under {vmm}, but {error:#}"),
            "until that is fixed, forks fail and a sleeping sandbox loses its processes",
        ),
    }
}

async fn save_and_restore(driver: &dyn Hypervisor, vm: &Vm, work: &Path) -> anyhow::Result<()> {
    let saved = work.join("saved");
    let save = async {
        vm.pause().await?;
        driver.save(vm, &saved).await
    };
    let outcome = tokio::time::timeout(STEP_TIMEOUT, save).await;
    outcome.context("saving it timed out")?.context("it could not be saved")?;
    vm.kill()?;
    vm.wait_exit().await;

    let restore = async {
        let copy = Arc::new(driver.start_copy(&spec(work, "second")?, &saved).await?);
        let _guard = KillOnDrop(Some(Arc::clone(&copy)));
        GuestLink::connect(&copy, [0; 32], STEP_TIMEOUT).await?;
        copy.kill()?;
        copy.wait_exit().await;
        anyhow::Ok(())
    };
    restore.await.context("it could not be restored")
}

/// Returns the spec of a guest without disks, in a new directory.
fn spec(work: &Path, name: &str) -> anyhow::Result<VmSpec> {
    let dir = work.join(name);
    DirBuilder::new().mode(0o700).create(&dir)?;
    Ok(VmSpec {
        cpus: 1,
        memory_mib: MEMORY_MIB,
        processes_max: 0,
        layers: Vec::new(),
        upper: None,
        dir,
        console: false,
    })
}
