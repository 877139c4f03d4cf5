//! Describes the machine that ran the benchmarks.

/// Returns one line with the CPUs, memory, kernel and, if microVMs ran, the VMM.
pub(crate) fn describe(vmm: Option<&str>) -> String {
    let cpu = field(&read("/proc/cpuinfo"), "model name");
    let memory_kib: u64 = field(&read("/proc/meminfo"), "MemTotal")
        .split(' ')
        .next()
        .and_then(|text| text.parse().ok())
        .unwrap_or_default();

    let cores = std::thread::available_parallelism().map_or(0, std::num::NonZero::get);
    let vms = vmm.map_or_else(String::new, |vmm| format!("microVMs by {vmm}; "));
    let build = if cfg!(debug_assertions) { "debug" } else { "release" };
    format!(
        "Machine: {cores} cores ({cpu}), {} GiB, Linux {}; {vms}{build} build; medians.",
        memory_kib >> 20,
        read("/proc/sys/kernel/osrelease").trim()
    )
}

fn read(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// Returns the value of the first line `KEY: VALUE` of a file in `/proc`.
fn field(text: &str, key: &str) -> String {
    let line = text.lines().find(|line| line.starts_with(key)).unwrap_or_default();
    line.split(':').nth(1).unwrap_or_default().trim().to_owned()
}
