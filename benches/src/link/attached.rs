//! A folder under live sync, which lasts while a command runs in its sandbox.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use towline_end_to_end::cluster::SHORT;
use towline_end_to_end::lan::Link;
use towline_end_to_end::run::wait_for;
use towline_end_to_end::{Fleet, Running};

use crate::folders;

/// The sandbox's command, unique enough to find in the process list.
const COMMAND: &str = "sleep 98765";
/// Timeout for the initial sync of the largest folder.
const INITIAL_SYNC_TIMEOUT: Duration = Duration::from_secs(60 * 60);

/// A synced folder and its sandbox.
pub(crate) struct Attached {
    name: &'static str,
    running: Running,
    /// The local folder.
    pub(crate) local: PathBuf,
    /// The sandbox's copy, as a path on this machine.
    pub(crate) remote: PathBuf,
}

impl Attached {
    /// Syncs a folder into a new sandbox of the given size, over an unshaped link.
    pub(crate) fn new(
        fleet: &Fleet,
        folder: &Path,
        name: &'static str,
        size: [&str; 3],
    ) -> anyhow::Result<Self> {
        let laptop = &fleet.laptop;
        fleet.lan().become_like(Link::default());
        folders::sandbox(laptop, folder, name, size);

        let run = ["run", "--"].into_iter().chain(COMMAND.split(' '));
        let mut running = laptop.tow_in(folder, run);
        let process = wait_for("the command to run", INITIAL_SYNC_TIMEOUT, || {
            let mut all = laptop.processes().into_iter();
            let process = all.find(|process| process.command_line.trim() == COMMAND);
            (process.is_some() || running.ended()).then_some(process)
        });
        let Some(process) = process else {
            anyhow::bail!("the command did not run: {}", running.finish(SHORT).err());
        };

        // The sandbox shares this kernel, so its files are visible through `/proc`.
        let root = format!("/proc/{}/root", process.pid);
        let remote = Path::new(&root)
            .join(folder.strip_prefix("/").context("the folder's path is not absolute")?);
        Ok(Self { name, running, local: folder.to_owned(), remote })
    }

    /// Removes the sandbox, which ends the command.
    pub(crate) fn end(self, fleet: &Fleet) {
        fleet.laptop.tow(["rm", "--force", self.name]).finish(SHORT).ok();
        drop(self.running.finish(SHORT));
    }
}
