//! Describes the machine that ran the benchmarks.

/// Returns one line with the CPUs, memory, kernel and, if microVMs ran, the VMM.
pub(crate) fn describe(vmm: Option<&str>) -> String {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let field = |text: &str, key: &str| {
        let line = text.lines().find(|line| line.starts_with(key)).unwrap_or_default();
        line.split(':').nth(1).unwrap_or_default().trim().to_owned()
    };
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
