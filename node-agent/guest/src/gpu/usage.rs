//! Measures the use of a sandbox's GPUs.
#![expect(unsafe_code, reason = "nvidia-smi enters the workload between fork and exec")]

use std::fs;
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::thread::{ThreadNameSpaceType, move_into_thread_name_spaces};
use towline_proto::v1::GpuUsage;

use super::{DRIVER, Gpus, MOUNT_POINT, entries};

const QUERY: [&str; 2] =
    ["--query-gpu=utilization.gpu,memory.used,memory.total", "--format=csv,noheader,nounits"];
const QUERY_TIMEOUT_S: u32 = 15;
const OUTPUT_MAX: u64 = 16 << 10;
const NOBODY: u32 = 65534;

/// Locked while measuring, so that `nvidia-smi` itself does not count as a user.
static MEASURING: Mutex<()> = Mutex::new(());

/// Measures the GPUs. `init` is the pidfd of the workload's init. Blocks.
pub(crate) fn measure(gpus: &Gpus, init: Option<Arc<OwnedFd>>) -> GpuUsage {
    let _guard = MEASURING.lock();
    let open = entries(Path::new("/proc")).iter().any(|process| {
        entries(&process.join("fd")).iter().any(|descriptor| {
            fs::read_link(descriptor).is_ok_and(|target| target.starts_with("/dev"))
                && fs::metadata(descriptor).is_ok_and(|file| gpus.devices.contains(&file.rdev()))
        })
    });

    let rows = match init {
        // Entering a pid namespace changes the thread for good.
        Some(init) if Path::new(DRIVER).join("bin/nvidia-smi").exists() => {
            std::thread::Builder::new()
                .spawn(move || query(init))
                .ok()
                .and_then(|thread| thread.join().ok()?.ok())
                .map_or_else(Vec::new, |output| parse(&output))
        }
        _ => gpus.devices.iter().filter_map(|number| of_amd(*number)).collect(),
    };
    total(open, &rows)
}

/// A GPU's utilisation in percent, and its used and total memory in bytes.
type Row = [Option<u64>; 3];

/// Runs `nvidia-smi` without privileges in the workload's root, which has the C library.
fn query(init: Arc<OwnedFd>) -> io::Result<String> {
    move_into_thread_name_spaces(init.as_fd(), ThreadNameSpaceType::PROCESS_ID)?;
    let mut command = Command::new(format!("{MOUNT_POINT}/bin/nvidia-smi"));
    command.args(QUERY).env("LD_LIBRARY_PATH", format!("{MOUNT_POINT}/lib"));
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());

    // This runs between fork and exec, so it must not allocate.
    let enter = move || {
        let score = rustix::fs::open(
            c"/proc/self/oom_score_adj",
            rustix::fs::OFlags::WRONLY,
            rustix::fs::Mode::empty(),
        )?;
        rustix::io::write(score, b"0")?;
        // SAFETY: plain system calls in a child with one thread.
        let is_done = unsafe {
            libc::alarm(QUERY_TIMEOUT_S);
            libc::setns(init.as_raw_fd(), libc::CLONE_NEWNS) == 0
                && libc::setgid(NOBODY) == 0
                && libc::setuid(NOBODY) == 0
        };
        if is_done { Ok(()) } else { Err(io::Error::last_os_error()) }
    };

    // SAFETY: the closure only makes system calls.
    let mut child = unsafe { command.pre_exec(enter) }.spawn()?;

    let mut output = String::new();
    let read = child.stdout.take().map(|it| it.take(OUTPUT_MAX).read_to_string(&mut output));
    let _ = child.kill();
    child.wait()?;
    read.transpose().map(|_| output)
}

fn parse(output: &str) -> Vec<Row> {
    output.lines().map(parse_row).collect()
}

/// Parses one line of `nvidia-smi`, which gives memory in MiB.
fn parse_row(line: &str) -> Row {
    let mut fields = line.split(',').map(|field| field.trim().parse::<u64>().ok());
    [1, 1 << 20, 1 << 20].map(|unit| fields.next()??.checked_mul(unit))
}

/// Reads amdgpu's figures, if the node is one of its render nodes.
fn of_amd(number: u64) -> Option<Row> {
    const RENDER_MINOR_MIN: u32 = 128;
    let major = rustix::fs::major(number);
    let minor = rustix::fs::minor(number);
    let row = ["gpu_busy_percent", "mem_info_vram_used", "mem_info_vram_total"].map(|name| {
        let path = format!("/sys/dev/char/{major}:{minor}/device/{name}");
        fs::read_to_string(path).ok()?.trim().parse().ok()
    });
    (minor >= RENDER_MINOR_MIN && row != [None; 3]).then_some(row)
}

/// Combines the GPUs' figures. One that any GPU lacks is unknown.
fn total(open: bool, rows: &[Row]) -> GpuUsage {
    GpuUsage {
        open,
        utilization_percent: combine(rows, 0, u64::max).and_then(|it| it.try_into().ok()),
        memory_bytes: combine(rows, 1, u64::saturating_add),
        memory_limit_bytes: combine(rows, 2, u64::saturating_add),
    }
}

fn combine(rows: &[Row], column: usize, both: fn(u64, u64) -> u64) -> Option<u64> {
    rows.iter().map(|row| row[column]).reduce(|a, b| Some(both(a?, b?)))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_are_combined_or_unknown() {
        let of = |output| {
            let usage = total(true, &parse(output));
            (usage.utilization_percent, usage.memory_bytes.map(|bytes| bytes >> 20))
        };
        assert_eq!(of("0, 10, 100\n35, 20, 100\n"), (Some(35), Some(30)));
        assert_eq!(of("0, 10, 100\n[N/A], 20, 100\n"), (None, Some(30)));
        assert_eq!(of("NVIDIA-SMI has failed because it couldn't communicate\n"), (None, None));
        assert_eq!(of(""), (None, None));
    }
}
