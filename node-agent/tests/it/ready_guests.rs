//! Ready guests with a fake hypervisor: sandboxes claim them, they are evicted first when memory is
//! short, and they leave nothing behind.

#![allow(clippy::unwrap_used, reason = "tests")]

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use towline_node_agent::vm::{Hypervisor, VmSpec};
use towline_proto::v1::{Desired, DesiredSandbox, Phase};

use crate::node_support::{Template, TestNode, WAIT_TIMEOUT, desired, sandbox};

/// Waits until `holds` returns true.
async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let waiting = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    assert!(
        tokio::time::timeout(WAIT_TIMEOUT, waiting).await.is_ok(),
        "timed out waiting for {what}"
    );
}

async fn node(ready_guests: usize) -> Option<TestNode> {
    let mut node = TestNode::new().await?;
    *node.hypervisor.template.lock().unwrap() = Template::Good;
    node.extra_config = format!("ready_guests = {ready_guests}\n");
    node.start();
    Some(node)
}

impl TestNode {
    fn desire(&self, all: &[(u8, u64, Desired)]) {
        let all = all.iter().map(|&(n, generation, what)| desired(n, generation, what));
        self.control.set_desired(all.collect());
    }

    fn ready_folders(&self) -> Vec<PathBuf> {
        let entries = std::fs::read_dir(self.data().join("ready")).unwrap();
        entries.map(|entry| entry.unwrap().path()).collect()
    }

    fn vm_of(&self, n: u8) -> PathBuf {
        self.data().join("sandboxes").join(sandbox(n).to_string()).join("vm")
    }

    /// Returns the indices of the running VMs.
    fn running(&self) -> Vec<usize> {
        let started = self.hypervisor.pids().len();
        (0..started).filter(|&vm| self.hypervisor.is_running(vm)).collect()
    }

