//! The first `tow run -- true` with 10,000 source files on a remote node. The peers only copy the
//! folder, to a server that is running.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::rounds::{Rounds, Sample};
use super::site::{self, IMAGE, MICROVM, PROCESS, Site};
use crate::link::NODE;
use crate::link::baselines::{Baseline, RSYNC, TAR};
use crate::ssh::Ssh;
use crate::{folders, warm};

const NAME: &str = "upload";
const SHAPE: [&str; 3] = ["--cpus=1", "--memory=512m", "--disk=1g"];

/// A remote cluster, and the folder that it receives.
struct Uploads {
    ssh: Ssh,
    site: Site,
    folder: PathBuf,
}

impl Uploads {
    fn prepare(bin_dir: &Path) -> anyhow::Result<Self> {
        let site = Site::remote(bin_dir)?;
        let folder = folders::sources(&site.folder(NAME)?)?.path;
        Ok(Self { ssh: site.ssh()?, site, folder })
    }

    /// Times `tow` with the words of a verb, the flags of the sandbox and the words in `rest`.
    fn time_tow(&self, folder: &Path, verb: &[&str], rest: &[&str]) -> anyhow::Result<Duration> {
        site::settle();
        self.site.time_in(folder, &[verb, &[IMAGE], &SHAPE, rest].concat())
    }

    /// Times the first command in a new sandbox of a folder, and removes the sandbox.
    fn time_new(&self, folder: &Path, isolation: &str) -> anyhow::Result<Duration> {
        let run = ["run", "--new", "--name", NAME];
        let took = self.time_tow(folder, &run, &[isolation, "--", "true"])?;
        self.site.discard(NAME)?;
        Ok(took)
    }

    /// Lets the node forget earlier uploads, since a peer starts with an empty directory too.
    fn forget_content(&self) -> anyhow::Result<()> {
        self.site.fleet()?.empty_chunk_store(NODE);
        Ok(())
    }

    fn time_copy(&self, peer: &Baseline, round: usize) -> anyhow::Result<Duration> {
        // The copies stay until the end, because ext4 is slow to reuse inodes that were just freed.
        let copy = self.site.folder(&format!("{}-{round}", peer.program))?;
        site::settle();
        site::timed(&mut self.ssh.script(peer.script, &self.folder, &copy))
    }
}

/// A new `process` sandbox.
struct First(Uploads);

pub(super) fn first(bin_dir: &Path) -> anyhow::Result<Box<dyn Rounds>> {
    Ok(Box::new(First(Uploads::prepare(bin_dir)?)))
}

impl Rounds for First {
    fn play(&mut self, round: usize) -> anyhow::Result<Vec<Sample>> {
        let Self(uploads) = self;
        uploads.forget_content()?;
        let ours = uploads.time_new(&uploads.folder, PROCESS)?;

        Ok(vec![
            Sample::times("first", ours, uploads.time_copy(&TAR, round)?),
            Sample::times("first/rsync", ours, uploads.time_copy(&RSYNC, round)?),
        ])
    }
}

/// A new `process` sandbox beside another one of its folder, against a sandbox of an empty folder.
struct Second(Uploads);

pub(super) fn second(bin_dir: &Path) -> anyhow::Result<Box<dyn Rounds>> {
    let uploads = Uploads::prepare(bin_dir)?;
    uploads.time_tow(&uploads.folder, &["run", "--name", "sibling"], &[PROCESS, "--", "true"])?;
    Ok(Box::new(Second(uploads)))
}

impl Rounds for Second {
    fn play(&mut self, _round: usize) -> anyhow::Result<Vec<Sample>> {
        let Self(uploads) = self;
        let second = uploads.time_new(&uploads.folder, PROCESS)?;
        let empty = uploads.time_new(&uploads.site.folder("empty")?, PROCESS)?;
        Ok(vec![Sample::times("second", second, empty)])
    }
}

/// A microVM that is running before it gets the folder, and a new one.
struct Running(Uploads);

pub(super) fn running(bin_dir: &Path) -> anyhow::Result<Box<dyn Rounds>> {
    let uploads = Uploads::prepare(bin_dir)?;
    warm::wait_for_template(uploads.site.client(), "bench:1", &SHAPE)?;
    Ok(Box::new(Running(uploads)))
}

impl Rounds for Running {
    fn play(&mut self, round: usize) -> anyhow::Result<Vec<Sample>> {
        let Self(uploads) = self;
        uploads.forget_content()?;
        let new = uploads.time_new(&uploads.folder, MICROVM)?;
        let tar = uploads.time_copy(&TAR, round)?;

        // With `--no-wait`, the folder is left to the first command.
        uploads.forget_content()?;
        uploads.time_tow(&uploads.folder, &["create", "--no-wait", "--name", NAME], &[MICROVM])?;
        uploads.site.time(&["start", NAME])?;
        site::settle();
        let running = uploads.site.time_in(&uploads.folder, &["run", "--", "true"])?;
        uploads.site.discard(NAME)?;

        Ok(vec![Sample::times("running/new", new, tar), Sample::times("running", running, new)])
    }
}
