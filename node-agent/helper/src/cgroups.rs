//! Cgroups for sandboxes and VMMs. Each gets one cgroup per mounted hierarchy, named after its
//! directory.
//!
//! Limits are set in cgroup v2 where its controllers are available. On hosts that bind the
//! controllers to v1, limits are set there, and v2 still provides the subtree delegated to a
//! sandbox. All operations are idempotent and stateless: cleanup needs only the name.

mod devices;
mod parent;

use std::fmt;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use towline_system::time::Poll;

pub use devices::DeviceRule;
#[doc(hidden)] // internal
pub use parent::{Allowance, Parent};

use crate::protocol::Name;

/// The period of CPU quotas.
const PERIOD_US: u64 = 100_000;
/// Time allowed for killed processes to leave a cgroup.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Time allowed for freezing. A process blocked on disk IO freezes only once the IO completes.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(20);

/// Resource limits shared by all processes of a cgroup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Limits {
    /// Memory limit.
    pub memory_bytes: u64,
    /// Maximum number of processes and threads.
    pub processes: u64,
    /// CPU quota, in whole CPUs.
    pub cpus: u32,
}

/// One hierarchy of cgroups.
trait Hierarchy: fmt::Debug + Send + Sync {
    /// Creates the cgroup and sets its limits. Delegates it to `owner` if the hierarchy supports
    /// that.
    fn make(&self, name: &str, limits: &Limits, owner: u32) -> io::Result<()>;
    /// Returns the parent directory of all our cgroups.
    fn base(&self) -> &Path;
    /// Returns the directory of a cgroup.
    fn path(&self, name: &str) -> PathBuf {
        self.base().join(name)
    }
    /// Returns the controllers enabled in this hierarchy.
    fn limits(&self) -> Vec<&str>;
    /// Returns whether cgroups are delegated, so that a sandbox can limit its own commands.
    fn is_delegated(&self) -> bool;
    /// Returns whether this hierarchy supports freezing.
    fn freezes(&self) -> bool {
        false
    }
}

/// The unified (cgroup v2) hierarchy.
#[derive(Debug)]
struct Unified {
    base: PathBuf,
    controllers: Vec<&'static str>,
}

/// The hierarchy of one cgroup v1 controller.
#[derive(Debug)]
struct Controller {
    base: PathBuf,
    kind: &'static str,
}

/// The hierarchies of this machine.
#[derive(Debug)]
pub struct Tree {
    hierarchies: Vec<Box<dyn Hierarchy>>,
}

/// A cgroup with the same name in every hierarchy.
#[derive(Debug, Clone)]
pub struct Cgroup {
    tree: Arc<Tree>,
    name: Name,
}

const CONTROLLERS: [&str; 3] = ["memory", "pids", "cpu"];

impl Tree {
    /// Discovers the mounted hierarchies and creates the parent cgroup `folder` in each. Fails with
    /// `Unsupported` if cgroup v2 is not mounted.
    pub fn find(folder: &str) -> io::Result<Self> {
        Self::find_below(None, folder)
    }

    /// Like [`Self::find`], and creates `folder` in this cgroup instead of the root.
    #[doc(hidden)] // internal
    pub fn find_below(parent: Option<&Parent>, folder: &str) -> io::Result<Self> {
        let mut hierarchies: Vec<Box<dyn Hierarchy>> = Vec::new();
        let mut unified = None;
        for location in parent::locate(parent)? {
            let base = location.dir.join(folder);
            fs::create_dir_all(&base).map_err(|error| with_path(&base, &error))?;
            if let Some(kind) = location.controller {
                hierarchies.push(Box::new(Controller { base, kind }));
                continue;
            }

            if parent == Some(&Parent::Own) {
                parent::vacate(&location.dir).map_err(|error| with_path(&base, &error))?;
            }
            unified = Some(Unified { controllers: enable(&location.dir, &base), base });
        }

        let Some(unified) = unified else {
            let problem = "no cgroup2 file system is mounted (mount -t cgroup2 cgroup2 \
                           /sys/fs/cgroup/unified)";
            return Err(io::Error::new(io::ErrorKind::Unsupported, problem));
        };
        hierarchies.push(Box::new(unified));
        Ok(Self { hierarchies })
    }

