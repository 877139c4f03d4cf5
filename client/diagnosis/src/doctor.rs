//! The checks of `tow doctor`. They change nothing but the cache, and offer a [`Fix`] where one exists.

mod fix;
mod kernel;
mod scanners;

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use towline_daemon::client::DaemonClient;
use towline_daemon::runtime_dir::{RuntimeDir, RuntimeDirError};
use towline_images::distribution::{Distribution, Package, UPDATE_ADVICE, known_fault, kvm_advice};
use towline_rpc::identity::CertificateInfo;
use towline_sdk::config::{Config, EMBEDDED};
use towline_sdk::{env_vars, human};

use crate::embedded::EmbeddedCluster;
pub use fix::Fix;

/// Programs that a node needs, with their packages.
const PROGRAMS: &[(&str, Package)] = &[
    ("qemu-system-x86_64", Package::Qemu),
    ("mksquashfs", Package::SquashfsTools),
    ("mke2fs", Package::E2fsprogs),
    ("depmod", Package::Kmod),
];
/// Free disk space below which images and disks soon fail to fit.
const MIN_FREE_DISK: u64 = 5 << 30;

/// The result of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Grade {
    /// The check passed.
    Ok,
    /// The check passed with a caveat.
    Note,
    /// A requirement is not met.
    Missing,
}

/// One finding about this machine.
#[derive(Debug)]
pub struct Check {
    /// The subject of the check.
    pub name: &'static str,
    /// The result.
    pub grade: Grade,
    /// A description of the current state.
    pub found: String,
    /// The next step for the user, or an empty text.
    pub todo: String,
    /// A repair that needs no extra privileges.
    pub fix: Option<Fix>,
}

impl Check {
    fn ok(name: &'static str, found: impl Into<String>) -> Self {
        Self { name, grade: Grade::Ok, found: found.into(), todo: String::new(), fix: None }
    }

    fn note(name: &'static str, found: impl Into<String>, todo: impl Into<String>) -> Self {
        Self { name, grade: Grade::Note, found: found.into(), todo: todo.into(), fix: None }
    }

    fn missing(name: &'static str, found: impl Into<String>, todo: impl Into<String>) -> Self {
        Self { name, grade: Grade::Missing, found: found.into(), todo: todo.into(), fix: None }
    }

    fn with_fix(self, fix: Option<Fix>) -> Self {
        Self { fix, ..self }
    }
}

/// Returns a command that installs all missing packages. It needs root, so the user runs it.
pub fn install_advice(checks: &[Check]) -> Option<String> {
    let mut packages = Vec::new();
    for (name, package) in PROGRAMS {
        let has_failed = checks.iter().any(|check| check.name == *name && check.grade != Grade::Ok);
        if has_failed && find_program(name).is_none() {
            packages.push(*package);
        }
    }
    if packages.is_empty() {
        return None;
    }

    let command = Distribution::of_host().install_command(&packages)?;
    let sudo = if rustix::process::geteuid().is_root() { "" } else { "sudo " };
    Some(format!("install the missing packages: {sudo}{command}"))
}

/// Runs all checks that apply to this machine. Only with `with_microvm` does it start a VM.
pub async fn check_all(embedded: &dyn EmbeddedCluster, with_microvm: bool) -> Vec<Check> {
    if let Some(unsupported) = embedded.unsupported() {
        let mode = Check::note("client only", unsupported.reason, "");
        return vec![mode, folders(embedded), daemon().await, cluster(embedded).await];
    }

    let mut checks = vec![kernel::architecture()];
    checks.extend(PROGRAMS.iter().map(|(name, package)| program(name, *package)));
    checks
        .extend(["towline-control-plane", "towline-node-agent"].map(|name| binary(embedded, name)));
    checks.push(guest_agent(embedded));
    checks.push(kernel::guest_kernel(embedded).await);
    checks.extend(scanners::check(embedded).await);
    checks.push(kvm());

    // A VM cannot start unless everything above is in place.
    if with_microvm && checks.iter().all(|check| check.grade != Grade::Missing) {
        checks.push(kernel::microvm(embedded).await);
    }

    checks.push(disk(embedded));
    checks.push(memory());
    checks.push(folders(embedded));
    checks.push(leftovers(embedded));
    checks.push(daemon().await);
    checks.push(cluster(embedded).await);
    checks.push(certificate(embedded));
    checks
}

