//! `towline-node-agent doctor`: checks that this machine can run a node, and suggests fixes.
//!
//! It changes nothing but the cache. With a configuration it boots, saves and restores a small guest.

mod gpus;
mod kernel;
mod microvm;
mod scanners;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use serde_json::{Value, json};
use towline_images::distribution::{Distribution, Package, UPDATE_ADVICE, known_fault, kvm_advice};
use towline_node_helper::client::Helper;

use crate::config::{Config, VmmChoice, cache_of_environment};
use crate::error::chain;
use crate::node::drivers::vm_driver;
use crate::node::store_dir;
use crate::node::{capacity, prepare};
use crate::vm::disks;
use crate::vm::{Hypervisor, Vmm, cloud_hypervisor, confine, qemu};

pub use kernel::guest_kernel;
pub use microvm::microvm;
pub use scanners::scanners;

/// Programs that the node agent runs: name, package, and the effect of its absence.
const PROGRAMS: &[(&str, Package, &str)] = &[
    ("mksquashfs", Package::SquashfsTools, "no image can be used"),
    ("mke2fs", Package::E2fsprogs, "sandbox disks cannot be created"),
    ("e2fsck", Package::E2fsprogs, "damaged disks cannot be repaired"),
    ("tune2fs", Package::E2fsprogs, "the disks of older sandboxes get no journal"),
    ("resize2fs", Package::E2fsprogs, "disks cannot grow"),
    ("depmod", Package::Kmod, "guests have no /lib/modules"),
];
/// Programs without which no sandbox can run.
const NEEDED: &[&str] = &["mksquashfs", "mke2fs"];
const KVM: &str = "/dev/kvm";
const SHARED_HUGE_PAGES: &str = "/sys/kernel/mm/transparent_hugepage/shmem_enabled";
/// Free space below which images or disks will soon not fit.
const DISK_MIN_MIB: u64 = 5 << 10;
/// Recommended descriptor limit: the node holds one descriptor per sandbox connection.
const FILES_WANTED: u64 = 65_536;

/// The result of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Grade {
    /// The check passed.
    Ok,
    /// The node works, with a limitation.
    Note,
    /// A requirement is missing: this machine cannot run a node.
    Missing,
}

/// One check and its result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Check {
    /// The subject of the check.
    pub name: &'static str,
    /// The result.
    pub grade: Grade,
    /// The observed state.
    pub found: String,
    /// The suggested fix, or empty if none is needed.
    pub todo: String,
}

impl Check {
    fn ok(name: &'static str, found: impl Into<String>) -> Self {
        Self { name, grade: Grade::Ok, found: found.into(), todo: String::new() }
    }

    fn note(name: &'static str, found: impl Into<String>, todo: impl Into<String>) -> Self {
        Self { name, grade: Grade::Note, found: found.into(), todo: todo.into() }
    }

    fn missing(name: &'static str, found: impl Into<String>, todo: impl Into<String>) -> Self {
        Self { name, grade: Grade::Missing, found: found.into(), todo: todo.into() }
    }

    /// Formats the check for a terminal: one line, plus one for the fix.
    pub fn text(&self) -> String {
        let mark = match self.grade {
            Grade::Ok => "ok     ",
            Grade::Note => "note   ",
            Grade::Missing => "MISSING",
        };
        let todo =
            if self.todo.is_empty() { String::new() } else { format!("\n        {}", self.todo) };
        format!("{mark} {}: {}{todo}", self.name, self.found)
    }

    /// Formats the check as JSON, in the schema of `tow doctor --json`.
    pub fn object(&self) -> Value {
        let grade = match self.grade {
            Grade::Ok => "ok",
            Grade::Note => "note",
            Grade::Missing => "missing",
        };
        json!({
            "schema": "towline.check/1", "name": self.name, "grade": grade,
            "found": self.found, "todo": self.todo,
        })
    }
}

