//! `tow doctor`: checks this machine and suggests fixes.
//!
//! Exits with 1 if a requirement is missing: one of the embedded cluster, unless this machine is only
//! a client. Changes nothing but the cache without `--fix`.

mod fix;
mod kernel;
mod scanners;
mod self_test;

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use clap::Args;
use serde::{Deserialize, Serialize};
use towline_daemon::client::DaemonClient;
use towline_daemon::runtime_dir::{RuntimeDir, RuntimeDirError};
use towline_images::distribution::{Distribution, Package, UPDATE_ADVICE, known_fault, kvm_advice};
use towline_rpc::identity::CertificateInfo;
use towline_sdk::config::{Config, EMBEDDED};
use towline_sdk::{env_vars, human};

use crate::embedded::{self, Holder, INSTALL_HINT, Layout, Unsupported};
use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::output::lines::{counted, drivers};
use fix::Fix;

/// Arguments of `tow doctor`.
#[derive(Debug, Args)]
pub struct DoctorArgs {
    /// Fix the problems that need no extra privileges, and report each change
    #[arg(long)]
    pub fix: bool,
    /// Test this build's system calls instead, in a scratch folder and without a cluster
    #[arg(long, conflicts_with = "fix")]
    pub self_test: bool,
    /// Start no microVM, for a support bundle
    #[arg(long, hide = true)]
    pub no_microvm: bool,
    /// Print one JSON object per check
    #[arg(long)]
    pub json: bool,
}

/// Programs that a node needs, with their packages.
const PROGRAMS: &[(&str, Package)] = &[
    ("qemu-system-x86_64", Package::Qemu),
    ("mksquashfs", Package::SquashfsTools),
    ("mke2fs", Package::E2fsprogs),
    ("depmod", Package::Kmod),
];
/// Free disk space below which images and disks soon fail to fit.
const MIN_FREE_DISK: u64 = 5 << 30;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Grade {
    Ok,
    /// The check passed with a caveat.
    Note,
    Missing,
}

#[derive(Debug)]
struct Check {
    name: &'static str,
    grade: Grade,
    found: String,
    todo: String,
    fix: Option<Fix>,
}

#[derive(Serialize)]
#[serde(tag = "schema", rename = "towline.check/1")]
struct CheckView<'a> {
    name: &'a str,
    grade: Grade,
    found: &'a str,
    todo: &'a str,
    fix: Option<String>,
}

#[derive(Serialize)]
#[serde(tag = "schema", rename = "towline.fix/1")]
struct FixView<'a> {
    name: &'a str,
    fixed: bool,
    did: &'a str,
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

pub(super) async fn run(args: DoctorArgs, env: &Env) -> Outcome {
    if args.self_test {
        return self_test::run(&env.printer).await;
    }
    let layout = Layout::new()?;
    let with_progress = async || {
        let _progress = env.printer.progress("checking this machine");
        check_all(&layout, !args.no_microvm).await
    };
    let mut checks = with_progress().await;
    if args.fix && apply_fixes(&checks, &layout, env).await? {
        checks = with_progress().await;
    }
    for check in &checks {
        match env.printer.json() {
            true => env.printer.view(&view(check))?,
            false => text(check).iter().try_for_each(|line| env.printer.answer(line))?,
        }
    }
    if let Some(line) = install(&checks).filter(|_| !env.printer.json()) {
        env.printer.answer(line)?;
    }
    let fixable = checks.iter().filter(|check| check.fix.is_some()).count();
    if fixable > 0 && !args.fix {
        env.printer.hint(format!("`tow doctor --fix` can fix {fixable} of these"));
    }
    let missing = checks.iter().any(|check| check.grade == Grade::Missing);
    Ok(if missing { Exit::NO } else { Exit::OK })
}