    fn iter(&self) -> impl Iterator<Item = &dyn Hierarchy> {
        self.hierarchies.iter().map(|hierarchy| &**hierarchy)
    }

    /// Removes empty cgroups, which belong to sandboxes whose directories were removed.
    pub fn sweep(&self) {
        let bases = self.iter().map(|hierarchy| hierarchy.base().to_owned());
        for group in bases.flat_map(|base| fs::read_dir(base).into_iter().flatten().flatten()) {
            let path = group.path();
            if path.is_dir() && is_empty(&path) {
                let _ = remove_tree(&path);
            }
        }
    }

    /// Returns whether any hierarchy has this controller enabled.
    pub fn limits(&self, what: &str) -> bool {
        self.iter().any(|hierarchy| hierarchy.limits().contains(&what))
    }

    /// Returns whether a sandbox can limit the memory of each of its commands.
    pub fn can_limit_commands(&self) -> bool {
        self.iter().any(|h| h.is_delegated() && h.limits().contains(&"memory"))
    }

    /// Returns a warning for each controller that no hierarchy provides.
    pub fn missing(&self) -> Vec<String> {
        let missing = CONTROLLERS.iter().filter(|what| !self.limits(what));
        missing
            .map(|what| {
                format!(
                    "cgroups: the `{what}` controller is unavailable; its limit is not enforced"
                )
            })
            .collect()
    }

    /// Returns the cgroup of the sandbox or VMM in this directory.
    pub fn of(self: &Arc<Self>, dir: &Path) -> Cgroup {
        self.named(Name::of(dir))
    }

    /// Returns the cgroup with this name.
    pub fn named(self: &Arc<Self>, name: Name) -> Cgroup {
        Cgroup { tree: Arc::clone(self), name }
    }

    /// Returns the names of all our cgroups.
    pub fn names(&self) -> Vec<Name> {
        let unified = self.iter().find(|hierarchy| hierarchy.freezes());
        let base = unified.map(|hierarchy| hierarchy.base().to_owned());
        let entries = base.and_then(|base| fs::read_dir(base).ok()).into_iter().flatten().flatten();
        entries
            .filter_map(|entry| Name::try_from(entry.file_name().into_string().ok()?).ok())
            .collect()
    }
}

impl Cgroup {
    /// Creates the cgroup with these limits and delegates its v2 subtree to the user `owner`.
    pub fn make(&self, limits: &Limits, owner: u32) -> io::Result<()> {
        for hierarchy in self.tree.iter() {
            hierarchy
                .make(self.name.as_str(), limits, owner)
                .map_err(|error| with_path(&hierarchy.path(self.name.as_str()), &error))?;
        }
        Ok(())
    }

    /// Denies the cgroup's processes all devices but these.
    pub fn allow_only(&self, rules: &[DeviceRule]) -> io::Result<()> {
        let unified = self.tree.iter().find(|hierarchy| hierarchy.freezes());
        let unified = unified.ok_or_else(|| io::Error::other("device rules require cgroup v2"))?;
        devices::allow_only(&unified.path(self.name.as_str()), rules)
    }

    /// Moves a process into the cgroup.
    pub fn enter(&self, pid: i32) -> io::Result<()> {
        for hierarchy in self.tree.iter() {
            fs::write(hierarchy.path(self.name.as_str()).join("cgroup.procs"), pid.to_string())?;
        }
        Ok(())
    }

    /// Freezes or thaws all processes, and blocks until that has taken effect.
    pub fn freeze(&self, frozen: bool) -> io::Result<()> {
        freeze_through(frozen, |frozen| self.request_frozen(frozen), || self.is_frozen())
    }

    /// Starts freezing the cgroup, without waiting for processes that are blocked in the kernel.
    pub fn start_freezing(&self) -> io::Result<()> {
        self.request_frozen(true)
    }