/// Runs all checks. Without `config`, checks assume the defaults or are skipped.
pub async fn check(config: Option<&Config>) -> Vec<Check> {
    let vmm = config.map(|config| config.vmm).unwrap_or_default();
    let helper_socket = config.and_then(|config| config.helper.as_deref());
    let helper_starts_vmms = config.is_some_and(|config| config.helper_starts_vmms);
    let mut checks = vec![kernel::architecture(), processor(), kvm(helper_starts_vmms)];
    checks.extend(vmms(vmm, config.and_then(|config| config.cloud_hypervisor.clone())));
    checks.push(landlock(config.is_some_and(|config| config.landlock_required)));
    // Programs that read `--json` may look for this name.
    checks.push(Check::ok("userfaultfd", "not needed"));
    checks.push(helper(helper_socket));
    checks.extend(PROGRAMS.iter().map(|(name, package, without)| program(name, *package, without)));
    checks.push(descriptors());

    let mut chosen = None;
    match config {
        Some(config) => {
            checks.push(guest_agent(&config.guest_agent));
            checks.push(guest_kernel(&config.cache_dir, config.kernel.as_deref()));
            checks.push(disk_space("data_dir", &config.data_dir));
            checks.push(disk_space("cache_dir", &config.cache_dir));
            checks.extend(images_in_cache(config));
            checks.push(reflinks(&config.data_dir));
            checks.push(offered_capacity(config));
            let (check, driver) = driver(config).await;
            checks.push(check);
            if let Some(driver) = driver {
                checks.push(microvm::with_driver(driver.as_ref(), &config.cache_dir).await);
                chosen = Vmm::of_driver(driver.capabilities().driver);
            }
        }
        None => {
            checks.extend(cache_of_environment().map(|cache| guest_kernel(&cache, None)));
            checks.push(Check::note(
                "configuration",
                "none given: directories, capacity and the choice of VMM were not checked",
                "towline-node-agent --config FILE doctor",
            ));
        }
    }

    if let Some(cache) = config.map(|config| config.cache_dir.clone()).or_else(cache_of_environment)
    {
        let settings = config.map(|config| config.scanner.clone()).unwrap_or_default();
        checks.extend(scanners(&settings, &cache).await);
    }

    if chosen == Some(Vmm::CloudHypervisor) {
        checks.extend(fs::read_to_string(SHARED_HUGE_PAGES).as_deref().map(huge_pages));
    }
    checks.extend(gpus::check(config, chosen));
    checks
}

fn processor() -> Check {
    const NAME: &str = "processor";
    let text = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let flags = text.lines().find(|line| line.starts_with("flags")).unwrap_or_default();
    let flags: Vec<&str> = flags.split_whitespace().collect();
    match (flags.contains(&"vmx"), flags.contains(&"svm")) {
        (true, _) => Check::ok(NAME, "Intel VT-x"),
        (_, true) => Check::ok(NAME, "AMD SVM"),
        _ => Check::note(
            NAME,
            "no hardware virtualisation: guests are emulated, several times slower, and emulation is \
             not a security boundary",
            "use a bare-metal machine, or a VM with nested virtualisation enabled",
        ),
    }
}

fn kvm(by_helper: bool) -> Check {
    const NAME: &str = "kvm";
    if by_helper && Path::new(KVM).exists() {
        return Check::ok(NAME, format!("{KVM} exists; the helper gives VMMs access"));
    }
    match File::options().read(true).write(true).open(KVM) {
        Ok(_) => Check::ok(NAME, format!("{KVM} is accessible")),
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => Check::note(
            NAME,
            format!("{KVM} exists, but this user may not open it"),
            "add the node agent's user to the group kvm: usermod -aG kvm USER",
        ),
        Err(error) => Check::note(NAME, format!("{KVM}: {error}"), kvm_advice()),
    }
}

/// Checks both VMMs. The configured one is required, and at least one in any case.
fn vmms(wanted: VmmChoice, program: Option<PathBuf>) -> Vec<Check> {
    let program = program.or_else(cloud_hypervisor::find_program);
    let cloud = program
        .context("not found")
        .and_then(|program| Ok(cloud_hypervisor::version_of(&program)?));
    let qemu = qemu::installed_version().map_err(anyhow::Error::from);
    let none = cloud.is_err() && qemu.is_err();

    let needs_cloud = wanted == VmmChoice::CloudHypervisor;
    let needs_qemu = wanted == VmmChoice::Qemu || (none && !needs_cloud);
    vec![
        vmm("cloud-hypervisor", &cloud, needs_cloud, cloud_hypervisor::INSTALL),
        vmm("qemu", &qemu, needs_qemu, &Distribution::of_host().advice(Package::Qemu)),
    ]
}

fn vmm(name: &'static str, version: &anyhow::Result<String>, is_needed: bool, todo: &str) -> Check {
    match version {
        Ok(version) => Check::ok(name, version),
        Err(problem) if is_needed => Check::missing(name, format!("{problem:#}"), todo),
        Err(problem) => Check::note(name, format!("{problem:#}"), todo),
    }
}

