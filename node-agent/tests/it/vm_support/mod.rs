//! Fixtures for tests with real VMs: kernel, initramfs with the echo guest, driver and directories.
#![allow(
    dead_code,
    clippy::unwrap_used,
    clippy::print_stderr,
    reason = "each test module uses only some of the fixture"
)]

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use tempfile::TempDir;
use towline_node_agent::vm::qemu::{AccelChoice, Qemu, QemuConfig};
use towline_node_agent::vm::{DiskLimits, Starter, VmIdentity, initramfs, kernel};

pub(crate) const SECRET: [u8; 32] = [0x5e; 32];
/// Timeout for a boot on a loaded machine.
pub(crate) const BOOT_TIMEOUT: Duration = Duration::from_secs(90);

pub(crate) fn run_async(test: impl Future<Output = ()>) {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap()
        .block_on(test);
}

/// A VM's directory. Dropping it kills any VM that a failed test left there.
pub(crate) struct VmDir {
    dir: PathBuf,
    _guard: TempDir,
}

impl Drop for VmDir {
    fn drop(&mut self) {
        let identity = std::fs::read(self.dir.join("vm.json")).unwrap_or_default();
        let Ok(identity) = serde_json::from_slice::<VmIdentity>(&identity) else { return };
        let cwd = std::fs::read_link(format!("/proc/{}/cwd", identity.pid));
        if cwd.is_ok_and(|cwd| cwd == self.dir) {
            let _ = Command::new("kill").args(["-KILL", &identity.pid.to_string()]).status();
        }
    }
}

/// Creates a VM directory whose path exceeds the length limit of a socket address.
pub(crate) fn vm_dir() -> (VmDir, PathBuf) {
    let guard = tempfile::tempdir().unwrap();
    let dir = guard.path().join("d".repeat(60)).join("e".repeat(60));
    std::fs::create_dir_all(&dir).unwrap();
    let dir = std::fs::canonicalize(dir).unwrap();
    (VmDir { dir: dir.clone(), _guard: guard }, dir)
}

/// Returns the product's cache directory, so that the kernel is downloaded only once.
pub(crate) fn cache_dir() -> PathBuf {
    let base = std::env::var_os("XDG_CACHE_HOME")
        .map(PathBuf::from)
        .or_else(|| std::env::var_os("HOME").map(|home| Path::new(&home).join(".cache")));
    base.unwrap_or_else(std::env::temp_dir).join("towline")
}

/// Returns a driver with the echo guest, or reports a skip if no VM can run.
pub(crate) async fn driver() -> Option<Qemu> {
    Some(Qemu::new(config()?).await.unwrap())
}

/// Returns the accelerator. The test runner asks for emulation on a machine where KVM cannot work.
pub(crate) fn accel() -> AccelChoice {
    let must_emulate = std::env::var_os("TOWLINE_ACCEL").is_some_and(|accel| accel == "tcg");
    if must_emulate { AccelChoice::Tcg } else { AccelChoice::Auto }
}

/// Returns the configuration of [`driver`].
pub(crate) fn config() -> Option<QemuConfig> {
    if Command::new("qemu-system-x86_64").arg("--version").output().is_err() {
        eprintln!("SKIPPED: qemu-system-x86_64 is not installed");
        return None;
    }
    let cache_dir = cache_dir();
    let kernel = match kernel::ensure(&cache_dir, &|text| eprintln!("{text}")) {
        Ok(kernel) => kernel,
        Err(
            error @ (kernel::KernelError::Tool { .. } | kernel::KernelError::Unavailable { .. }),
        ) => {
            eprintln!("SKIPPED: no guest kernel: {error}");
            return None;
        }
        Err(error) => panic!("{error:?}"),
    };
    let initramfs = initramfs::ensure(&cache_dir, &kernel, &echo_guest()).unwrap();
    let accel = accel();
    let starter = Starter::Own;
    let disk_limits = DiskLimits::default();
    Some(QemuConfig { cache_dir, kernel, initramfs, accel, starter, disk_limits })
}

fn echo_guest() -> PathBuf {
    static_guests().join("examples/echo_guest")
}

/// Builds the static guests as `make guest-dev` does, and returns their directory. Other arguments would
/// compile their dependencies again.
pub(crate) fn static_guests() -> PathBuf {
    const TARGET: &str = "x86_64-unknown-linux-gnu";
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let target_dir =
        std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), PathBuf::from);
    let built = Command::new(env!("CARGO"))
        .current_dir(root)
        .env("RUSTFLAGS", "-C target-feature=+crt-static")
        .args(["build", "-q", "-p", "towline-guest-agent", "--bins"])
        .args(["-p", "towline-streams", "--example", "echo_guest"])
        .args(["--profile", "guest-dev", "--target", TARGET])
        .status()
        .unwrap();
    assert!(built.success(), "building the guests: {built}");
    target_dir.join(TARGET).join("guest-dev")
}