/// Applies all available fixes. Returns whether any succeeded.
async fn apply_fixes(checks: &[Check], layout: &Layout, env: &Env) -> anyhow::Result<bool> {
    let mut any = false;
    for (check, fix) in checks.iter().filter_map(|check| Some((check, check.fix.as_ref()?))) {
        let done = fix.apply(layout, &env.printer).await;
        any |= done.is_ok();
        let (mark, fixed, text) = match done {
            Ok(text) => ("fixed  ", true, text),
            Err(error) => ("FAILED ", false, format!("{error:#}")),
        };
        env.printer.result(
            &FixView { name: check.name, fixed, did: &text },
            format!("{mark} {}: {text}", check.name),
        )?;
    }
    Ok(any)
}

/// Returns a command that installs all missing packages. It needs root, so the user runs it.
fn install(checks: &[Check]) -> Option<String> {
    let lacks = |name: &str| {
        let has_failed = checks.iter().any(|check| check.name == name && check.grade != Grade::Ok);
        has_failed && find_program(name).is_none()
    };
    let packages: Vec<Package> =
        PROGRAMS.iter().filter(|(name, _)| lacks(name)).map(|(_, package)| *package).collect();
    let command =
        Distribution::of_host().install_command(&packages).filter(|_| !packages.is_empty())?;
    let sudo = if rustix::process::geteuid().is_root() { "" } else { "sudo " };
    Some(format!("install the missing packages: {sudo}{command}"))
}

async fn check_all(layout: &Layout, with_microvm: bool) -> Vec<Check> {
    if let Some(unsupported) = Unsupported::find() {
        let mode = Check::note("client only", unsupported.to_string(), "");
        return vec![mode, folders(layout), daemon().await, cluster(layout).await];
    }
    let mut checks = vec![kernel::architecture()];
    checks.extend(PROGRAMS.iter().map(|(name, package)| program(name, *package)));
    checks.extend(["towline-control-plane", "towline-node-agent"].map(binary));
    checks.push(guest_agent());
    checks.push(kernel::guest_kernel(layout).await);
    checks.extend(scanners::check(layout).await);
    checks.push(kvm());
    if with_microvm && checks.iter().all(|check| check.grade != Grade::Missing) {
        checks.push(kernel::microvm(layout).await);
    }
    checks.push(disk(layout));
    checks.push(memory());
    checks.push(folders(layout));
    checks.push(leftovers(layout));
    checks.push(daemon().await);
    checks.push(cluster(layout).await);
    checks.push(certificate(layout));
    checks
}

/// Checks the configuration, data and cache directories, and reports the first unusable one.
fn folders(layout: &Layout) -> Check {
    const NAME: &str = "folders";
    let keys = layout.keys.parent().unwrap_or(&layout.keys);
    for path in [keys, &layout.data, &layout.cache] {
        if let Err((found, fix)) = fix::folder(path) {
            let uid = rustix::process::geteuid().as_raw();
            let todo = match &fix {
                Some(fix) => fix.describe(),
                None => format!("change its owner: chown -R {uid} '{}'", path.display()),
            };
            return Check::missing(NAME, found, todo).with_fix(fix);
        }
    }
    Check::ok(NAME, format!("`{}` and the other directories are writable", layout.data.display()))
}

/// Checks for orphaned VM processes.
fn leftovers(layout: &Layout) -> Check {
    const NAME: &str = "leftovers";
    match fix::orphans(layout) {
        orphans if orphans.is_empty() => Check::ok(NAME, "none"),
        orphans => {
            let fix = Fix::Kill(orphans);
            let found = "VMs are still running after their directories were removed";
            Check::note(NAME, found, fix.describe()).with_fix(Some(fix))
        }
    }
}