fn landlock(required: bool) -> Check {
    const NAME: &str = "landlock";
    const TODO: &str = "use Linux 6.2 or newer with `landlock` in `lsm=`";
    let state = match confine::abi() {
        Some(abi) if abi >= confine::ABI_WANTED => return Check::ok(NAME, format!("ABI {abi}")),
        Some(abi) => {
            format!("ABI {abi}: a VMM is confined to its own files, except for truncation")
        }
        None => "this kernel cannot confine a VMM to its own files".to_owned(),
    };
    if required { Check::missing(NAME, state, TODO) } else { Check::note(NAME, state, TODO) }
}

/// Checks the helper, which gives each VMM its own user.
fn helper(socket: Option<&Path>) -> Check {
    const NAME: &str = "helper";
    const TODO: &str = "run towline-node-helper as root, and set `helper` to its socket";
    let Some(socket) = socket else {
        let state = "none: all VMMs run as the node agent's user, without cgroups";
        return Check::note(NAME, state, TODO);
    };
    match Helper::new(socket).list() {
        Ok(running) => {
            let state =
                format!("`{}` responds; {} VMMs are running", socket.display(), running.len());
            Check::ok(NAME, state)
        }
        Err(error) => Check::missing(NAME, chain(&error), TODO),
    }
}

fn program(name: &'static str, package: Package, without: &str) -> Check {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let system = ["/usr/sbin", "/sbin"].map(PathBuf::from);
    let mut places = std::env::split_paths(&path).chain(system).map(|dir| dir.join(name));
    let todo = Distribution::of_host().advice(package);
    match places.find(|path| path.is_file()) {
        Some(path) => match known_fault(package, &path) {
            Some(fault) => {
                Check::note(name, format!("`{}` {fault}", path.display()), UPDATE_ADVICE)
            }
            None => Check::ok(name, path.display().to_string()),
        },
        None if NEEDED.contains(&name) => {
            Check::missing(name, format!("not found: {without}"), todo)
        }
        None => Check::note(name, format!("not found: {without}"), todo),
    }
}

fn descriptors() -> Check {
    const NAME: &str = "open files";
    match rustix::process::getrlimit(rustix::process::Resource::Nofile).maximum {
        Some(most) if most < FILES_WANTED => Check::note(
            NAME,
            format!("at most {most}: all sandboxes together can open half as many connections"),
            format!("set LimitNOFILE={FILES_WANTED} in the service, or raise ulimit -n"),
        ),
        most => {
            Check::ok(NAME, most.map_or("no limit".to_owned(), |most| format!("at most {most}")))
        }
    }
}

fn guest_agent(path: &Path) -> Check {
    const NAME: &str = "guest agent";
    match fs::metadata(path) {
        Ok(meta) if meta.is_file() => Check::ok(NAME, path.display().to_string()),
        Ok(_) => {
            Check::missing(NAME, format!("`{}` is not a file", path.display()), "set `guest_agent`")
        }
        Err(error) => {
            let state = format!("`{}`: {error}", path.display());
            Check::missing(NAME, state, "install it next to this program, or set `guest_agent`")
        }
    }
}

/// Returns the path, or its nearest ancestor that exists.
fn existing(path: &Path) -> &Path {
    path.ancestors().find(|path| path.exists()).unwrap_or(Path::new("/"))
}

fn images_in_cache(config: &Config) -> Option<Check> {
    if !store_dir::stays_in_cache(config) {
        return None;
    }
    Some(Check::note(
        "saved images",
        format!("`{}` is a cache directory, but has their only copy", config.cache_dir.display()),
        "stop the node agent, move the directory to a place that nothing clears, and set `cache_dir`",
    ))
}

fn disk_space(name: &'static str, path: &Path) -> Check {
    let at = existing(path);
    let shown = path.display();
    if let Err(error) = tempfile::tempfile_in(at) {
        let state = format!("`{shown}` cannot be written to: {error}");
        return Check::missing(
            name,
            state,
            format!("make the node agent's user the owner of `{shown}`"),
        );
    }

    match rustix::fs::statvfs(at) {
        Err(error) => Check::missing(name, format!("`{shown}`: {error}"), ""),
        Ok(stat) => {
            let free_mib = stat.f_bavail.saturating_mul(stat.f_frsize) >> 20;
            let state = format!("`{shown}` has {} GiB free", free_mib >> 10);
            if free_mib < DISK_MIN_MIB {
                Check::note(name, state, "images and disks will soon not fit")
            } else {
                Check::ok(name, state)
            }
        }
    }
}

