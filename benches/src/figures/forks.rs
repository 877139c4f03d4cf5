//! Four forks of a running microVM, against four new microVMs from their template.

use std::path::Path;

use super::rounds::{Rounds, Sample, Unit};
use super::site::{self, Site};
use crate::{fork, warm};

struct Forks(Site);

pub(super) fn prepare(bin_dir: &Path) -> anyhow::Result<Box<dyn Rounds>> {
    let site = Site::local(bin_dir)?;
    warm::wait_for_template(site.client(), "bench:1", &fork::SHAPE)?;
    fork::start_original(site.client())?;
    Ok(Box::new(Forks(site)))
}

impl Rounds for Forks {
    fn play(&mut self, _round: usize) -> anyhow::Result<Vec<Sample>> {
        site::settle();
        let forks = fork::four_forks(self.0.client())?;
        site::settle();
        let new = fork::four_new(self.0.client())?;

        let memory = Sample {
            label: "fork/memory",
            unit: Unit::Mebibytes,
            ours: forks.memory_kib as f64 / 1024.0,
            peer: Some(new.memory_kib as f64 / 1024.0),
        };
        Ok(vec![Sample::times("fork", forks.time, new.time), memory])
    }
}
