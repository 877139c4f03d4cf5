//! The garbage collector: watches the node's file systems, deletes what `towline_node_core::space`
//! chooses, and publishes the node's health.
//!
//! A pass lists the node's files (`survey`), asks the control plane about the images (`review`), and
//! then deletes. That order is what makes it safe: an image that is used after the listing is
//! protected by the store, and one that was used before is known to the control plane.

mod caches;
mod review;
pub(super) mod sharing;
mod survey;
pub(super) mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, watch};
use tokio::task::{JoinError, spawn_blocking};
use towline_node_core::space::{Marks, Space};
use towline_proto::v1::{FileSystemSpace, NodeHealth, SpaceKind, SpaceUse};

use crate::config::Config;
use crate::sandbox::executor::EffectExecutor;
use crate::store::room::{DEMANDS_MAX, Demand, measure};
use review::Reviewer;
use survey::Survey;

/// Interval between measurements of the available space.
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);
/// Intervals between passes: under pressure, while the available space changes, and otherwise.
const PRESSURE_INTERVAL: Duration = Duration::from_secs(5);
const BUSY_INTERVAL: Duration = Duration::from_secs(10);
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// The change in available space that makes a node busy.
const BUSY_BYTES: u64 = 1 << 20;
/// Minimum ratio of the time between routine passes to the time that one spends listing files.
const REST_FACTOR: u32 = 100;

/// The collector's results.
#[derive(Debug, Clone, Default)]
pub(crate) struct Published {
    pub(super) health: watch::Sender<NodeHealth>,
    /// The bytes deleted since the node agent started.
    pub(super) collected: watch::Sender<BTreeMap<SpaceKind, u64>>,
}

/// A file system with the node's data, its cache or both.
#[derive(Debug)]
struct FileSystem {
    path: PathBuf,
    space: Space,
    /// The measurement at the end of the last pass.
    settled: Space,
    has_pressure: bool,
}

/// The garbage collector.
pub(super) struct Collector {
    executor: Arc<EffectExecutor>,
    marks: Marks,
    /// The data directory's is the first, and the cache's is the last.
    file_systems: Vec<FileSystem>,
    demands: mpsc::Receiver<Demand>,
    reviewer: Reviewer,
    uses: Vec<SpaceUse>,
    last_pass: Option<Instant>,
    listing_time: Duration,
    /// The last logged reason for which images are not collected.
    obstacle: Option<String>,
    pub(super) published: Published,
}

impl Collector {
    /// Measures the file systems, so that the node's first heartbeat already shows any pressure.
    pub(super) fn new(config: &Config, executor: &Arc<EffectExecutor>) -> io::Result<Self> {
        let mut paths = vec![&config.data_dir, &config.cache_dir];
        paths.dedup_by_key(|path| device(path));
        let open = |path: &PathBuf| {
            let space = measure(path)?;
            Ok(FileSystem { path: path.clone(), space, settled: space, has_pressure: false })
        };
        let mut collector = Self {
            executor: Arc::clone(executor),
            marks: config.gc,
            file_systems: paths.into_iter().map(open).collect::<io::Result<_>>()?,
            demands: executor.store.room().demands(),
            reviewer: Reviewer::new(Arc::clone(&executor.neighbours)),
            uses: Vec::new(),
            last_pass: None,
            listing_time: Duration::ZERO,
            obstacle: None,
            published: Published::default(),
        };
        collector.update_pressure();
        collector.publish();
        Ok(collector)
    }

    /// Collects whenever space is short or a writer asks.
    pub(super) async fn run(mut self) -> Infallible {
        loop {
            let mut demands = Vec::new();
            tokio::select! {
                1.. = self.demands.recv_many(&mut demands, DEMANDS_MAX) => {}
                () = tokio::time::sleep(MEASURE_INTERVAL) => {}
            }
            self.measure();
            // Seeds and hot layers are the cheapest data to lose.
            let is_short = !demands.is_empty() || self.marks.is_short(self.file_systems[0].space);
            self.executor.images.hot.iter().for_each(|hot| hot.set_space_short(is_short));
            if is_short {
                self.executor.gates.seeds.clear();
                self.reclaim_removed_disks(&demands).await;
            }
            if demands.is_empty() && !self.is_due() {
                continue;
            }
            if let Err(error) = self.pass(demands).await {
                tracing::error!(%error, "garbage collection failed");
            }
            self.last_pass = Some(Instant::now());
            self.publish();
        }
    }

    /// Deletes the disks of removed sandboxes, as far as they would cause disk pressure or keep a
    /// waiting write from fitting. They must never cost a living sandbox anything.
    async fn reclaim_removed_disks(&mut self, demands: &[Demand]) {
        let FileSystem { path, has_pressure, .. } = &self.file_systems[0];
        let demanded_bytes = demands
            .iter()
            .filter(|demand| device(&demand.dir) == device(path))
            .map(|demand| demand.bytes)
            .reduce(u64::saturating_add);

        let checkpoints = Arc::clone(&self.executor.checkpoints);
        let path = path.clone();
        let had_pressure = *has_pressure;
        let marks = self.marks;
        let reclaiming = spawn_blocking(move || {
            checkpoints.reclaim_removed_disks(|| {
                let Ok(space) = measure(&path) else { return false };
                marks.has_pressure(space, had_pressure)
                    || demanded_bytes.is_some_and(|bytes| !space.has_room(bytes))
            });
        });
        if let Err(error) = reclaiming.await {
            tracing::error!(%error, "the disks of removed sandboxes were not reclaimed");
        }
        self.measure();
    }