/// Checks the configuration, data and cache directories, and reports the first unusable one.
fn folders(embedded: &dyn EmbeddedCluster) -> Check {
    const NAME: &str = "folders";
    let keys = embedded.keys_dir().parent().unwrap_or(embedded.keys_dir());
    for path in [keys, embedded.data_dir(), embedded.cache_dir()] {
        if let Err((problem, fix)) = fix::folder(path) {
            let uid = rustix::process::geteuid().as_raw();
            let todo = match &fix {
                Some(fix) => fix.describe(),
                None => format!("change its owner: chown -R {uid} '{}'", path.display()),
            };
            return Check::missing(NAME, problem, todo).with_fix(fix);
        }
    }

    Check::ok(
        NAME,
        format!("`{}` and the other directories are writable", embedded.data_dir().display()),
    )
}

/// Checks for orphaned VM processes.
fn leftovers(embedded: &dyn EmbeddedCluster) -> Check {
    const NAME: &str = "leftovers";

    let orphans = fix::orphans(embedded);
    if orphans.is_empty() {
        return Check::ok(NAME, "none");
    }

    let fix = Fix::Kill(orphans);
    let problem = "VMs are still running after their directories were removed";
    Check::note(NAME, problem, fix.describe()).with_fix(Some(fix))
}

fn certificate(embedded: &dyn EmbeddedCluster) -> Check {
    const NAME: &str = "certificate";
    let context = match Config::load() {
        Ok(mut config) => match config.context.remove(EMBEDDED) {
            Some(context) => context,
            None => return Check::ok(NAME, "none yet; issued when the embedded cluster starts"),
        },
        Err(error) => return Check::missing(NAME, error.to_string(), "fix or remove that file"),
    };

    let problem = match towline_sdk::small_file::read_config(&context.cert_file) {
        Err(error) => format!("`{}`: {error}", context.cert_file.display()),
        Ok(pem) => match CertificateInfo::from_pem(&pem) {
            Err(error) => format!("`{}`: {error}", context.cert_file.display()),
            Ok(info) if info.not_after <= SystemTime::now() => "it has expired".into(),
            Ok(info) => {
                let remaining =
                    info.not_after.duration_since(SystemTime::now()).unwrap_or_default();
                return Check::ok(NAME, format!("valid for {}", human::duration(remaining)));
            }
        },
    };

    // A stopped cluster issues a new certificate when it starts.
    match embedded.is_running() {
        Ok(true) => Check::missing(NAME, problem, Fix::Renew.describe()).with_fix(Some(Fix::Renew)),
        _ => Check::note(NAME, problem, "`tow up --detach` renews it"),
    }
}

/// Searches `PATH` and the `sbin` directories, which usually only root's `PATH` includes.
fn find_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let system = ["/usr/sbin", "/sbin"].map(PathBuf::from);
    std::env::split_paths(&path).chain(system).map(|dir| dir.join(name)).find(|path| path.is_file())
}

fn program(name: &'static str, package: Package) -> Check {
    let todo = Distribution::of_host().advice(package);
    match find_program(name) {
        Some(path) => match known_fault(package, &path) {
            Some(fault) => {
                Check::note(name, format!("`{}` {fault}", path.display()), UPDATE_ADVICE)
            }
            None => Check::ok(name, path.display().to_string()),
        },
        None if package == Package::Qemu && has_cloud_hypervisor() => {
            Check::ok(name, "not needed, as long as Cloud Hypervisor can use KVM")
        }
        None if package == Package::Kmod => {
            Check::note(name, "not found: guests have no /lib/modules", todo)
        }
        None => Check::missing(name, "not found", todo),
    }
}

fn has_cloud_hypervisor() -> bool {
    let is_named =
        std::env::var_os("TOWLINE_CLOUD_HYPERVISOR").is_some_and(|path| !path.is_empty());
    is_named || find_program("cloud-hypervisor").is_some()
}

fn binary(embedded: &dyn EmbeddedCluster, name: &'static str) -> Check {
    match embedded.binary(name) {
        Ok(path) => Check::ok(name, path.display().to_string()),
        Err(error) => Check::missing(name, error.to_string(), embedded.install_hint()),
    }
}

