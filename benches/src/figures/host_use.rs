//! The disk and the memory that a microVM keeps on its host, after it no longer needs them.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use towline_end_to_end::Cluster;

use super::rounds::{Rounds, Sample, Unit};
use super::site::{self, IMAGE, MICROVM, Site};
use crate::{fork, machine};

/// A guest drops its file cache after five idle minutes, and returns that memory within one more.
pub(super) const IDLE: Duration = Duration::from_secs(6 * 60);

const NAME: &str = "host-use";
/// Allocates 200 MiB and writes as much into files, as a build does.
const BUILD: &str = "busybox dd if=/dev/zero of=/dev/null bs=200M count=1
for number in $(busybox seq 200); do busybox head -c 1048576 /dev/zero >/object-$number; done
busybox sync";
const WRITE_AND_DELETE: &str =
    "busybox head -c 157286400 /dev/urandom >/big; busybox sync; busybox rm /big";

/// Starts a cluster with one microVM, and runs a script in it.
fn prepare(cluster: Cluster, script: &str) -> anyhow::Result<Site> {
    let site = Site::start(cluster.with("TOWLINE_WARM", "off"))?;
    site.time(&["create", "--no-sync", "--name", NAME, IMAGE, MICROVM, "--cpus=1", "--memory=1g"])?;
    site.time(&["exec", "-u", "root", NAME, "--", "sh", "-ec", script])?;
    Ok(site)
}

struct Disk(Site);

pub(super) fn disk(bin_dir: &Path) -> anyhow::Result<Box<dyn Rounds>> {
    let site = prepare(Site::prepare(bin_dir)?, WRITE_AND_DELETE)?;
    site.time(&["checkpoint", NAME])?;
    Ok(Box::new(Disk(site)))
}

impl Rounds for Disk {
    fn play(&mut self, _round: usize) -> anyhow::Result<Vec<Sample>> {
        let cluster = self.0.client();
        let sandbox = cluster.inspect(NAME);
        let id = sandbox["id"].as_str().context("the sandbox has no id")?;
        let disk = cluster.root().join(format!("data/towline/node/sandboxes/{id}/upper.img"));

        let allocated_mib = fs::metadata(disk)?.blocks() as f64 / 2048.0;
        Ok(vec![Sample { label: "disk", unit: Unit::Mebibytes, ours: allocated_mib, peer: None }])
    }
}

struct Memory(Site);

pub(super) fn memory(bin_dir: &Path) -> anyhow::Result<Box<dyn Rounds>> {
    // An emulated guest returns memory only under a QEMU that is newer than Debian 12's.
    let mut cluster = Site::prepare(bin_dir)?;
    let download = cluster.cache().join("qemu-nested");
    let qemu = site::install("tests/system/nested/qemu.sh", &[&download])?;
    cluster.set("PATH", &format!("{qemu}:{}", std::env::var("PATH")?));
    Ok(Box::new(Memory(prepare(cluster, BUILD)?)))
}

impl Rounds for Memory {
    fn play(&mut self, _round: usize) -> anyhow::Result<Vec<Sample>> {
        // The host is read first, because the command in the guest takes memory again.
        let cluster = self.0.client();
        let vmm = fork::vmms(cluster).pop().context("the sandbox has no VMM")?;
        let status = fs::read_to_string(format!("/proc/{vmm}/status"))?;
        let resident_kib = machine::kib(&status, "VmRSS");

        let read = ["exec", NAME, "--", "cat", "/proc/meminfo"];
        let (_, guest) = site::timed_output(&mut cluster.tow_command(&cluster.home(), read))?;
        let used_kib = machine::kib(&guest, "MemTotal") - machine::kib(&guest, "MemAvailable");

        Ok(vec![Sample {
            label: "memory",
            unit: Unit::Mebibytes,
            ours: resident_kib as f64 / 1024.0,
            peer: Some(used_kib as f64 / 1024.0),
        }])
    }
}
