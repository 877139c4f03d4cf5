//! `make bench-link`: files, ports and keystrokes over an emulated link of 100 Mbit/s, beside rsync, tar,
//! unison and ssh on the same link with TCP's Cubic.
//!
//! The sandbox is of the `process` driver, so that the link is measured and not an emulated CPU.

mod attached;
mod away;
mod edits;
mod files;
mod folders;
mod install;
mod keys;
mod large;
mod peers;
mod ports;

use std::time::Duration;

use clap::ValueEnum;
use towline_end_to_end::Fleet;
use towline_end_to_end::busybox::Busybox;
use towline_end_to_end::lan::{Lan, Link, Sent};

use crate::Row;
use crate::peer::Ssh;

const LAPTOP: &str = "laptop";
const MEMBER: &str = "m1";
const NODE: &str = "n1";
const MBIT: u64 = 100;
/// No router's queue is shorter.
const QUEUE_LEAST: Duration = Duration::from_millis(50);
/// Round trips that each figure is measured with, in milliseconds.
const ROUND_TRIPS: [u64; 2] = [20, 80];
/// One packet of a hundred.
const LOSSY: u64 = 10;
/// Most runs of what takes long.
const FEW_RUNS: usize = 3;

/// What is measured of it, and how.
#[derive(Debug, clap::Args)]
pub(crate) struct LinkArgs {
    /// Runs of each on it
    #[arg(long, default_value_t = 5)]
    link_runs: usize,
    /// Only these parts of it; the table is not written
    #[arg(long, value_name = "PARTS", value_delimiter = ',', requires = "link")]
    pub(crate) only: Vec<Part>,
    /// Minutes for which it goes away
    #[arg(long, value_name = "MINUTES", default_value_t = 1)]
    away: u64,
}

/// What can be measured alone, in the table's order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Part {
    /// A published port
    Ports,
    /// A published port beside TCP
    Share,
    /// Keystrokes beside an upload
    Keys,
    /// A folder into a sandbox
    Files,
    /// Edits among 10,000 files
    Edits,
    /// Edits among 100,000 files, and what those cost while nobody edits anything
    Large,
    /// 37,000 files that a sandbox makes
    Install,
    /// Edits among 1,000,000 files
    Million,
    /// A link that goes away and comes back
    Away,
}

impl Part {
    fn measure(self, bench: &Bench<'_>) -> anyhow::Result<Vec<Row>> {
        match self {
            Self::Ports => ports::measure(bench),
            Self::Share => ports::share_a_link(bench),
            Self::Keys => keys::measure(bench),
            Self::Files => files::measure(bench),
            Self::Edits => edits::measure(bench),
            Self::Large => large::measure(bench),
            Self::Install => install::measure(bench),
            Self::Million => large::million(bench),
            Self::Away => away::measure(bench),
        }
    }
}

/// What all figures share.
struct Bench<'a> {
    fleet: &'a Fleet,
    ssh: &'a Ssh<'a>,
    /// Of ours; peers run once.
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

    /// Runs of what takes long.
    fn few_runs(&self) -> usize {
        self.runs.min(FEW_RUNS)
    }

    /// Measures once for each round trip, with this loss.
    fn on_each<T>(
        &self,
        lost_permille: u64,
        mut measure: impl FnMut(&Self) -> anyhow::Result<T>,
    ) -> anyhow::Result<[T; 2]> {
        let mut on = |round_trip_ms| {
            self.become_like(round_trip_ms, lost_permille);
            measure(self)
        };
        Ok([on(ROUND_TRIPS[0])?, on(ROUND_TRIPS[1])?])
    }

    fn become_like(&self, round_trip_ms: u64, lost_permille: u64) {
        let round_trip = Duration::from_millis(round_trip_ms);
        let queue = round_trip.max(QUEUE_LEAST);
        self.lan().become_like(Link { delay: round_trip / 2, lost_permille, mbit: MBIT, queue });
    }
}

/// Measures all of it, or the parts that are asked for.
pub(crate) fn measure(args: &LinkArgs) -> anyhow::Result<Vec<Row>> {
    let fleet = Fleet::on_lan(&[MEMBER], &[NODE]).map_err(anyhow::Error::msg)?;
    fleet.lan().use_congestion_control("cubic").map_err(anyhow::Error::msg)?;
    Busybox::find().map_err(anyhow::Error::msg)?.import(&fleet.laptop);
    let ssh = Ssh::between(fleet.laptop.root(), fleet.lan(), LAPTOP, NODE)?;
    let away = Duration::from_secs(60 * args.away);
    let bench = Bench { fleet: &fleet, ssh: &ssh, runs: args.link_runs, away };
    let mut rows = Vec::new();
    for part in Part::value_variants() {
        if args.only.is_empty() || args.only.contains(part) {
            rows.extend(crate::told(part.measure(&bench)?));
        }
    }
    Ok(rows)
}

/// `20 / 80 ms` as two numbers.
fn pair<T>(both: &[T; 2], show: impl Fn(&T) -> String) -> String {
    format!("{} / {}", show(&both[0]), show(&both[1]))
}
