//! The waits of a new sandbox on the local machine: its start, and the first sync of its folder.
//! Each is a whole `tow run --rm -- true` in a microVM of the default shape, with the embedded cluster's
//! ready guest.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use towline_end_to_end::Cluster;
use towline_end_to_end::cluster::BOOT;

use crate::link::folders;
use crate::stats::median;
use crate::{Row, bare_boot, cold, idle, warm};

const OCI: &str = "bench:1";
/// The number of files in a folder that is nearly empty, and in the two large ones.
const FILES: [usize; 3] = [1, 10_000, 100_000];
/// Number of runs with each large folder.
const LARGE_RUNS: usize = 3;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) fn measure(bin_dir: &Path, runs: usize) -> anyhow::Result<Vec<Row>> {
    let cluster = Cluster::prepare_in(bin_dir).map_err(anyhow::Error::msg)?;
    cluster.configure_node("ready_guests = 1\n");
    cluster.tow(["up", "--detach"]).finish(BOOT).ok();
    cold::import(&cluster)?;
    warm::wait_for_template(&cluster, OCI, &[])?;
    let [tiny, small, large] = FILES.map(|count| cluster.root().join(format!("work/{count}")));
    for (folder, count) in [&tiny, &small, &large].into_iter().zip(FILES) {
        folders::small(folder, count)?;
    }
    // Memory comes first, while no process retains any from a larger folder.
    let [base, small_mib, large_mib] = [&tiny, &small, &large].map(|it| peak_mib(&cluster, it));

    let (small_time, large_time, rsync) = first_syncs(&cluster, &small, &large)?;
    let (local, oci, restore) = starts(&cluster, &tiny, runs)?;
    Ok(vec![
        Row::against(
            "new sandbox, `local` image",
            (1.1, "≤ 1.1 × the start with an OCI image"),
            local,
            oci,
        ),
        Row::against("new sandbox, OCI image", (2.5, "≤ 2.5 × a bare restore"), oci, restore),
        Row::against(
            "100,000 files into a new local microVM",
            (1.0, "≤ 1 × local `rsync -a`"),
            large_time,
            rsync,
        ),
        Row::against(
            "time for 100,000 files",
            (12.0, "at most 12 × that for 10,000"),
            large_time,
            small_time,
        ),
        Row {
            label: "memory for 100,000 files",
            goal: "at most 12 × that for 10,000",
            measured: format!(
                "{:.2} × ({large_mib:.0} against {small_mib:.0} MiB; {base:.0} with one file)",
                large_mib / small_mib
            ),
            met: large_mib <= 12.0 * small_mib,
        },
    ])
}

/// Returns the times with the local image, with an OCI image, and of a bare restore.
fn starts(
    cluster: &Cluster,
    folder: &Path,
    runs: usize,
) -> anyhow::Result<(Duration, Duration, Duration)> {
    let guest_agent = cluster.bin().join("towline-guest-agent-static");
    let mut local = Vec::new();
    let mut oci = Vec::new();
    let mut restore = Vec::new();
    for (image, times) in [("local", &mut local), (OCI, &mut oci)] {
        // The ready guest has the image of the previous start.
        run(cluster, folder, image);
        for _ in 0..runs {
            std::thread::sleep(warm::REFILL_TIME);
            restore.push(bare_boot::restore(&cluster.cache(), &guest_agent, cold::shape())?);
            times.push(run(cluster, folder, image));
        }
    }
    Ok((median(&local), median(&oci), median(&restore)))
}

/// Returns the times with both folders, and of rsync with the large one.
fn first_syncs(
    cluster: &Cluster,
    small: &Path,
    large: &Path,
) -> anyhow::Result<(Duration, Duration, Duration)> {
    let mut smalls = Vec::new();
    let mut larges = Vec::new();
    let mut rsyncs = Vec::new();
    for number in 0..LARGE_RUNS {
        // No run waits for the writes of an earlier one.
        rustix::fs::sync();
        std::thread::sleep(warm::REFILL_TIME);
        smalls.push(run(cluster, small, OCI));
        std::thread::sleep(warm::REFILL_TIME);
        larges.push(run(cluster, large, OCI));

        // The copies stay until the end: ext4 is slow to reuse inodes that were just freed.
        let copy = cluster.root().join(format!("copy-{number}"));
        fs::create_dir(&copy)?;
        let began = Instant::now();
        let status = Command::new("rsync").arg("-a").arg(large.join(".")).arg(&copy).status()?;
        rsyncs.push(began.elapsed());
        anyhow::ensure!(status.success(), "rsync: {status}");
    }
    Ok((median(&smalls), median(&larges), median(&rsyncs)))
}

fn run(cluster: &Cluster, folder: &Path, image: &str) -> Duration {
    let began = Instant::now();
    cluster.tow_in(folder, ["run", "--rm", "--image", image, "--", "true"]).finish(BOOT).ok();
    began.elapsed()
}

/// Returns the highest memory (PSS) of all of the cluster's processes and its VM during a run.
fn peak_mib(cluster: &Cluster, folder: &Path) -> f64 {
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let sampler = scope.spawn(|| {
            let mut peak_kib = 0;
            while !is_over.load(Ordering::Relaxed) {
                let kib = cluster.processes().iter().map(|it| idle::pss_kib(it.pid)).sum();
                peak_kib = peak_kib.max(kib);
                std::thread::sleep(SAMPLE_INTERVAL);
            }
            peak_kib
        });
        // The sampler must end even if the run panics.
        let ran = scope.spawn(|| run(cluster, folder, OCI)).join();
        is_over.store(true, Ordering::Relaxed);
        ran.and(sampler.join()).expect("a sampled run") as f64 / 1024.0
    })
}
