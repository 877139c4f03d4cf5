//! The conformance suite under the node helper, which runs each VMM as a separate user in its own
//! root.
//!
//! With `TOWLINE_HELPER`, that helper starts all of the suite's VMs, and the suite can run as any
//! user. Otherwise these tests start their own helper, which needs root.

use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal};
use tempfile::TempDir;
use towline_node_agent::config::HELPER_VARIABLE;
use towline_node_agent::vm::qemu::Qemu;
use towline_node_agent::vm::{Hypervisor, Starter};
use towline_node_helper::client::Helper;

use super::guest::{BOOT_TIMEOUT, Guest, cache_dir, config, guest_agent, run_async, spec, vm_dir};
use super::{Checks, conforms, fork, warm};
use crate::form::short_or_long;

const UIDS_FIRST: u32 = 0x7001_0000;
const UIDS: u32 = 16;
/// The user and group of an unprivileged node agent.
const AGENT: u32 = 47_111;

/// A helper process that is killed on drop.
struct TestHelper {
    folder: TempDir,
    process: Child,
    cgroup: String,
}

impl Drop for TestHelper {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap_or_default();
        for place in mounts.lines().filter_map(|line| line.split(' ').nth(1)) {
            let _ = std::fs::remove_dir(Path::new(place).join(&self.cgroup));
        }
    }
}

impl TestHelper {
    fn start() -> Option<(Self, Starter)> {
        Self::start_for(0, |_| String::new())
    }

    /// Starts a helper for a user. `tables` gets the helper's folder, and returns more configuration.
    fn start_for(agent: u32, tables: impl FnOnce(&Path) -> String) -> Option<(Self, Starter)> {
        if std::env::var_os(HELPER_VARIABLE).is_some() {
            eprintln!("SKIPPED: all of the suite runs under {HELPER_VARIABLE}");
            return None;
        }
        if !rustix::process::geteuid().is_root() {
            eprintln!("SKIPPED: a helper needs root");
            return None;
        }
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("helper.sock");
        let number = std::process::id() % 4096;
        let cgroup = format!("towline-suite-{number}");
        let text = format!(
            "agent_uid = {agent}\nagent_gid = {agent}\nprograms = ['/usr/bin/qemu-system-x86_64']\n\
             socket = '{}'\nuids_first = {}\nuids_count = {UIDS}\ncgroup = '{cgroup}'\n",
            socket.display(),
            UIDS_FIRST + number * UIDS,
        );
        let file = folder.path().join("helper.toml");
        std::fs::write(&file, text + &tables(folder.path())).unwrap();
        let process = Command::new(program()).arg("--config").arg(&file).spawn().unwrap();
        let own = Self { folder, process, cgroup };
        let helper = Helper::new(&socket);
        let until = Instant::now() + BOOT_TIMEOUT;
        while helper.list().is_err() {
            assert!(
                Instant::now() < until,
                "no helper is listening in {}",
                own.folder.path().display()
            );
            std::thread::sleep(Duration::from_millis(10));
        }
        Some((own, Starter::Helper(Arc::new(helper))))
    }
}

/// Returns the path of the helper binary, which is built beside the node agent.
fn program() -> PathBuf {
    let agent = Path::new(env!("CARGO_BIN_EXE_towline-node-agent"));
    let built = agent.with_file_name("towline-node-helper");
    assert!(built.exists(), "{} is built with the workspace", built.display());
    built
}

async fn qemu(starter: Starter, cache: Option<&Path>) -> Option<Qemu> {
    let mut config = config()?;
    config.starter = starter;
    if let Some(cache) = cache {
        cache.clone_into(&mut config.cache_dir);
    }
    Some(Qemu::new(config).await.unwrap())
}

#[test]
fn qemu_conforms_under_the_helper() {
    run_async(async {
        let Some((_helper, starter)) = TestHelper::start() else { return };
        let Some(driver) = qemu(starter, None).await else { return };
        conforms(&driver, short_or_long(Checks::Lifecycle, Checks::All)).await;
    });
}

#[test]
fn restored_vm_matches_a_booted_one_under_the_helper() {
    let Some((_helper, starter)) = TestHelper::start() else { return };
    warm::check_restore(&|cache| Box::pin(qemu(starter.clone(), Some(cache))));
}

#[test]
fn vm_is_cloned_under_the_helper() {
    run_async(async {
        let Some((_helper, starter)) = TestHelper::start() else { return };
        let Some(driver) = qemu(starter, None).await else { return };
        fork::check_fork(&driver).await;
    });
}