    /// Starts freezing or thawing the cgroup.
    pub(crate) fn request_frozen(&self, frozen: bool) -> io::Result<()> {
        fs::write(self.freezer()?.join("cgroup.freeze"), i32::from(frozen).to_string())
    }

    /// Returns whether all processes are frozen.
    pub(crate) fn is_frozen(&self) -> io::Result<bool> {
        let events = fs::read_to_string(self.freezer()?.join("cgroup.events"))?;
        Ok(events.lines().any(|line| line == "frozen 1"))
    }

    /// Returns the cgroup's directory in the hierarchy that can freeze it.
    fn freezer(&self) -> io::Result<PathBuf> {
        let hierarchy = self.tree.iter().find(|hierarchy| hierarchy.freezes());
        let hierarchy = hierarchy.ok_or_else(|| io::Error::other("freezing requires cgroup v2"))?;
        Ok(hierarchy.path(self.name.as_str()))
    }

    /// Returns the pids in the cgroup, and in those that a sandbox has created below it.
    pub fn processes(&self) -> Vec<i32> {
        let unified = self.tree.iter().find(|hierarchy| hierarchy.freezes());
        unified.map(|it| processes_below(it.path(self.name.as_str()))).unwrap_or_default()
    }

    /// Sends SIGKILL to all processes in the cgroup.
    pub fn kill(&self) -> io::Result<()> {
        let unified = self.tree.iter().find(|hierarchy| hierarchy.freezes());
        let path = unified.map(|hierarchy| hierarchy.path(self.name.as_str()));
        let path = path.ok_or_else(|| io::Error::other("killing a cgroup requires cgroup v2"))?;
        fs::write(path.join("cgroup.kill"), "1")
    }

    /// Kills any remaining processes and removes the cgroup. Succeeds if it does not exist.
    pub fn remove(&self) -> io::Result<()> {
        // Kill through v2 first: v1 cannot kill, and a populated cgroup cannot be removed.
        let _ = self.kill();

        let poll = Poll::new(EXIT_TIMEOUT, POLL_INTERVAL);
        for hierarchy in self.tree.iter() {
            let path = hierarchy.path(self.name.as_str());
            loop {
                match remove_tree(&path) {
                    // Killed processes are still exiting.
                    Err(error) if error.raw_os_error() == Some(libc::EBUSY) && poll.pause() => {}
                    result => break result?,
                }
            }
        }
        Ok(())
    }
}

/// Freezes or thaws a cgroup through these two operations on it, and blocks until that has taken
/// effect. A cgroup that does not freeze in time is thawed again.
#[doc(hidden)] // internal
pub fn freeze_through(
    frozen: bool,
    request_frozen: impl Fn(bool) -> io::Result<()>,
    is_frozen: impl Fn() -> io::Result<bool>,
) -> io::Result<()> {
    request_frozen(frozen)?;

    let poll = Poll::new(FREEZE_TIMEOUT, POLL_INTERVAL);
    while is_frozen()? != frozen {
        if !poll.pause() {
            let _ = request_frozen(false);
            let bound = FREEZE_TIMEOUT.as_secs();
            return Err(io::Error::other(format!("a process did not freeze within {bound} s")));
        }
    }
    Ok(())
}

impl Hierarchy for Unified {
    fn make(&self, name: &str, limits: &Limits, owner: u32) -> io::Result<()> {
        let path = self.path(name);
        ensure_dir(&path)?;
        for controller in &self.controllers {
            match *controller {
                "memory" => {
                    fs::write(path.join("memory.max"), limits.memory_bytes.to_string())?;
                    // Absent on hosts without swap.
                    let _ = fs::write(path.join("memory.swap.max"), "0");
                }
                "pids" => fs::write(path.join("pids.max"), limits.processes.to_string())?,
                _ => {
                    let quota = u64::from(limits.cpus) * PERIOD_US;
                    fs::write(path.join("cpu.max"), format!("{quota} {PERIOD_US}"))?;
                }
            }
        }

        // Delegate the subtree, but not the files that set the limits.
        for file in ["", "cgroup.procs", "cgroup.threads", "cgroup.subtree_control"] {
            std::os::unix::fs::chown(path.join(file), Some(owner), Some(owner))?;
        }
        Ok(())
    }

