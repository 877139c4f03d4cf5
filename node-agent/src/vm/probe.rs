//! Probes whether KVM can run the guest kernel on this host. An accessible /dev/kvm proves nothing,
//! so the probe boots a guest and waits, with a timeout, for its hello.
//!
//! A success is cached per kernel, VMM and host boot. A failure is not: its cause, such as another
//! hypervisor or a busy host, may be gone at the next start, and emulation is no security boundary.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::{HypervisorError, Starter, Vm, VmExit, VmSpec};
use crate::host::boot_id;
use crate::vm::guest_link::GuestLink;
use crate::vm::kernel::Kernel;

/// Timeout of a probe after which the driver falls back to emulation. A guest normally responds within a
/// second or two.
pub(super) const OPTIONAL_KVM_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of a probe without which the driver is useless. A guest needs up to a minute if KVM itself is
/// emulated.
pub(super) const REQUIRED_KVM_TIMEOUT: Duration = Duration::from_secs(120);
const PROBE_MEMORY_MIB: u64 = 256;
/// Number of most recent results to cache: several builds of Towline may share a cache.
const VERDICTS_MAX: usize = 8;

#[derive(Debug, Clone, Serialize, Deserialize)]
struct CachedVerdict {
    kernel: String,
    initramfs: String,
    vmm: String,
    boot_id: String,
    #[serde(default)]
    timeout_s: u64,
    /// The reason for a failure that an earlier release has cached.
    refused: Option<String>,
}

/// The reason why KVM is not used.
#[derive(Debug, thiserror::Error)]
pub(super) enum KvmError {
    #[error("accel = \"tcg\" is configured")]
    Disabled,
    #[error("this machine has no /dev/kvm")]
    NoDevice,
    #[error("this user may not open /dev/kvm (add it to the group kvm)")]
    PermissionDenied,
    #[error("could not open /dev/kvm")]
    Open(#[source] std::io::Error),
    #[error("could not test KVM")]
    WorkDir(#[source] std::io::Error),
    #[error("could not test KVM")]
    Boot(#[source] HypervisorError),
    #[error("a guest does not run under KVM here: {0}")]
    Exited(VmExit),
    #[error("a guest under KVM did not answer within {} s", .0.as_secs())]
    TimedOut(Duration),
}

/// The combination that a probe tests.
#[derive(Debug, Clone, Copy)]
pub(super) struct ProbeSubject<'a> {
    pub(super) cache_dir: &'a Path,
    pub(super) driver: &'a str,
    pub(super) version: &'a str,
    pub(super) kernel: &'a Kernel,
    pub(super) initramfs: &'a Path,
    pub(super) starter: &'a Starter,
    pub(super) timeout: Duration,
}

/// Checks that KVM works. `boot` must start a VM under KVM that dies with this process.
pub(super) async fn verdict(
    subject: ProbeSubject<'_>,
    boot: impl AsyncFnOnce(&VmSpec) -> Result<Vm, HypervisorError>,
) -> Result<(), KvmError> {
    opens(subject.starter)?;
    let path = subject.cache_dir.join(format!("kvm-verdict-{}.json", subject.driver));
    let new = CachedVerdict {
        kernel: subject.kernel.digest.clone(),
        initramfs: subject.initramfs.file_name().unwrap_or_default().to_string_lossy().into_owned(),
        vmm: subject.version.to_owned(),
        boot_id: boot_id(),
        timeout_s: subject.timeout.as_secs(),
        refused: None,
    };
    if read(&path).iter().any(|known| same(known, &new) && known.refused.is_none()) {
        return Ok(());
    }

    probe(subject.cache_dir, subject.timeout, boot).await?;
    // If the result cannot be cached, the probe runs again next time.
    let _ = remember(&path, new);
    Ok(())
}

/// Checks that a VMM can open /dev/kvm. One started by the helper always can, if the device exists.
fn opens(starter: &Starter) -> Result<(), KvmError> {
    let device = Path::new("/dev/kvm");
    if starter.is_helper() && device.exists() {
        return Ok(());
    }
    match fs::OpenOptions::new().read(true).write(true).open(device) {
        Ok(_) => Ok(()),
        Err(error) => Err(match error.kind() {
            std::io::ErrorKind::NotFound => KvmError::NoDevice,
            std::io::ErrorKind::PermissionDenied => KvmError::PermissionDenied,
            _ => KvmError::Open(error),
        }),
    }
}

async fn probe(
    cache_dir: &Path,
    bound: Duration,
    boot: impl AsyncFnOnce(&VmSpec) -> Result<Vm, HypervisorError>,
) -> Result<(), KvmError> {
    // Use the cache directory, where leftovers of a killed process are cleaned up.
    let dir = fs::create_dir_all(cache_dir).and_then(|()| tempfile::tempdir_in(cache_dir));
    let dir = dir.map_err(KvmError::WorkDir)?;
    let spec = VmSpec {
        cpus: 1,
        memory_mib: PROBE_MEMORY_MIB,
        processes_max: 0,
        layers: Vec::new(),
        upper: None,
        dir: dir.path().to_owned(),
        console: false,
    };

    let vm = boot(&spec).await.map_err(KvmError::Boot)?;
    let answered = timeout(bound, GuestLink::wait_for_boot(&vm)).await;
    let _ = vm.kill();
    let exit = vm.wait_exit().await;

    match answered {
        Ok(Ok(())) => Ok(()),
        Ok(Err(_)) => Err(KvmError::Exited(exit)),
        Err(_) => Err(KvmError::TimedOut(bound)),
    }
}

fn same(known: &CachedVerdict, new: &CachedVerdict) -> bool {
    (&known.kernel, &known.initramfs, &known.vmm, &known.boot_id, known.timeout_s)
        == (&new.kernel, &new.initramfs, &new.vmm, &new.boot_id, new.timeout_s)
}

fn read(path: &Path) -> Vec<CachedVerdict> {
    let verdicts = fs::read(path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
    verdicts.unwrap_or_default()
}

fn remember(path: &Path, new: CachedVerdict) -> std::io::Result<()> {
    let dir = path.parent().unwrap_or(Path::new("."));
    fs::create_dir_all(dir)?;
    let mut verdicts = read(path);
    verdicts.retain(|known| !same(known, &new));
    verdicts.insert(0, new);
    verdicts.truncate(VERDICTS_MAX);
    let mut file = tempfile::NamedTempFile::new_in(dir)?;
    file.write_all(&serde_json::to_vec_pretty(&verdicts)?)?;
    file.persist(path)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn about(initramfs: &str) -> CachedVerdict {
        CachedVerdict {
            kernel: "kernel".into(),
            initramfs: initramfs.into(),
            vmm: "7.2".into(),
            boot_id: "boot".into(),
            timeout_s: 30,
            refused: None,
        }
    }

    #[test]
    fn the_newest_verdict_per_build_is_cached() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cache/verdicts.json");
        assert!(read(&path).is_empty());
        remember(&path, about("one")).unwrap();
        remember(&path, about("other")).unwrap();
        let refused = CachedVerdict { refused: Some("no answer".into()), ..about("one") };
        remember(&path, refused).unwrap();
        let kept = read(&path);
        assert_eq!(kept.len(), 2);
        assert!(kept[0].initramfs == "one" && kept[0].refused.is_some(), "{kept:?}");
        for number in 0..20 {
            remember(&path, about(&number.to_string())).unwrap();
        }
        assert_eq!(read(&path).len(), VERDICTS_MAX);
        fs::write(&path, "{}").unwrap();
        assert!(read(&path).is_empty(), "an older format is ignored");
    }
}
