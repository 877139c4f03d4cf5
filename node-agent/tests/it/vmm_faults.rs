//! The Cloud Hypervisor driver against a fake VMM that is the wrong program or too old, or that
//! refuses, hangs, sends garbage or exits at each API request of a start. The start must fail with
//! the reason and leave no process. A slow or refused snapshot must leave the VM usable.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use towline_node_agent::vm::cloud_hypervisor::{CloudHypervisor, CloudHypervisorConfig};
use towline_node_agent::vm::kernel::Kernel;
use towline_node_agent::vm::{DiskLimits, Hypervisor, HypervisorError, Starter, Vm, VmSpec};

use crate::form::short_or_long;

/// The API requests of a start, in order.
const START_REQUESTS: [&str; 3] = ["vmm.ping", "vm.create", "vm.boot"];

/// Copies the fake VMM to a file name that selects `fault`.
fn fake(dir: &Path, fault: &str) -> PathBuf {
    let agent = Path::new(env!("CARGO_BIN_EXE_towline-node-agent"));
    let built = agent.with_file_name("examples/fake-vmm");
    let to = dir.join(format!("fake-vmm.{fault}"));
    std::fs::copy(&built, &to).unwrap_or_else(|error| panic!("{}: {error}", built.display()));
    to
}

fn driver(dir: &Path, fault: &str) -> Result<CloudHypervisor, HypervisorError> {
    let vmlinux = dir.join("vmlinux");
    std::fs::write(&vmlinux, "").unwrap();
    CloudHypervisor::find(&CloudHypervisorConfig {
        cache_dir: dir.to_owned(),
        program: fake(dir, fault),
        kernel: Kernel {
            digest: "none".into(),
            release: "none".into(),
            vmlinux: vmlinux.clone(),
            modules: dir.to_owned(),
            module_order: Vec::new(),
            modules_disk: None,
        },
        initramfs: vmlinux,
        starter: Starter::Own,
        disk_limits: DiskLimits::default(),
    })
}

fn spec(dir: &Path) -> VmSpec {
    let vm = dir.join("vm");
    std::fs::create_dir(&vm).unwrap();
    VmSpec {
        cpus: 1,
        memory_mib: 256,
        processes_max: 0,
        layers: Vec::new(),
        upper: None,
        dir: vm,
        console: false,
    }
}

/// Starts a VM with `fault`. Returns the error and the requests that the VMM received.
async fn start(fault: &str) -> (String, Vec<String>) {
    let dir = tempfile::tempdir().unwrap();
    let driver = driver(dir.path(), fault).unwrap();
    let spec = spec(dir.path());
    let error = driver.boot(&spec).await.expect_err(fault);
    assert!(driver.adopt(&spec.dir).unwrap().is_none(), "{fault}: the VMM is still running");
    let received = std::fs::read_to_string(spec.dir.join("told")).unwrap_or_default();
    (towline_node_agent::error::chain(&error), received.lines().map(str::to_owned).collect())
}

#[test]
fn wrong_program_or_old_version_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    for (version, reason) in [
        ("cloud-hypervisor v52.1", "v53"),
        ("cloud-hypervisor vNext", "Cloud Hypervisor"),
        ("QEMU emulator version 7.2.0", "Cloud Hypervisor"),
    ] {
        let error = driver(dir.path(), &format!("version.{version}")).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
    for version in ["cloud-hypervisor v53.0", "cloud-hypervisor v60.2"] {
        let found = driver(dir.path(), &format!("version.{version}")).unwrap();
        let is_new = found.capabilities().missing.iter().any(|what| what.contains("v60"));
        assert_eq!(is_new, version.contains("60"), "{version}");
    }
}

#[tokio::test]
async fn successful_start_sends_three_requests() {
    let dir = tempfile::tempdir().unwrap();
    let driver = driver(dir.path(), "no.fault").unwrap();
    let spec = spec(dir.path());
    let vm = driver.boot(&spec).await.unwrap();
    assert!(vm.is_running());
    vm.kill().unwrap();
    vm.wait_exit().await;
    let received = std::fs::read_to_string(spec.dir.join("told")).unwrap();
    assert_eq!(received.lines().collect::<Vec<_>>(), START_REQUESTS);
}

