//! `make bench-link`: file sync, port forwarding and keystroke latency over an emulated 100 Mbit/s
//! link, compared with rsync, tar and ssh on the same link.
//!
//! Most sandboxes use the `process` driver, so that CPU emulation does not affect the results.

pub(crate) mod attached;
pub(crate) mod baselines;
mod build;
mod data;
pub(crate) mod edits;
mod files;
mod install;
mod keystrokes;
mod large;
mod outage;
mod ports;

use std::path::Path;
use std::time::Duration;

use clap::ValueEnum;
use towline_end_to_end::busybox::Busybox;
use towline_end_to_end::lan::{Lan, Link, Sent};
use towline_end_to_end::{Cluster, Fleet};

use crate::ssh::Ssh;
use crate::{Row, folders, machine};

pub(crate) const LAPTOP: &str = "laptop";
const MEMBER: &str = "m1";
pub(crate) const NODE: &str = "n1";
const MBIT: u64 = 100;
/// Minimum queue length of the emulated router.
const QUEUE_MIN: Duration = Duration::from_millis(50);
/// Round-trip times at which each benchmark runs, in milliseconds.
const ROUND_TRIPS: [u64; 2] = [20, 80];
/// Packet loss of the lossy link, in thousandths.
const LOSSY: u64 = 10;
/// Maximum number of runs of a slow benchmark.
const FEW_RUNS: usize = 3;

/// Options of the link benchmarks.
#[derive(Debug, clap::Args)]
pub(crate) struct LinkArgs {
    /// Number of runs of each link benchmark
    #[arg(long, default_value_t = 5)]
    link_runs: usize,
    /// Length of the link outage in minutes
    #[arg(long, value_name = "MINUTES", default_value_t = 1)]
    away: u64,
}

/// A benchmark that can run on its own. The variants are in table order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Part {
    /// A build in a new microVM of the local image
    Build,
    /// A data set of 3 GiB as a shared disk, and a second fetch of a result
    Data,
    /// Throughput and latency of a published port
    Ports,
    /// Fairness between a published port and a TCP flow
    Share,
    /// Keystroke latency during an upload
    Keys,
    /// First sync of a running sandbox, also with packet loss
    Files,
    /// Edit latency with 10,000 files
    Edits,
    /// Edit latency and idle cost with 100,000 files
    Large,
    /// Sync overhead of creating 37,000 files in a sandbox
    Install,
    /// Edit latency with 1,000,000 files
    Million,
    /// Recovery from a link outage
    Away,
}

impl Part {
    fn measure(self, bench: &Bench<'_>) -> anyhow::Result<Vec<Row>> {
        match self {
            Self::Build => build::measure(bench),
            Self::Data => data::measure(bench),
            Self::Ports => ports::measure(bench),
            Self::Share => ports::share_a_link(bench),
            Self::Keys => keystrokes::measure(bench),
            Self::Files => files::measure(bench),
            Self::Edits => edits::measure(bench),
            Self::Large => large::measure(bench),
            Self::Install => install::measure(bench),
            Self::Million => large::million(bench),
            Self::Away => outage::measure(bench),
        }
    }
}

/// State shared by all link benchmarks.
struct Bench<'a> {
    fleet: &'a Fleet,
    ssh: &'a Ssh,
    /// Number of runs of Towline. Baselines run once.
    runs: usize,
    away: Duration,
}

impl Bench<'_> {
    fn lan(&self) -> &Lan {
        self.fleet.lan()
    }

    fn sent(&self) -> std::io::Result<Sent> {
        self.lan().sent(LAPTOP)
    }

    /// Returns the number of runs of a slow benchmark.
    fn few_runs(&self) -> usize {
        self.runs.min(FEW_RUNS)
    }

    /// Runs `measure` once per round-trip time, with the given packet loss.
    fn on_each<T>(
        &self,
        lost_permille: u64,
        mut measure: impl FnMut(&Self) -> anyhow::Result<T>,
    ) -> anyhow::Result<[T; 2]> {
        let mut on = |round_trip_ms| {
            self.shape_link(round_trip_ms, lost_permille);
            measure(self)
        };
        Ok([on(ROUND_TRIPS[0])?, on(ROUND_TRIPS[1])?])
    }

    fn shape_link(&self, round_trip_ms: u64, lost_permille: u64) {
        shape(self.lan(), round_trip_ms, lost_permille);
    }
}

/// Gives all links of a LAN this round trip and this packet loss, at [`MBIT`].
pub(crate) fn shape(lan: &Lan, round_trip_ms: u64, lost_permille: u64) {
    let round_trip = Duration::from_millis(round_trip_ms);
    let queue = round_trip.max(QUEUE_MIN);
    lan.become_like(Link { delay: round_trip / 2, lost_permille, mbit: MBIT, queue });
}

/// Starts a member and a node on a LAN, whose TCP is tuned for the peers.
pub(crate) fn start_fleet(bin_dir: &Path) -> anyhow::Result<Fleet> {
    let lan = Lan::new(&[LAPTOP, MEMBER, NODE]).map_err(anyhow::Error::msg)?;
    use_congestion_control(&lan, machine::best_congestion_control())?;

    // By default, TCP forgets its rate whenever a connection is idle. Towline's connection keeps it.
    for host in [LAPTOP, NODE] {
        lan.on(host, || std::fs::write("/proc/sys/net/ipv4/tcp_slow_start_after_idle", "0"))?;
    }

    let laptop = Cluster::prepare_in(bin_dir).map_err(anyhow::Error::msg)?;
    Ok(Fleet::on_given_lan(lan, laptop, &[MEMBER], &[NODE]))
}

fn use_congestion_control(lan: &Lan, name: &str) -> anyhow::Result<()> {
    lan.use_congestion_control(name).map_err(anyhow::Error::msg)
}

/// Runs the benchmarks in `only`, or all of them.
pub(crate) fn measure(
    bin_dir: &Path,
    args: &LinkArgs,
    only: &[String],
) -> anyhow::Result<Vec<Row>> {
    let parts = crate::select::<Part>(only)?;
    let fleet = start_fleet(bin_dir)?;
    Busybox::find().map_err(anyhow::Error::msg)?.import(&fleet.laptop);
    let ssh = Ssh::between(fleet.laptop.root(), fleet.lan(), LAPTOP, NODE)?;
    let away = Duration::from_secs(60 * args.away);
    let bench = Bench { fleet: &fleet, ssh: &ssh, runs: args.link_runs, away };

    let mut rows = Vec::new();
    for part in parts {
        // The test of fairness is about the flows that most networks carry.
        let tcp = if part == Part::Share { "cubic" } else { machine::best_congestion_control() };
        use_congestion_control(fleet.lan(), tcp)?;
        rows.extend(crate::report(part.measure(&bench)?));
    }
    Ok(rows)
}

/// Formats the results for both round-trip times as `A / B`.
fn pair<T>(both: &[T; 2], show: impl Fn(&T) -> String) -> String {
    format!("{} / {}", show(&both[0]), show(&both[1]))
}