/// Runs another test of this binary as an ordinary user, whose helper allows process isolation.
fn run_unprivileged(test: &str) {
    let allow_processes = |folder: &Path| {
        // Users other than root may be able to write to the build directory.
        let copy = folder.join("guest-agent");
        std::fs::copy(guest_agent(), &copy).unwrap();
        std::fs::set_permissions(&copy, PermissionsExt::from_mode(0o755)).unwrap();
        format!("[isolation_process]\nguest_agent = '{}'\n", copy.display())
    };
    let Some((helper, _)) = TestHelper::start_for(AGENT, allow_processes) else { return };

    let folder = helper.folder.path();
    let home = folder.join("home");
    std::fs::set_permissions(folder, PermissionsExt::from_mode(0o755)).unwrap();
    std::fs::create_dir(&home).unwrap();
    chown(&home, Some(AGENT), Some(AGENT)).unwrap();

    // The user may be unable to reach this binary by its own path.
    let mut command = Command::new("/proc/self/exe");
    command.args(["--exact", test, "--nocapture"]).uid(AGENT).gid(AGENT).current_dir(&home);
    command.env("HOME", &home).env("XDG_CACHE_HOME", &home).env("TMPDIR", &home);
    let output = command.env(HELPER_VARIABLE, folder.join("helper.sock")).output().unwrap();

    end_sandboxes(&Helper::new(folder.join("helper.sock")));

    let report = String::from_utf8_lossy(&output.stdout);
    let log = String::from_utf8_lossy(&output.stderr);
    eprintln!("{report}{log}");
    assert!(output.status.success() && report.contains(" 1 passed"));
    assert!(!log.contains("needs root"), "the test did not use the helper");
}

/// Kills a helper's sandboxes, and waits until it has removed their cgroups.
fn end_sandboxes(helper: &Helper) {
    for running in helper.sandboxes().unwrap() {
        // The sandbox may have ended in the meantime.
        let _ = helper.end(running.name, true);
    }
    run_async(until("the sandboxes to end", || helper.sandboxes().unwrap().is_empty()));
}

#[test]
fn process_driver_conforms_under_the_helper() {
    run_unprivileged("conformance::process_driver_conforms");
}

#[test]
fn process_sandbox_pauses_under_the_helper() {
    run_unprivileged("conformance::fork::process_driver_pauses_and_resumes_but_cannot_fork");
}

#[test]
fn process_sandbox_runs_host_programs_under_the_helper() {
    run_unprivileged(
        "conformance::local_image::process_driver_runs_host_programs_across_a_reconnect",
    );
}

/// A node agent with a helper lease and no reachable control plane.
struct LeasedAgent(Child);

impl LeasedAgent {
    fn start(folder: &Path) -> Self {
        let config = format!(
            "name = 'leased'\ncontrol_plane = ['127.0.0.1:1']\ntoken_file = '/nonexistent'\n\
             data_dir = '{folder}/data'\ncache_dir = '{}'\nguest_agent = '{}'\nvmm = 'qemu'\n\
             accel = 'tcg'\nhelper = '{folder}/helper.sock'\nlease_s = 10\n",
            cache_dir().display(),
            guest_agent().display(),
            folder = folder.display(),
        );
        let file = folder.join("node-agent.toml");
        std::fs::write(&file, config).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_towline-node-agent"));
        Self(command.arg("--config").arg(file).spawn().unwrap())
    }

    fn signal(&self, signal: Signal) {
        rustix::process::kill_process(Pid::from_child(&self.0), signal).unwrap();
    }
}

impl Drop for LeasedAgent {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

async fn until(what: &str, mut done: impl FnMut() -> bool) {
    let until = Instant::now() + BOOT_TIMEOUT;
    while !done() {
        assert!(Instant::now() < until, "timed out waiting for {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// The helper treats a hung node agent like a dead one. While the lease is renewed, VMs outlive
/// each deadline.
#[test]
fn helper_stops_vms_when_the_lease_of_a_hung_node_agent_expires() {
    run_async(async {
        let Some((helper, starter)) = TestHelper::start() else { return };
        let Some(driver) = qemu(starter, None).await else { return };
        let (_guard, dir) = vm_dir();
        let Some(guest) = Guest::boot(&driver, &dir).await else { return };
        let agent = LeasedAgent::start(helper.folder.path());
        let deadline = || std::fs::read_to_string(helper.folder.path().join("helper/lease")).ok();
        let mut last = None;
        // The first deadline and four renewals, which together exceed one lease.
        for _ in 0..5 {
            until("a lease renewal", || deadline().is_some_and(|now| Some(now) != last)).await;
            last = deadline();
        }
        assert_eq!(guest.run(&["sh", "-c", "exit 7"]).await.code, 7);
        agent.signal(Signal::STOP);
        until("the VM to be killed", || !guest.vm.is_running()).await;
        let (_guard, dir) = vm_dir();
        let refused = driver.boot(&spec(&dir, vec![])).await.unwrap_err().to_string();
        assert!(refused.contains("lease"), "{refused}");
        agent.signal(Signal::CONT);
        until("a lease renewal", || deadline() != last).await;
        let guest = Guest::boot(&driver, &dir).await.unwrap();
        assert_eq!(guest.run(&["sh", "-c", "exit 7"]).await.code, 7);
    });
}
