//! `tow save` of 200 MB of new files in a `process` sandbox, against packing them with tar and zstd.

use std::path::{Path, PathBuf};

use anyhow::Context as _;

use super::rounds::{Rounds, Sample};
use super::site::{self, IMAGE, PROCESS, Site};
use crate::save;

const NAME: &str = "changed";

struct Save {
    site: Site,
    files: PathBuf,
}

pub(super) fn prepare(bin_dir: &Path) -> anyhow::Result<Box<dyn Rounds>> {
    let site = Site::start(Site::prepare(bin_dir)?.with_own_images())?;
    let files = site.client().root().join(NAME);
    save::write_change(&files)?;

    site.time(&["create", "--no-sync", "--name", NAME, IMAGE, PROCESS, "--disk=4g"])?;
    let from = files.to_str().context("path is not UTF-8")?;
    site.time(&["cp", "-u", "root", from, &format!("{NAME}:/changed")])?;
    Ok(Box::new(Save { site, files }))
}

impl Rounds for Save {
    fn play(&mut self, round: usize) -> anyhow::Result<Vec<Sample>> {
        // Each round saves another layer, so that the node cannot reuse anything.
        let change = format!("echo {round} >/changed/round");
        self.site.time(&["exec", "-u", "root", NAME, "--", "sh", "-c", &change])?;

        site::settle();
        let ours = self.site.time(&["save", NAME, &format!("saved:{round}")])?;
        site::settle();
        let packed = save::pack(&self.files, self.site.client().root())?;
        Ok(vec![Sample::times("save", ours, packed)])
    }
}
