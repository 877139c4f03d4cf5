//! The round trips for which a distant user waits: the time that a long delay adds, in units of it.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;

use super::rounds::{Rounds, Sample, Unit};
use super::site::{IMAGE, PROCESS, Site};
use crate::folders;
use crate::link::LAPTOP;
use crate::ssh::Ssh;

const ROUND_TRIP: Duration = Duration::from_millis(300);
/// Prints a line, and another one once an edit has arrived.
const AWAIT_EDIT: &str =
    "echo; until busybox rm edited 2>/dev/null; do busybox usleep 10000; done; echo";

struct RoundTrips {
    ssh: Ssh,
    site: Site,
    folder: PathBuf,
    /// The results of [`Self::time_all`] without a delay.
    near: [Duration; 4],
}

pub(super) fn prepare(bin_dir: &Path) -> anyhow::Result<Box<dyn Rounds>> {
    let site = Site::remote(bin_dir)?;
    site.fleet()?.lan().set_distance(LAPTOP, Duration::ZERO);
    let folder = site.folder("round-trips")?;
    folders::small(&folder, 1)?;
    site.time_in(&folder, &["run", IMAGE, PROCESS, "--", "true"])?;

    let mut bench = RoundTrips { ssh: site.ssh()?, site, folder, near: [Duration::MAX; 4] };
    for _ in 0..3 {
        let times = bench.time_all()?;
        bench.near = std::array::from_fn(|at| bench.near[at].min(times[at]));
    }

    bench.site.fleet()?.lan().set_distance(LAPTOP, ROUND_TRIP);
    Ok(Box::new(bench))
}

impl Rounds for RoundTrips {
    fn play(&mut self, _round: usize) -> anyhow::Result<Vec<Sample>> {
        let far = self.time_all()?;
        let [new, running, ssh, edit] = std::array::from_fn(|at| {
            far[at].saturating_sub(self.near[at]).div_duration_f64(ROUND_TRIP).round()
        });

        let unit = Unit::RoundTrips;
        Ok(vec![
            Sample { label: "round-trips/running", unit, ours: running, peer: Some(ssh) },
            Sample { label: "round-trips/new", unit, ours: new, peer: None },
            Sample { label: "round-trips/edit", unit, ours: edit, peer: None },
        ])
    }
}

impl RoundTrips {
    /// Times the first byte from a new sandbox, from a running one and from `ssh`, and the answer to an
    /// edit.
    fn time_all(&self) -> anyhow::Result<[Duration; 4]> {
        let new = time_first_byte(self.tow(&["run", "--rm", IMAGE, PROCESS, "--", "echo"]))?;
        let running = time_first_byte(self.tow(&["run", "--", "echo"]))?;
        let ssh = time_first_byte(self.ssh.command("echo"))?;

        let mut waiting = start(self.tow(&["run", "--", "sh", "-c", AWAIT_EDIT]))?;
        read_byte(&mut waiting)?;
        std::fs::write(self.folder.join("edited"), "text")?;
        let edit = time_next_byte(Instant::now(), waiting)?;

        Ok([new, running, ssh, edit])
    }

    fn tow(&self, words: &[&str]) -> Command {
        self.site.client().tow_command(&self.folder, words)
    }
}

fn start(mut command: Command) -> anyhow::Result<Child> {
    Ok(command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?)
}

fn read_byte(child: &mut Child) -> anyhow::Result<()> {
    let output = child.stdout.as_mut().context("missing pipe")?;
    output.read_exact(&mut [0]).context("reading a command's output")
}

fn time_first_byte(command: Command) -> anyhow::Result<Duration> {
    let began = Instant::now();
    time_next_byte(began, start(command)?)
}

/// Returns the time until a command prints a byte, and waits for its end.
fn time_next_byte(began: Instant, mut child: Child) -> anyhow::Result<Duration> {
    read_byte(&mut child)?;
    let took = began.elapsed();
    anyhow::ensure!(child.wait()?.success(), "a command failed");
    Ok(took)
}
