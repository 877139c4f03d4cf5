//! Folders of many small files in a microVM of the embedded cluster, which starts from its template.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::rounds::{Rounds, Sample};
use super::site::{self, IMAGE, Site};
use crate::{folders, warm};

const NAME: &str = "files";

fn prepare(bin_dir: &Path, files: usize) -> anyhow::Result<(Site, PathBuf)> {
    let site = Site::local(bin_dir)?;
    warm::wait_for_template(site.client(), "bench:1", &[])?;
    let folder = site.folder(NAME)?;
    folders::small(&folder, files)?;
    Ok((site, folder))
}

/// The removal of a sandbox with 10,000 files, against its creation.
struct Removal {
    site: Site,
    folder: PathBuf,
}

pub(super) fn removal(bin_dir: &Path) -> anyhow::Result<Box<dyn Rounds>> {
    let (site, folder) = prepare(bin_dir, 10_000)?;
    Ok(Box::new(Removal { site, folder }))
}

impl Rounds for Removal {
    fn play(&mut self, _round: usize) -> anyhow::Result<Vec<Sample>> {
        site::settle();
        let run = ["run", "--name", NAME, IMAGE, "--", "true"];
        let creation = self.site.time_in(&self.folder, &run)?;

        site::settle();
        let removal = self.site.time_in(&self.folder, &["rm", NAME])?;
        Ok(vec![Sample::times("removal", removal, creation)])
    }
}

/// `tow run --rm` with 100,000 files, against a local copy.
struct Large {
    site: Site,
    folder: PathBuf,
}

pub(super) fn large(bin_dir: &Path) -> anyhow::Result<Box<dyn Rounds>> {
    let (site, folder) = prepare(bin_dir, 100_000)?;
    Ok(Box::new(Large { site, folder }))
}

impl Rounds for Large {
    fn play(&mut self, round: usize) -> anyhow::Result<Vec<Sample>> {
        site::settle();
        let ours = self.site.time_in(&self.folder, &["run", "--rm", IMAGE, "--", "true"])?;

        // The copies stay until the end, because ext4 is slow to reuse inodes that were just freed.
        let copy = self.site.folder(&format!("copy-{round}"))?;
        site::settle();
        let rsync =
            site::timed(Command::new("rsync").arg("-a").arg(self.folder.join(".")).arg(copy))?;

        Ok(vec![Sample::times("large", ours, rsync)])
    }
}
