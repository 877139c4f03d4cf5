//! A snapshot of everything that a sandbox could leak: processes, mounts, loop devices, cgroups,
//! files, sockets and reservations. Two snapshots are compared as sets of lines.
//!
//! Logs, the write-ahead log and user input do not belong to a sandbox and are excluded.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use sha2::{Digest, Sha256};

use crate::Cluster;

/// The resources of a cluster at one point in time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leftovers(BTreeSet<String>);

/// Directories that grow regardless of sandboxes: the member's data and the logs.
const GROWING: &[&str] = &["towline/member", "towline/log"];

impl Leftovers {
    /// Takes a snapshot. `ids` are the ids of all sandboxes so far, from which cgroup names derive.
    pub fn scan(cluster: &Cluster, ids: &BTreeSet<String>) -> Self {
        let mut resources = BTreeSet::new();
        let root = cluster.root().display().to_string();

        for process in cluster.processes() {
            resources.insert(format!("process {}", process.command_line.trim()));
        }
        for line in read("/proc/self/mountinfo").lines().filter(|line| line.contains(&root)) {
            resources.insert(format!("mount {line}"));
        }
        for device in entries(Path::new("/sys/block")) {
            let file = read(device.join("loop/backing_file"));
            if file.contains(&root) {
                resources.insert(format!("loop device {} of {}", device.display(), file.trim()));
            }
        }

        let names = ids.iter().flat_map(|id| [id.clone(), cgroup_of(cluster, id)]).collect();
        cgroups(Path::new("/sys/fs/cgroup"), &names, 6, &mut resources);

        for base in ["data", "state", "run", "config"] {
            files(&cluster.root().join(base), cluster.root(), &mut resources);
        }

        for node in cluster.json(["node", "ls", "--json"]) {
            resources.insert(format!("node {} has reserved {}", node["name"], node["reserved"]));
        }

        Self(resources)
    }

    /// Waits until the resources match this snapshot, and panics with the difference on timeout.
    #[track_caller]
    pub fn wait_until_restored(
        &self,
        cluster: &Cluster,
        ids: &BTreeSet<String>,
        timeout: Duration,
    ) {
        let deadline = Instant::now() + timeout;
        loop {
            let now = Self::scan(cluster, ids);
            if now == *self {
                return;
            }
            if Instant::now() > deadline {
                let more: Vec<_> = now.0.difference(&self.0).collect();
                let gone: Vec<_> = self.0.difference(&now.0).collect();
                panic!("leaked: {more:#?}\nmissing: {gone:#?}");
            }
            std::thread::sleep(Duration::from_millis(200));
        }
    }
}

fn read(path: impl AsRef<Path>) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

fn entries(folder: &Path) -> Vec<std::path::PathBuf> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

/// Returns the cgroup name of a `process` sandbox, which is a hash of its directory on the node.
fn cgroup_of(cluster: &Cluster, id: &str) -> String {
    let folder = cluster.root().join("data/towline/node/sandboxes").join(id).join("vm");
    let digest = Sha256::digest(folder.as_os_str().as_encoded_bytes());
    hex::encode(&digest[..10])
}

fn cgroups(folder: &Path, names: &BTreeSet<String>, depth: u32, found: &mut BTreeSet<String>) {
    for path in entries(folder).into_iter().filter(|path| path.is_dir() && !path.is_symlink()) {
        let name = path.file_name().map(|name| name.to_string_lossy().into_owned());
        if name.is_some_and(|name| names.iter().any(|known| name.contains(known.as_str()))) {
            found.insert(format!("cgroup {}", path.display()));
        }
        if depth > 0 {
            cgroups(&path, names, depth - 1, found);
        }
    }
}

fn files(folder: &Path, root: &Path, found: &mut BTreeSet<String>) {
    for path in entries(folder) {
        let shown = path.strip_prefix(root).unwrap_or(&path).display().to_string();
        if GROWING.iter().any(|grows| shown.ends_with(grows)) || shown.ends_with(".log") {
            continue;
        }
        found.insert(format!("file {shown}"));
        if path.is_dir() && !path.is_symlink() {
            files(&path, root, found);
        }
    }
}
