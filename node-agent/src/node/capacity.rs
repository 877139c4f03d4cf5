//! What this machine offers to sandboxes, and the machine's facts that come with it.
//!
//! Memory is the real bound: an embedded node offers three quarters of it. CPUs and an embedded
//! node's disk are promised several times over, because sandboxes wait more than they compute and
//! their disks are sparse; what that may cost is a slow sandbox, or one that meets a full disk.

use std::io;
use std::path::{Path, PathBuf};

use towline_proto::v1::Capacity;

use crate::config::Config;
use crate::host::machine_cpus;

/// Share of the machine's memory that an embedded node offers, in percent. The rest is the user's.
const EMBEDDED_MEMORY_PERCENT: u64 = 75;
/// A node of its own keeps this much for itself.
const NODE_MEMORY_PERCENT: u64 = 90;
/// How often each CPU is promised.
pub const CPU_OVERSUBSCRIPTION: u32 = 8;
/// How often an embedded node promises its free disk: disks are sparse and mostly empty.
pub const EMBEDDED_DISK_OVERSUBSCRIPTION: u64 = 4;

/// What this node offers.
pub fn capacity(config: &Config) -> io::Result<Capacity> {
    let cpus = machine_cpus()?.saturating_mul(CPU_OVERSUBSCRIPTION);
    let percent = if config.embedded { EMBEDDED_MEMORY_PERCENT } else { NODE_MEMORY_PERCENT };
    let disk = disk_mib(&config.data_dir)?.saturating_sub(config.chunk_store_mib);
    let factor = if config.embedded { EMBEDDED_DISK_OVERSUBSCRIPTION } else { 1 };
    Ok(Capacity {
        cpus: config.cpus.unwrap_or(cpus),
        memory_mib: config.memory_mib.unwrap_or(memory_mib()? * percent / 100),
        disk_mib: config.disk_mib.unwrap_or(disk * factor),
    })
}

fn memory_mib() -> io::Result<u64> {
    let text = std::fs::read_to_string("/proc/meminfo")?;
    let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let kib = line.and_then(|line| line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok());
    kib.map(|kib| kib >> 10).ok_or_else(|| io::Error::other("/proc/meminfo has no MemTotal"))
}

/// What is free, and what our sandboxes and the chunk store hold already.
fn disk_mib(data_dir: &Path) -> io::Result<u64> {
    let stat = rustix::fs::statvfs(data_dir)?;
    let free = stat.f_bavail.saturating_mul(stat.f_frsize) >> 20;
    let within = |folder| {
        let entries = std::fs::read_dir(data_dir.join(folder)).into_iter().flatten().flatten();
        entries.map(|entry| entry.path())
    };
    let disks = within("sandboxes").map(|sandbox| sandbox.join(crate::store::UPPER));
    Ok(free + used_mib(disks.chain(within(crate::tunnel::chunks::FOLDER))))
}

fn used_mib(files: impl Iterator<Item = PathBuf>) -> u64 {
    use std::os::unix::fs::MetadataExt;
    files.filter_map(|file| Some(file.metadata().ok()?.blocks() * 512)).sum::<u64>() >> 20
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::host::{boot_id, boottime};

    #[test]
    fn a_machine_has_memory_and_a_boot() {
        assert!(memory_mib().unwrap() > 100);
        assert_eq!(boot_id().len(), 36);
        assert!(boottime() > Duration::ZERO);
        assert!(disk_mib(Path::new("/")).unwrap() > 0);
    }
}