    fn measure(&mut self) {
        for system in &mut self.file_systems {
            system.space = measure(&system.path).unwrap_or(system.space);
        }
    }

    fn is_due(&self) -> bool {
        let Some(rested) = self.last_pass.map(|time| time.elapsed()) else { return true };
        let marks = &self.marks;
        self.file_systems.iter().any(|FileSystem { space, settled, has_pressure, .. }| {
            let crossed_a_mark = marks.is_short(*space) && !marks.is_short(*settled)
                || marks.has_pressure(*space, *has_pressure) != *has_pressure;
            let interval = match space.available.bytes.abs_diff(settled.available.bytes) {
                _ if *has_pressure => PRESSURE_INTERVAL,
                BUSY_BYTES.. => BUSY_INTERVAL.max(self.listing_time * REST_FACTOR),
                _ => IDLE_INTERVAL.max(self.listing_time * REST_FACTOR),
            };
            crossed_a_mark || rested >= interval
        })
    }

    async fn pass(&mut self, demands: Vec<Demand>) -> Result<(), JoinError> {
        if let Some(hot) = self.executor.images.hot.clone() {
            spawn_blocking(move || hot.sweep()).await?;
            self.measure();
        }
        let began = Instant::now();
        let executor = Arc::clone(&self.executor);
        let count = self.file_systems.len();
        let mut survey = spawn_blocking(move || Survey::take(&executor, count)).await?;
        self.listing_time = began.elapsed();
        let is_short = |system: &FileSystem| self.marks.is_short(system.space);
        let plans = if !demands.is_empty() || self.file_systems.iter().any(is_short) {
            self.plan(&mut survey, &demands).await
        } else {
            self.reviewer.estimate(&mut survey, self.executor.images.is_embedded()).await;
            vec![BTreeSet::new(); count]
        };
        let reclaimable = survey.reclaimable_after(&plans);
        let executor = Arc::clone(&self.executor);
        let freed = spawn_blocking(move || survey.delete(&executor, &plans)).await?;
        self.measure();
        self.update_pressure();
        drop(demands);
        for (kind, bytes) in freed {
            tracing::info!(kind = label(kind), bytes, "garbage collected");
            self.published.collected.send_modify(|all| *all.entry(kind).or_default() += bytes);
        }
        let began = Instant::now();
        let executor = Arc::clone(&self.executor);
        let walk = move || usage::by_kind(executor.store.root(), &executor.cache_dir);
        let uses = spawn_blocking(walk).await?.into_iter().map(|(kind, bytes)| SpaceUse {
            kind: kind.into(),
            bytes,
            reclaimable_bytes: reclaimable.get(&kind).map_or(0, |part| bytes.min(*part)),
        });
        self.uses = uses.collect();
        self.listing_time += began.elapsed();
        Ok(())
    }

    /// Returns the items to delete on each file system.
    async fn plan(&mut self, survey: &mut Survey, demands: &[Demand]) -> Vec<BTreeSet<usize>> {
        let mut spares = self.reviewer.review(survey).await;
        if let Some(reason) = survey.obstacle.as_ref().filter(|_| survey.obstacle != self.obstacle)
        {
            tracing::warn!(reason, "disk space is short, but images cannot be collected");
        }
        self.obstacle.clone_from(&survey.obstacle);
        loop {
            let plan = |(system, inventory): (&FileSystem, _)| {
                let here =
                    demands.iter().filter(|demand| device(&demand.dir) == device(&system.path));
                let writes: Vec<u64> = here.map(|demand| demand.bytes).collect();
                self.marks.plan(system.space, &writes, inventory).into_iter().collect()
            };
            let systems = self.file_systems.iter().zip(&survey.inventories);
            let plans: Vec<BTreeSet<usize>> = systems.map(plan).collect();
            if self.reviewer.confirm(&mut spares, &plans[plans.len() - 1], survey).await {
                return plans;
            }
        }
    }

    fn update_pressure(&mut self) {
        for system in &mut self.file_systems {
            system.settled = system.space;
            let has_pressure = self.marks.has_pressure(system.space, system.has_pressure);
            let path = system.path.display();
            let available = system.space.available;
            match (system.has_pressure, has_pressure) {
                (false, true) => tracing::warn!(%path, ?available, "disk pressure began"),
                (true, false) => tracing::info!(%path, ?available, "disk pressure ended"),
                _ => {}
            }
            system.has_pressure = has_pressure;
        }
        let any = self.file_systems.iter().any(|system| system.has_pressure);
        let pressure = &self.executor.store.room().pressure;
        pressure.send_if_modified(|known| std::mem::replace(known, any) != any);
    }

    fn publish(&self) {
        let file_systems = self.file_systems.iter().map(|system| FileSystemSpace {
            path: system.path.display().to_string(),
            total_bytes: system.space.total.bytes,
            available_bytes: system.space.available.bytes,
            pressure: system.has_pressure,
        });
        self.published.health.send_modify(|health| {
            health.file_systems = file_systems.collect();
            health.uses.clone_from(&self.uses);
        });
    }
}

/// Returns the device of a path's file system.
pub(super) fn device(path: &Path) -> Option<u64> {
    path.metadata().ok().map(|meta| meta.dev())
}

/// Returns a kind's name in logs and metrics.
pub(super) fn label(kind: SpaceKind) -> String {
    kind.as_str_name().trim_start_matches("SPACE_KIND_").to_lowercase()
}

/// Returns the paths in a directory, or none if it is unreadable.
fn paths_in(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}