fn guest_agent(embedded: &dyn EmbeddedCluster) -> Check {
    const NAME: &str = "guest agent";
    let named = env_vars::get(env_vars::TOWLINE_GUEST_AGENT).map(PathBuf::from);
    let path = match named.map_or_else(|| embedded.binary("towline-guest-agent-static"), Ok) {
        Ok(path) => path,
        Err(error) => return Check::missing(NAME, error.to_string(), embedded.install_hint()),
    };

    match std::fs::read(&path) {
        Ok(bytes) if is_static(&bytes) => Check::ok(NAME, path.display().to_string()),
        Ok(_) => Check::missing(
            NAME,
            format!("`{}` is not statically linked", path.display()),
            embedded.install_hint(),
        ),
        Err(error) => {
            Check::missing(NAME, format!("`{}`: {error}", path.display()), embedded.install_hint())
        }
    }
}

/// Returns whether an ELF file needs no interpreter. The initramfs has no dynamic loader.
fn is_static(elf: &[u8]) -> bool {
    const INTERPRETER: u32 = 3;
    elf.starts_with(b"\x7fELF\x02")
        && segment_types(elf).is_some_and(|types| !types.contains(&INTERPRETER))
}

/// Returns the type of each program header of a 64-bit ELF file, or `None` if the file is cut off.
fn segment_types(elf: &[u8]) -> Option<Vec<u32>> {
    let table = usize::try_from(u64::from_le_bytes(bytes_at(elf, 32)?)).ok()?;
    let entry_size = usize::from(u16::from_le_bytes(bytes_at(elf, 54)?));
    let count = usize::from(u16::from_le_bytes(bytes_at(elf, 56)?));

    let mut types = Vec::new();
    for index in 0..count {
        let entry = table.checked_add(index * entry_size)?;
        types.push(u32::from_le_bytes(bytes_at(elf, entry)?));
    }
    Some(types)
}

fn bytes_at<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

/// Checks only that `/dev/kvm` opens. The node tests once whether KVM can run the guest kernel.
fn kvm() -> Check {
    const NAME: &str = "isolation";
    const EMULATED: &str = "microVMs are emulated (TCG): slower, and not a security boundary";

    let open = std::fs::File::options().read(true).write(true).open("/dev/kvm");
    match open {
        Ok(_) => {
            Check::ok(NAME, "/dev/kvm opens; the microVM check shows whether a guest runs under it")
        }
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => Check::note(
            NAME,
            format!("/dev/kvm exists but permission is denied; {EMULATED}"),
            "add yourself to the group `kvm` and log in again",
        ),
        Err(_) => Check::note(
            NAME,
            format!("no /dev/kvm; {EMULATED}"),
            format!("{}; until then, run only what you trust", kvm_advice()),
        ),
    }
}

fn disk(embedded: &dyn EmbeddedCluster) -> Check {
    const NAME: &str = "disk space";

    // The data directory may not exist yet. It will be on the file system of its nearest ancestor.
    let Some(dir) = embedded.data_dir().ancestors().find(|dir| dir.is_dir()) else {
        return Check::missing(
            NAME,
            format!("`{}` cannot be created", embedded.data_dir().display()),
            "",
        );
    };

    match rustix::fs::statvfs(dir) {
        Ok(stat) => {
            let free = stat.f_bavail.saturating_mul(stat.f_frsize);
            let finding = format!("{} free at `{}`", human::bytes(free), dir.display());
            if free >= MIN_FREE_DISK {
                Check::ok(NAME, finding)
            } else {
                Check::note(
                    NAME,
                    finding,
                    "images and disks need more space: free some, or set XDG_DATA_HOME",
                )
            }
        }
        Err(error) => Check::missing(NAME, format!("`{}`: {error}", dir.display()), ""),
    }
}

fn memory() -> Check {
    const NAME: &str = "memory";
    let text = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let total_kib = text.lines().find_map(|line| {
        line.strip_prefix("MemTotal:")?.trim().strip_suffix(" kB")?.parse::<u64>().ok()
    });
    let Some(total_kib) = total_kib else { return Check::note(NAME, "unknown", "") };

    let admitted_kib = total_kib / 4 * 3;
    let finding = format!(
        "{}; an embedded node admits {}",
        human::bytes(total_kib << 10),
        human::bytes(admitted_kib << 10)
    );
    if admitted_kib >= 2 << 20 {
        Check::ok(NAME, finding)
    } else {
        Check::note(NAME, finding, "request less memory than the default: --memory 512m")
    }
}