fn certificate(layout: &Layout) -> Check {
    const NAME: &str = "certificate";
    let context = match Config::load() {
        Ok(mut config) => match config.context.remove(EMBEDDED) {
            Some(context) => context,
            None => return Check::ok(NAME, "none yet; issued when the embedded cluster starts"),
        },
        Err(error) => return Check::missing(NAME, error.to_string(), "fix or remove that file"),
    };
    let wrong = match towline_sdk::small_file::read_config(&context.cert_file) {
        Err(error) => format!("`{}`: {error}", context.cert_file.display()),
        Ok(pem) => match CertificateInfo::from_pem(&pem) {
            Err(error) => format!("`{}`: {error}", context.cert_file.display()),
            Ok(info) if info.not_after <= SystemTime::now() => "it has expired".into(),
            Ok(info) => {
                let left = info.not_after.duration_since(SystemTime::now()).unwrap_or_default();
                return Check::ok(NAME, format!("valid for {}", human::duration(left)));
            }
        },
    };
    // A stopped cluster issues a new certificate when it starts.
    match Holder::find(&layout.lock()) {
        Ok(Some(_)) => {
            Check::missing(NAME, wrong, Fix::Renew.describe()).with_fix(Some(Fix::Renew))
        }
        _ => Check::note(NAME, wrong, "`tow up --detach` renews it"),
    }
}

fn view(check: &Check) -> CheckView<'_> {
    CheckView {
        name: check.name,
        grade: check.grade,
        found: &check.found,
        todo: &check.todo,
        fix: check.fix.as_ref().map(Fix::describe),
    }
}

