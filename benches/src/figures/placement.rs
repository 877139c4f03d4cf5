//! The time for each durable placement by three members under full load, against a put to etcd.

use std::path::Path;
use std::time::Duration;

use super::rounds::{Rounds, Sample};
use super::site;
use crate::control::puts::{Load, Store, Stores};

const LOAD_TIME: Duration = Duration::from_secs(2);

struct Placement(Stores);

pub(super) fn prepare(bin_dir: &Path) -> anyhow::Result<Box<dyn Rounds>> {
    Ok(Box::new(Placement(Stores::start(bin_dir)?)))
}

impl Rounds for Placement {
    fn play(&mut self, _round: usize) -> anyhow::Result<Vec<Sample>> {
        let mut samples = Vec::new();
        for (label, load) in [("placement", Load::SINGLE), ("placement/batch", Load::BATCHED)] {
            let ours = self.time_per_write(Store::Towline, load)?;
            let etcd = self.time_per_write(Store::Etcd, load)?;
            samples.push(Sample::times(label, ours, etcd));
        }
        Ok(samples)
    }
}

impl Placement {
    fn time_per_write(&self, store: Store, load: Load) -> anyhow::Result<Duration> {
        site::settle();
        let began = std::time::Instant::now();
        let calls = self.0.drive(store, load, LOAD_TIME)?.len();
        Ok(began.elapsed() / u32::try_from(calls * load.writes_per_call)?)
    }
}