async fn daemon() -> Check {
    const NAME: &str = "daemon";
    let ask = async {
        let runtime_dir = RuntimeDir::discover()?;
        DaemonClient::new(runtime_dir, EMBEDDED)?.status().await
    };

    match ask.await {
        Ok(Some(status)) if status.version == towline_daemon::VERSION => Check::ok(
            NAME,
            format!(
                "version {}, pid {}, {}, {}",
                status.version,
                status.pid,
                counted(status.links, "link"),
                counted(status.streams, "stream")
            ),
        ),
        Ok(Some(status)) => Check::note(
            NAME,
            format!(
                "version {} is running; this client is version {}",
                status.version,
                towline_daemon::VERSION
            ),
            "the next `tow run` or `tow exec` replaces it",
        ),
        Ok(None) => match stale_socket() {
            None => Check::ok(NAME, "not running; started when needed"),
            Some(path) => {
                let problem = format!("not running; `{}` is a stale socket", path.display());
                let fix = Fix::Socket(path);
                Check::note(NAME, problem, fix.describe()).with_fix(Some(fix))
            }
        },
        Err(error) => {
            let fix = match error.downcast_ref::<RuntimeDirError>() {
                // Never change another user's directory.
                Some(RuntimeDirError::NotPrivate { path, .. }) if is_own_directory(path) => {
                    Some(Fix::Mode(path.clone(), 0o700))
                }
                _ => None,
            };
            let todo = match &fix {
                Some(fix) => fix.describe(),
                None => "remove the conflicting path, or set XDG_RUNTIME_DIR".into(),
            };
            Check::missing(NAME, format!("{error:#}"), todo).with_fix(fix)
        }
    }
}

fn counted(count: u32, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

fn is_own_directory(path: &Path) -> bool {
    use std::os::unix::fs::MetadataExt as _;
    std::fs::symlink_metadata(path)
        .is_ok_and(|meta| meta.is_dir() && meta.uid() == rustix::process::geteuid().as_raw())
}

/// Returns the daemon's socket if it exists but refuses connections.
fn stale_socket() -> Option<PathBuf> {
    let path = RuntimeDir::discover().ok()?.socket();
    let error = std::os::unix::net::UnixStream::connect(&path).err()?;
    if error.kind() == std::io::ErrorKind::ConnectionRefused { Some(path) } else { None }
}

async fn cluster(embedded: &dyn EmbeddedCluster) -> Check {
    const NAME: &str = "cluster";
    let config = match Config::load() {
        Ok(config) => config,
        Err(error) => return Check::missing(NAME, error.to_string(), "fix or remove that file"),
    };
    if let Some(name) = config.current.as_deref()
        && name != EMBEDDED
    {
        return Check::ok(NAME, format!("context `{name}`; `tow status` checks it"));
    }

    match embedded.is_running() {
        Ok(false) => {
            if let Some(unsupported) = embedded.unsupported() {
                return Check::note(NAME, "no cluster is configured", unsupported.hint);
            }
            let check = Check::note(NAME, "the embedded cluster is down", "tow up --detach");
            // Restart only a cluster that crashed, not one that was stopped or never started.
            let has_crashed = config.context.contains_key(EMBEDDED) && !embedded.was_stopped();
            return check.with_fix(if has_crashed { Some(Fix::Start) } else { None });
        }
        Ok(true) => {}
        Err(error) => return Check::missing(NAME, error.to_string(), ""),
    }

    match embedded.health().await {
        Ok(health)
            if health.versions.iter().any(|version| version != env!("CARGO_PKG_VERSION")) =>
        {
            let problem = "the embedded cluster still runs another version than this client's";
            Check::note(
                NAME,
                problem,
                "`tow down` stops it and its sandboxes, and the next command starts this version",
            )
        }
        Ok(health) if health.is_ready => Check::ok(
            NAME,
            format!("embedded, ready; sandboxes run in: {}", health.drivers.join("; ")),
        ),
        Ok(_) => Check::missing(
            NAME,
            "the embedded cluster is up but its node is not ready",
            format!("see `{}`", embedded.log("node-agent").display()),
        ),
        Err(error) => Check::missing(
            NAME,
            format!("the embedded cluster does not answer: {error:#}"),
            format!("see `{}`", embedded.log("control-plane").display()),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn static_and_dynamic_binaries_are_distinguished() {
        let dynamic = std::fs::read(std::env::current_exe().unwrap()).unwrap();
        assert!(!is_static(&dynamic), "test binaries are linked dynamically");
        assert!(!is_static(b"#!/bin/sh") && !is_static(b""));
        // An ELF file without program headers has no interpreter.
        let mut header = vec![0; 64];
        header[..5].copy_from_slice(b"\x7fELF\x02");
        assert!(is_static(&header));
    }
}