    /// Creates sandboxes beside number 1, starting at `from`, until one claims a ready guest, and
    /// removes the others. Returns that sandbox's number and its VM's index.
    async fn until_ready(&self, from: u8) -> (u8, usize) {
        for n in from..from + 100 {
            self.desire(&[(1, 1, Desired::Running), (n, 1, Desired::Running)]);
            let start = self.control.until(n, 1, Phase::Running).await.start;
            let vm = self.running().into_iter().find(|&vm| {
                let configured = self.hypervisor.try_configured(vm);
                configured.is_some_and(|configured| configured.hostname == format!("box-{n}"))
            });
            if start == "ready" {
                return (n, vm.unwrap());
            }
            assert_eq!(start, "warm");
            self.desire(&[(1, 1, Desired::Running), (n, 2, Desired::Deleted)]);
            self.control.until(n, 2, Phase::Gone).await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!("no guest was ready");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ready_guest_becomes_the_next_sandbox_and_outlives_the_node_agent() {
    let Some(mut node) = node(1).await else { return };
    node.desire(&[(1, 1, Desired::Running)]);
    assert_eq!(node.control.until(1, 1, Phase::Running).await.start, "warm");
    let (n, vm) = node.until_ready(2).await;
    let configured = [0, vm].map(|vm| node.hypervisor.configured(vm));
    assert_ne!(configured[0].entropy, configured[1].entropy);
    assert_ne!(configured[0].resync_marker, configured[1].resync_marker);
    let taken = std::fs::canonicalize(node.vm_of(n)).unwrap();
    let taken = taken.parent().unwrap();
    let disk = node.vm_of(n).with_file_name("upper.img");
    assert!(node.ready_folders().iter().any(|folder| folder == taken));
    let inode = |disk: &Path| std::fs::metadata(disk).unwrap().ino();
    assert_eq!(inode(&disk), inode(&taken.join("upper.img")));
    // The claimed guest is replaced.
    until("a new ready guest", || node.running().len() == 3).await;

    // A claimed guest is an ordinary sandbox: it can be adopted, stopped, started and removed.
    node.kill().await;
    until("the unclaimed guest to exit", || node.running() == [0, vm]).await;
    node.start();
    node.desire(&[(1, 1, Desired::Running), (n, 1, Desired::Running)]);
    let laptop = node.laptop().await;
    until("new sessions", || [0, vm].iter().all(|&vm| node.hypervisor.sessions(vm) > 1)).await;
    // The guest has a session slightly before the node accepts streams again.
    let ticket = node.ticket(&laptop, n);
    let answers = async {
        while node.ping(&laptop, &ticket).await.is_err() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, answers).await.unwrap();
    node.desire(&[(1, 1, Desired::Running), (n, 2, Desired::Stopped)]);
    node.control.until(n, 2, Phase::Stopped).await;
    assert!(disk.exists());
    let again = DesiredSandbox { ran: true, ..desired(n, 3, Desired::Running) };
    node.control.set_desired(vec![desired(1, 1, Desired::Running), again]);
    let start = node.control.until(n, 3, Phase::Running).await.start;
    assert_eq!(start, "warm", "a restart must use the sandbox's own disk");
    node.desire(&[(1, 2, Desired::Deleted), (n, 4, Desired::Deleted)]);
    node.control.until(1, 2, Phase::Gone).await;
    node.control.until(n, 4, Phase::Gone).await;
    assert!(!taken.exists());
    assert_eq!(std::fs::read_dir(node.data().join("sandboxes")).unwrap().count(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ready_guests_are_evicted_for_sandboxes() {
    // The node offers 1024 MiB, and each guest takes 128.
    let Some(node) = node(3).await else { return };
    let mut wanted = vec![desired(1, 1, Desired::Running)];
    node.control.set_desired(wanted.clone());
    node.control.until(1, 1, Phase::Running).await;
    until("three ready guests", || node.running().len() == 4).await;
    // A sandbox of another shape leaves memory for only one ready guest.
    let mut large = desired(2, 1, Desired::Running);
    large.spec.as_mut().unwrap().shape.as_mut().unwrap().memory_mib = 700;
    wanted.push(large);
    node.control.set_desired(wanted.clone());
    node.control.until(2, 1, Phase::Running).await;
    // 1024 - 128 - 700 = 196: one ready guest stays, and the others exited before the sandbox
    // started.
    assert_eq!(node.running().len(), 3);
    until("directories to be removed", || node.ready_folders().len() == 1).await;
    wanted[1] = DesiredSandbox { generation: 2, ..wanted[1].clone() };
    wanted[1].set_desired(Desired::Deleted);
    node.control.set_desired(wanted);
    node.control.until(2, 2, Phase::Gone).await;
    until("three ready guests again", || node.running().len() == 4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sandbox_starts_after_a_ready_guest_dies() {
    let Some(node) = node(1).await else { return };
    node.desire(&[(1, 1, Desired::Running)]);
    node.control.until(1, 1, Phase::Running).await;
    until("a ready guest", || node.running().len() == 2).await;
    let folder = node.ready_folders();
    node.hypervisor.end(1).await;
    // The start must succeed whether or not the node agent has noticed the exit.
    node.desire(&[(1, 1, Desired::Running), (2, 1, Desired::Running)]);
    assert_eq!(node.control.until(2, 1, Phase::Running).await.start, "warm");
    node.desire(&[(1, 2, Desired::Deleted), (2, 2, Desired::Deleted)]);
    node.control.until(1, 2, Phase::Gone).await;
    node.control.until(2, 2, Phase::Gone).await;
    assert!(!folder[0].exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_kills_orphaned_ready_guests_but_not_claimed_ones() {
    let Some(mut node) = node(1).await else { return };
    node.desire(&[(1, 1, Desired::Running)]);
    node.control.until(1, 1, Phase::Running).await;
    let (n, vm) = node.until_ready(2).await;
    node.kill().await;
    let dir = node.data().join("ready/guest-left/vm");
    std::fs::create_dir_all(&dir).unwrap();
    let layers = Vec::new();
    let upper = None;
    let spec =
        VmSpec { cpus: 1, memory_mib: 128, processes_max: 0, layers, upper, dir, console: false };
    // An orphan: no sandbox links to it, and the next node agent did not start it.
    let left = node.hypervisor.pids().len();
    let held = node.hypervisor.boot(&spec).await.unwrap();
    assert!(node.hypervisor.is_running(left));
    node.extra_config = "ready_guests = 0\n".to_owned();
    node.start();
    until("the orphan to exit", || !node.hypervisor.is_running(left)).await;
    drop(held);
    until("its directory to be removed", || node.ready_folders().len() == 1).await;
    until("new sessions", || [0, vm].iter().all(|&vm| node.hypervisor.sessions(vm) > 1)).await;
    assert!(node.vm_of(n).join("vm.json").exists());
    assert_eq!(node.running(), [0, vm]);
}
