//! `make bench-node`: the costs of one node that docs/reference/performance.md does not show.

use std::path::Path;

use clap::ValueEnum;

use crate::{Args, Row, cold, density, egress, idle, pull, report, throughput};

const COLD_GOAL: (f64, &str) = (1.3, "≤ 1.3 × a bare boot, spawn to hello");

/// A benchmark that can run on its own.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum Part {
    /// Outbound traffic of both kinds of sandbox, which needs root
    Egress,
    /// A pull of a large image
    Pull,
    /// Many idle `process` sandboxes, which need root
    Density,
    /// A cold boot, a bulk transfer, and then the idle cluster
    Cold,
}

/// Runs the selected benchmarks, or all of them if none is selected.
pub(crate) fn measure(bin_dir: &Path, args: &Args) -> anyhow::Result<Vec<Row>> {
    let mut rows = Vec::new();
    for part in crate::select(&args.only)? {
        rows.extend(report(match part {
            Part::Egress => egress::measure(bin_dir, args.egress_runs)?,
            Part::Pull => pull::measure(bin_dir, args.pull_runs)?,
            Part::Density => density::measure(bin_dir, args.idle_sandboxes)?,
            Part::Cold => {
                let cluster = crate::booting(bin_dir)?;
                let cold = cold::measure(&cluster, args.cold_runs, COLD_GOAL)?;
                [cold, throughput::measure(&cluster)?, idle::measure(&cluster)?].concat()
            }
        }));
    }
    Ok(rows)
}
