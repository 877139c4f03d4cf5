//! The clusters that the benchmarks use, and the timing of commands.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use towline_end_to_end::cluster::BOOT;
use towline_end_to_end::{Cluster, Fleet};

use crate::link::{self, LAPTOP, NODE};
use crate::ssh::Ssh;
use crate::{cold, machine};

pub(super) const IMAGE: &str = "--image=bench:1";
pub(super) const PROCESS: &str = "--isolation=process";
pub(super) const MICROVM: &str = "--isolation=vm";
/// The round trip between the client and a remote cluster, in milliseconds.
pub(super) const ROUND_TRIP_MS: u64 = 20;

/// A running cluster that has [`IMAGE`], and its client.
pub(super) enum Site {
    /// The embedded cluster.
    Local(Cluster),
    /// A member and a node behind an emulated link.
    Remote(Fleet),
}

impl Site {
    /// Starts an embedded cluster without ready guests.
    pub(super) fn local(bin_dir: &Path) -> anyhow::Result<Self> {
        Self::start(Self::prepare(bin_dir)?)
    }

    /// Returns the cluster of [`Self::local`], which [`Self::start`] starts.
    pub(super) fn prepare(bin_dir: &Path) -> anyhow::Result<Cluster> {
        let cluster = Cluster::prepare_in(bin_dir).map_err(anyhow::Error::msg)?;
        cluster.configure_node("ready_guests = 0\n");
        Ok(cluster.allowing("process"))
    }

    pub(super) fn start(cluster: Cluster) -> anyhow::Result<Self> {
        cluster.tow(["up", "--detach"]).finish(BOOT).ok();
        cold::import(&cluster)?;
        Ok(Self::Local(cluster))
    }

    /// Starts a cluster that is [`ROUND_TRIP_MS`] away.
    pub(super) fn remote(bin_dir: &Path) -> anyhow::Result<Self> {
        let fleet = link::start_fleet(bin_dir)?;
        link::shape(fleet.lan(), ROUND_TRIP_MS, 0);
        cold::import(&fleet.laptop)?;
        Ok(Self::Remote(fleet))
    }

    pub(super) fn client(&self) -> &Cluster {
        match self {
            Self::Local(cluster) => cluster,
            Self::Remote(fleet) => &fleet.laptop,
        }
    }

    pub(super) fn fleet(&self) -> anyhow::Result<&Fleet> {
        match self {
            Self::Local(_) => anyhow::bail!("the benchmark needs a remote cluster"),
            Self::Remote(fleet) => Ok(fleet),
        }
    }

    /// Starts an SSH server beside the node, and connects the client to it.
    pub(super) fn ssh(&self) -> anyhow::Result<Ssh> {
        match self {
            Self::Local(cluster) => Ssh::on_loopback(cluster.root()),
            Self::Remote(fleet) => Ssh::between(fleet.laptop.root(), fleet.lan(), LAPTOP, NODE),
        }
    }

    /// Creates an empty folder on the client.
    pub(super) fn folder(&self, name: &str) -> anyhow::Result<PathBuf> {
        let folder = self.client().root().join("work").join(name);
        std::fs::create_dir_all(&folder)?;
        Ok(folder)
    }

    /// Times `tow` in a folder.
    pub(super) fn time_in(&self, folder: &Path, words: &[&str]) -> anyhow::Result<Duration> {
        timed(&mut self.client().tow_command(folder, words))
    }

    /// Times `tow` outside any synced folder.
    pub(super) fn time(&self, words: &[&str]) -> anyhow::Result<Duration> {
        self.time_in(&self.client().home(), words)
    }

    /// Removes a sandbox without examining it.
    pub(super) fn discard(&self, name: &str) -> anyhow::Result<()> {
        self.time(&["rm", "--force", name]).map(drop)
    }

    /// Returns whether a sandbox started `cold`, `warm` or `ready`.
    pub(super) fn kind_of_start(&self, name: &str) -> String {
        self.client().inspect(name)["start"].as_str().unwrap_or_default().to_owned()
    }
}

/// Times a command, which must succeed.
pub(super) fn timed(command: &mut Command) -> anyhow::Result<Duration> {
    Ok(timed_output(command)?.0)
}

/// Like [`timed`], and also returns the standard output without its last newline.
pub(super) fn timed_output(command: &mut Command) -> anyhow::Result<(Duration, String)> {
    command.stdin(Stdio::null());
    let began = Instant::now();
    let output = command.output().with_context(|| format!("starting {command:?}"))?;
    let took = began.elapsed();

    let errors = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(output.status.success(), "{command:?}: {}\n{errors}", output.status);
    Ok((took, String::from_utf8_lossy(&output.stdout).trim_end().to_owned()))
}

/// Runs a script of the repository that installs a tool, and returns the folder that it prints.
pub(super) fn install(script: &str, arguments: &[&Path]) -> anyhow::Result<String> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(script);
    Ok(timed_output(Command::new(script).args(arguments))?.1)
}

/// Waits for the writes and the background work of earlier measurements, so that the next one, whether
/// Towline's or a peer's, has the machine to itself.
pub(super) fn settle() {
    rustix::fs::sync();
    machine::wait_until_quiet();
}
