//! Describes the machine that runs the benchmarks, and waits until it is quiet.

use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// The machine is quiet if all processes together use at most this many ticks of 10 ms in a window.
const QUIET_TICKS_MAX: u64 = 6;
const QUIET_WINDOW: Duration = Duration::from_millis(300);
const QUIET_TIMEOUT: Duration = Duration::from_secs(15);
/// After this many waits in a row have timed out, the machine has other work, and waiting is no use.
const TIMEOUTS_MAX: u32 = 2;

/// Each peer's name, and the command line that prints its version.
const PEERS: [(&str, &str); 5] = [
    ("OpenSSH", "ssh -V"),
    ("rsync", "rsync --version"),
    ("zstd", "zstd --version"),
    ("Unison", "unison -version"),
    ("etcd", "etcd --version"),
];

/// Returns one line with the CPUs, memory, kernel, build and, if microVMs ran, the VMM.
pub(crate) fn describe(vmm: Option<&str>) -> String {
    let cpu = field(&read("/proc/cpuinfo"), "model name");
    let memory_kib = kib(&read("/proc/meminfo"), "MemTotal");

    let cores = std::thread::available_parallelism().map_or(0, std::num::NonZero::get);
    let vms = vmm.map_or_else(String::new, |vmm| format!("microVMs by {vmm}; "));
    let build = if cfg!(debug_assertions) { "debug" } else { "release" };
    format!(
        "{cores} cores ({cpu}), {} GiB, Linux {}; {vms}{build} build",
        memory_kib >> 20,
        read("/proc/sys/kernel/osrelease").trim()
    )
}

/// Returns the versions of the installed peers, and their congestion control on an emulated link.
pub(crate) fn describe_peers() -> String {
    let mut peers = Vec::new();
    for (name, line) in PEERS {
        if let Some(version) = version(line) {
            peers.push(format!("{name} {version}"));
        }
    }
    format!("{}; TCP with `{}`", peers.join(", "), best_congestion_control())
}

/// Returns the first number with a dot in the output of a command line.
fn version(line: &str) -> Option<String> {
    let (program, flag) = line.split_once(' ')?;
    let output = Command::new(program).arg(flag).output().ok()?;
    let text = String::from_utf8([output.stdout, output.stderr].concat()).ok()?;

    let mut numbers = text.split(|letter: char| !letter.is_ascii_digit() && letter != '.');
    numbers.find(|number| number.trim_matches('.').contains('.')).map(str::to_owned)
}

/// Returns the congestion control with which this kernel's TCP copes best with delay and loss.
pub(crate) fn best_congestion_control() -> &'static str {
    let available = read("/proc/sys/net/ipv4/tcp_available_congestion_control");
    if available.split_whitespace().any(|name| name == "bbr") { "bbr" } else { "cubic" }
}

/// Waits until hardly any process runs, and warns if the machine stays busy.
#[expect(clippy::print_stderr, reason = "a warning")]
pub(crate) fn wait_until_quiet() {
    static TIMEOUTS: AtomicU32 = AtomicU32::new(0);

    let began = Instant::now();
    while began.elapsed() < QUIET_TIMEOUT {
        let before = busy_ticks();
        std::thread::sleep(QUIET_WINDOW);
        if busy_ticks().saturating_sub(before) <= QUIET_TICKS_MAX {
            TIMEOUTS.store(0, Ordering::Relaxed);
            return;
        }
        if TIMEOUTS.load(Ordering::Relaxed) >= TIMEOUTS_MAX {
            return;
        }
    }

    TIMEOUTS.fetch_add(1, Ordering::Relaxed);
    eprintln!("warning: the machine is busy, which distorts this benchmark");
}

/// Returns the time that all CPUs have spent in user mode, at a low priority and in the kernel.
fn busy_ticks() -> u64 {
    let stat = read("/proc/stat");
    let totals = stat.split_whitespace().skip(1).take(3);
    totals.filter_map(|ticks| ticks.parse::<u64>().ok()).sum()
}

fn read(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// Returns the number in the line `KEY: NUMBER kB` of a file in `/proc`, or zero.
pub(crate) fn kib(text: &str, key: &str) -> u64 {
    field(text, key).trim_end_matches(" kB").parse().unwrap_or_default()
}

/// Returns the value of the first line `KEY: VALUE` of a file in `/proc`.
fn field(text: &str, key: &str) -> String {
    let line = text.lines().find(|line| line.starts_with(key)).unwrap_or_default();
    line.split(':').nth(1).unwrap_or_default().trim().to_owned()
}