/// Checks the kernel's setting for huge pages in shared memory, whose current value is in brackets.
fn huge_pages(setting: &str) -> Check {
    const NAME: &str = "huge pages";
    if !setting.contains("[never]") && !setting.contains("[deny]") {
        return Check::ok(NAME, "guests' memory can use them");
    }
    let state =
        "disabled for shared memory, which Cloud Hypervisor's guests use: builds are slower";
    Check::note(NAME, state, format!("as root, at each boot: echo advise > {SHARED_HUGE_PAGES}"))
}

fn reflinks(data: &Path) -> Check {
    const NAME: &str = "reflinks";
    if disks::has_reflinks(existing(data)) {
        return Check::ok(NAME, "disks are copied at no cost");
    }
    Check::note(
        NAME,
        "not supported by the file system of `data_dir`: a fork copies all used blocks of the disk",
        "use XFS or Btrfs for `data_dir`, if sandboxes are forked often",
    )
}

fn offered_capacity(config: &Config) -> Check {
    const NAME: &str = "offers";
    let asked = Config { data_dir: existing(&config.data_dir).to_owned(), ..config.clone() };
    match capacity::capacity(&asked) {
        Ok(offered) => Check::ok(
            NAME,
            format!(
                "{} CPUs (oversubscribed), {} MiB of memory, {} MiB of disk",
                offered.cpus, offered.memory_mib, offered.disk_mib
            ),
        ),
        Err(error) => {
            Check::missing(NAME, error.to_string(), "set `cpus`, `memory_mib`, `disk_mib`")
        }
    }
}

/// Checks which driver sandboxes would use, by initialising it.
async fn driver(config: &Config) -> (Check, Option<Arc<dyn Hypervisor>>) {
    const NAME: &str = "driver";
    let wanted = config.clone();
    let prepared = tokio::task::spawn_blocking(move || prepare(&wanted)).await;
    let prepared = prepared.map_err(anyhow::Error::from).and_then(|prepared| prepared);
    let qemu = match prepared {
        Ok(qemu) => qemu,
        Err(error) => {
            return (
                Check::missing(NAME, format!("{error:#}"), "towline-node-agent prepare"),
                None,
            );
        }
    };

    match vm_driver(config, None, qemu).await {
        Err(error) => (Check::missing(NAME, chain(&error), "see the checks above"), None),
        Ok(driver) => {
            let has = driver.capabilities();
            let mut state = format!("{} {} with {}", has.driver, has.version, has.accel.as_str());
            if !has.accel_reason.is_empty() {
                state = format!("{state} ({})", has.accel_reason);
            }
            let check = if has.missing.is_empty() {
                Check::ok(NAME, state)
            } else {
                Check::note(NAME, state, format!("unavailable: {}", has.missing.join("; ")))
            };
            (check, Some(driver))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_configured_vmm_is_required() {
        let none = || Some(PathBuf::from("/nonexistent/cloud-hypervisor"));
        let graded = |checks: Vec<Check>, name| {
            checks.into_iter().find(|check| check.name == name).unwrap().grade
        };
        let asked = vmms(VmmChoice::CloudHypervisor, none());
        assert_eq!(graded(asked, "cloud-hypervisor"), Grade::Missing);
        let other = vmms(VmmChoice::CloudHypervisor, Some("/bin/true".into()));
        assert!(other[0].found.contains("does not identify itself as"), "{other:?}");
        assert_eq!(graded(vmms(VmmChoice::Qemu, none()), "cloud-hypervisor"), Grade::Note);
    }

    #[test]
    fn an_unwritable_directory_fails_the_check() {
        let dir = tempfile::tempdir().unwrap();
        let check = disk_space("data_dir", &dir.path().join("not/yet/there"));
        assert_ne!(check.grade, Grade::Missing, "{check:?}");
        let check = disk_space("data_dir", Path::new("/proc/self/data"));
        assert_eq!(check.grade, Grade::Missing, "{check:?}");
        assert!(
            check.text().starts_with("MISSING data_dir: `/proc/self/data` cannot be"),
            "{check:?}"
        );
        assert_eq!(check.object()["grade"], "missing");
    }

    #[test]
    fn the_guest_agent_must_be_a_file() {
        for path in ["/", "/nonexistent"] {
            assert_eq!(guest_agent(Path::new(path)).grade, Grade::Missing);
        }
        assert_eq!(guest_agent(Path::new("/bin/true")).grade, Grade::Ok);
    }
}