#[tokio::test]
async fn failed_request_aborts_the_start_and_kills_the_vmm() {
    for fault in ["500", "404", "junk", "endless", "exit"] {
        for (number, request) in START_REQUESTS.into_iter().enumerate() {
            let (error, received) = start(&format!("{fault}.{request}")).await;
            assert_eq!(received, START_REQUESTS[..=number], "{fault} at {request}: {error}");
            let expected = match fault {
                "exit" => "exit status: 3",
                "500" | "404" => fault,
                _ => request,
            };
            assert!(error.contains(expected), "{fault} at {request}: {error}");
        }
    }
    let (error, received) = start("exit.start").await;
    assert!(received.is_empty() && error.contains("exit status: 3"), "{error}");
}

#[tokio::test]
async fn hung_vmm_times_out_and_is_killed() {
    let hang = |request| async move { start(&format!("hang.{request}")).await };
    // The timeouts are real: 30 s for `vm.create` and 60 s for `vm.boot`.
    let hung = START_REQUESTS.into_iter().take(short_or_long(2, 3)).map(hang);
    let results = futures_util::future::join_all(hung).await;
    for (number, (error, received)) in results.into_iter().enumerate() {
        assert_eq!(received, START_REQUESTS[..=number], "{error}");
        assert!(error.contains("within") && error.contains(START_REQUESTS[number]), "{error}");
    }
}

/// A VM that is killed on drop, even when the test fails.
struct Running(Vm);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
    }
}

fn request_count(vm: &Vm, request: &str) -> usize {
    let received = std::fs::read_to_string(vm.dir().join("told")).unwrap_or_default();
    received.lines().filter(|line| *line == request).count()
}

#[tokio::test]
async fn a_snapshot_is_retried_while_the_vm_is_still_restoring() {
    let dir = tempfile::tempdir().unwrap();
    let driver = driver(dir.path(), "restoring.vm.snapshot").unwrap();
    let vm = Running(driver.boot(&spec(dir.path())).await.unwrap());
    driver.save(&vm.0, &dir.path().join("saved")).await.unwrap();
    assert_eq!(request_count(&vm.0, "vm.snapshot"), 4);
}

#[tokio::test]
async fn a_snapshot_is_restored_without_its_unused_memory() {
    let dir = tempfile::tempdir().unwrap();
    let other = tempfile::tempdir().unwrap();
    let driver = driver(dir.path(), "no.fault").unwrap();
    let source = Running(driver.boot(&spec(dir.path())).await.unwrap());
    let saved = dir.path().join("saved");
    driver.save(&source.0, &saved).await.unwrap();
    let memory = saved.join("memory-ranges");
    let before = std::fs::read(&memory).unwrap();
    driver.compact(&saved).await.unwrap();
    assert!(std::fs::read(&memory).unwrap() == before);
    assert!(std::fs::metadata(&memory).unwrap().blocks() * 512 < 1 << 20);

    let copy = Running(driver.start_copy(&spec(other.path()), &saved).await.unwrap());
    driver.save(&copy.0, &other.path().join("saved")).await.unwrap();
    assert_eq!(request_count(&copy.0, "vm.snapshot"), 1, "the clone was restored on demand");
}

#[tokio::test]
async fn a_vm_resumes_once_an_abandoned_snapshot_has_ended() {
    let dir = tempfile::tempdir().unwrap();
    let driver = driver(dir.path(), "slow.vm.snapshot").unwrap();
    let vm = Running(driver.boot(&spec(dir.path())).await.unwrap());
    vm.0.pause().await.unwrap();
    let begun = async {
        while request_count(&vm.0, "vm.snapshot") == 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let saved = dir.path().join("saved");
    tokio::select! {
        result = driver.save(&vm.0, &saved) => panic!("the snapshot finished early: {result:?}"),
        () = begun => {}
    }
    let release = async { std::fs::write(vm.0.dir().join("go"), "").unwrap() };
    let (was_paused, ()) = tokio::join!(vm.0.resume(), release);
    assert!(was_paused.unwrap() && !saved.exists());
}

#[tokio::test]
async fn the_memory_limit_of_a_large_vm_covers_its_page_tables() {
    let dir = tempfile::tempdir().unwrap();
    let driver = driver(dir.path(), "no.fault").unwrap();
    let spec = VmSpec { memory_mib: 512 << 10, ..spec(dir.path()) };
    let vm = Running(driver.boot(&spec).await.unwrap());
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", vm.0.identity().pid)).unwrap();
    let data = limits.lines().find_map(|line| line.strip_prefix("Max data size")).unwrap();
    let bytes: u64 = data.split_whitespace().next().unwrap().parse().unwrap();
    // 2 GiB of page tables, and 1 GiB for the VMM.
    assert!(bytes >= (512 + 3) << 30, "{bytes}");
}