    fn base(&self) -> &Path {
        &self.base
    }

    fn limits(&self) -> Vec<&str> {
        self.controllers.clone()
    }

    fn is_delegated(&self) -> bool {
        true
    }

    fn freezes(&self) -> bool {
        true
    }
}

impl Hierarchy for Controller {
    fn make(&self, name: &str, limits: &Limits, _: u32) -> io::Result<()> {
        let path = self.path(name);
        ensure_dir(&path)?;
        match self.kind {
            "memory" => {
                let bytes = limits.memory_bytes.to_string();
                fs::write(path.join("memory.limit_in_bytes"), &bytes)?;
                // Absent without swap accounting.
                let _ = fs::write(path.join("memory.memsw.limit_in_bytes"), &bytes);
                Ok(())
            }
            "pids" => fs::write(path.join("pids.max"), limits.processes.to_string()),
            _ => {
                let quota = u64::from(limits.cpus) * PERIOD_US;
                fs::write(path.join("cpu.cfs_period_us"), PERIOD_US.to_string())?;
                fs::write(path.join("cpu.cfs_quota_us"), quota.to_string())
            }
        }
    }

    fn base(&self) -> &Path {
        &self.base
    }

    fn limits(&self) -> Vec<&str> {
        vec![self.kind]
    }

    fn is_delegated(&self) -> bool {
        false
    }
}

/// Enables the available controllers for the children of `base` and returns them.
fn enable(root: &Path, base: &Path) -> Vec<&'static str> {
    let mut enabled = Vec::new();
    for controller in CONTROLLERS {
        let request = format!("+{controller}");
        if fs::write(root.join("cgroup.subtree_control"), &request).is_ok()
            && fs::write(base.join("cgroup.subtree_control"), &request).is_ok()
        {
            enabled.push(controller);
        }
    }
    enabled
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

fn ensure_dir(path: &Path) -> io::Result<()> {
    match fs::create_dir(path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}

/// Returns whether the cgroup has no processes. In v2 this includes its descendants.
fn is_empty(path: &Path) -> bool {
    match fs::read_to_string(path.join("cgroup.events")) {
        Ok(events) => events.lines().any(|line| line == "populated 0"),
        Err(_) => fs::read_to_string(path.join("cgroup.procs")).is_ok_and(|procs| procs.is_empty()),
    }
}

/// Removes a cgroup and its descendants. Interface files disappear with their directory.
fn remove_tree(path: &Path) -> io::Result<()> {
    let entries = match fs::read_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries.flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove_tree(&entry.path())?;
        }
    }
    match fs::remove_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Returns the pids in a tree of cgroups. A cgroup that disappears meanwhile has none.
fn processes_below(root: PathBuf) -> Vec<i32> {
    let mut pids = Vec::new();
    let mut unvisited = vec![root];
    while let Some(cgroup) = unvisited.pop() {
        let text = fs::read_to_string(cgroup.join("cgroup.procs")).unwrap_or_default();
        pids.extend(text.lines().filter_map(|line| line.parse::<i32>().ok()));

        for entry in fs::read_dir(&cgroup).into_iter().flatten().flatten() {
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                unvisited.push(entry.path());
            }
        }
    }
    pids
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_processes_of_nested_cgroups_are_found() {
        let root = tempfile::tempdir().unwrap();
        for (cgroup, pids) in
            [("", ""), ("agent", "7\n"), ("commands", ""), ("commands/1", "8\n9\n")]
        {
            let cgroup = root.path().join(cgroup);
            fs::create_dir_all(&cgroup).unwrap();
            fs::write(cgroup.join("cgroup.procs"), pids).unwrap();
        }

        let mut pids = processes_below(root.path().to_owned());
        pids.sort_unstable();
        assert_eq!(pids, [7, 8, 9]);
    }
}