fn text(check: &Check) -> Vec<String> {
    let mark = match check.grade {
        Grade::Ok => "ok     ",
        Grade::Note => "note   ",
        Grade::Missing => "MISSING",
    };
    let mut lines = vec![format!("{mark} {}: {}", check.name, check.found)];
    if !check.todo.is_empty() {
        lines.push(format!("        {}", check.todo));
    }
    lines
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

fn binary(name: &'static str) -> Check {
    match Layout::binary(name) {
        Ok(path) => Check::ok(name, path.display().to_string()),
        Err(error) => Check::missing(name, error.to_string(), INSTALL_HINT),
    }
}

fn guest_agent() -> Check {
    const NAME: &str = "guest agent";
    let named = env_vars::get(env_vars::TOWLINE_GUEST_AGENT).map(PathBuf::from);
    let path = match named.map_or_else(|| Layout::binary("towline-guest-agent-static"), Ok) {
        Ok(path) => path,
        Err(error) => return Check::missing(NAME, error.to_string(), INSTALL_HINT),
    };
    match std::fs::read(&path) {
        Ok(bytes) if is_static(&bytes) => Check::ok(NAME, path.display().to_string()),
        Ok(_) => Check::missing(
            NAME,
            format!("`{}` is not statically linked", path.display()),
            INSTALL_HINT,
        ),
        Err(error) => Check::missing(NAME, format!("`{}`: {error}", path.display()), INSTALL_HINT),
    }
}

/// Returns whether an ELF file needs no interpreter. The initramfs has no dynamic loader.
fn is_static(elf: &[u8]) -> bool {
    const INTERPRETER: u32 = 3;
    let u16_at = |at: usize| Some(u16::from_le_bytes(elf.get(at..at + 2)?.try_into().ok()?));
    let u32_at = |at: usize| Some(u32::from_le_bytes(elf.get(at..at + 4)?.try_into().ok()?));
    let u64_at = |at: usize| Some(u64::from_le_bytes(elf.get(at..at + 8)?.try_into().ok()?));
    if elf.get(..5) != Some(b"\x7fELF\x02") {
        return false;
    }
    let headers = || {
        let offset = usize::try_from(u64_at(32)?).ok()?;
        let size = usize::from(u16_at(54)?);
        let count = usize::from(u16_at(56)?);
        (0..count).map(|n| u32_at(offset.checked_add(n * size)?)).collect::<Option<Vec<u32>>>()
    };
    headers().is_some_and(|kinds| !kinds.contains(&INTERPRETER))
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

fn disk(layout: &Layout) -> Check {
    const NAME: &str = "disk space";
    let existing = |path: &Path| path.ancestors().find(|dir| dir.is_dir()).map(Path::to_owned);
    let Some(dir) = existing(&layout.data) else {
        return Check::missing(NAME, format!("`{}` cannot be created", layout.data.display()), "");
    };
    match rustix::fs::statvfs(&dir) {
        Ok(stat) => {
            let free = stat.f_bavail.saturating_mul(stat.f_frsize);
            let found = format!("{} free at `{}`", human::bytes(free), dir.display());
            match free >= MIN_FREE_DISK {
                true => Check::ok(NAME, found),
                false => Check::note(
                    NAME,
                    found,
                    "images and disks need more space: free some, or set XDG_DATA_HOME",
                ),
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
    match total_kib {
        Some(kib) => {
            let admitted = kib / 4 * 3;
            let found = format!(
                "{}; an embedded node admits {}",
                human::bytes(kib << 10),
                human::bytes(admitted << 10)
            );
            match admitted >= 2 << 20 {
                true => Check::ok(NAME, found),
                false => {
                    Check::note(NAME, found, "request less memory than the default: --memory 512m")
                }
            }
        }
        None => Check::note(NAME, "unknown", ""),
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
                counted(status.links.into(), "link"),
                counted(status.streams.into(), "stream")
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
                let found = format!("not running; `{}` is a stale socket", path.display());
                let fix = Fix::Socket(path);
                Check::note(NAME, found, fix.describe()).with_fix(Some(fix))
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

fn is_own_directory(path: &Path) -> bool {
    use std::os::unix::fs::MetadataExt as _;
    std::fs::symlink_metadata(path)
        .is_ok_and(|meta| meta.is_dir() && meta.uid() == rustix::process::geteuid().as_raw())
}

/// Returns the daemon's socket if it exists but refuses connections.
fn stale_socket() -> Option<PathBuf> {
    let path = RuntimeDir::discover().ok()?.socket();
    let refused = std::os::unix::net::UnixStream::connect(&path).err()?;
    (refused.kind() == std::io::ErrorKind::ConnectionRefused).then_some(path)
}

async fn cluster(layout: &Layout) -> Check {
    const NAME: &str = "cluster";
    let config = match Config::load() {
        Ok(config) => config,
        Err(error) => return Check::missing(NAME, error.to_string(), "fix or remove that file"),
    };
    match config.current.as_deref() {
        Some(name) if name != EMBEDDED => {
            return Check::ok(NAME, format!("context `{name}`; `tow status` checks it"));
        }
        _ => {}
    }
    match Holder::find(&layout.lock()) {
        Ok(None) => {
            if let Some(unsupported) = Unsupported::find() {
                return Check::note(NAME, "no cluster is configured", unsupported.hint());
            }
            let check = Check::note(NAME, "the embedded cluster is down", "tow up --detach");
            // Restart only a cluster that crashed, not one that was stopped or never started.
            let died = config.context.contains_key(EMBEDDED) && !layout.down_mark().exists();
            return check.with_fix(died.then_some(Fix::Start));
        }
        Ok(Some(_)) => {}
        Err(error) => return Check::missing(NAME, error.to_string(), ""),
    }
    match embedded::health(layout).await {
        Ok(health) if health.nodes.iter().any(|node| node.version != env!("CARGO_PKG_VERSION")) => {
            let found = "the embedded cluster still runs another version than this client's";
            Check::note(
                NAME,
                found,
                "`tow down` stops it and its sandboxes, and the next command starts this version",
            )
        }
        Ok(health) if health.is_ready() => {
            let drivers: Vec<_> = health.nodes.iter().map(drivers).collect();
            Check::ok(NAME, format!("embedded, ready; sandboxes run in: {}", drivers.join("; ")))
        }
        Ok(_) => Check::missing(
            NAME,
            "the embedded cluster is up but its node is not ready",
            format!("see `{}`", layout.log("node-agent").display()),
        ),
        Err(error) => Check::missing(
            NAME,
            format!("the embedded cluster does not answer: {error:#}"),
            format!("see `{}`", layout.log("control-plane").display()),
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
