//! The garbage collector: watches the node's file systems, deletes what `towline_node_core::space`
//! chooses, and publishes the node's health.
//!
//! A pass lists the node's files (`survey`), asks the control plane about the images (`review`), and
//! then deletes. That order is what makes it safe: an image that is used after the listing is
//! protected by the store, and one that was used before is known to the control plane.
//!
//! The data of removed objects is deleted even if there is plenty of space: images that nothing
//! refers to, and all that derives from a removed user or project (`tenants`). `kinds` lists
//! everything that a node stores.

mod caches;
mod kinds;
mod review;
pub(super) mod sharing;
mod survey;
mod tenants;
pub(super) mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, watch};
use tokio::task::{JoinError, spawn_blocking};
use towline_images::Digest;
use towline_node_core::space::{Marks, Space};
use towline_proto::v1::{FileSystemSpace, NodeHealth, NodeRights, SpaceKind, SpaceUse};

use crate::config::Config;
use crate::error::chain;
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
/// Time after its last use at which an image that nothing refers to is deleted. Until then, a new
/// pull or build can reuse its layers.
const GARBAGE_GRACE: Duration = Duration::from_secs(600);
/// Time after the removal of a user or a project during which there is no such grace. It lets the
/// sandboxes that used the images leave the node first, and outlasts the grace after a restart.
const PURGE_DURATION: Duration = Duration::from_secs(180);
/// Time for the control plane to give up the cached steps of templates.
const RELEASE_DELAY: Duration = Duration::from_millis(500);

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
    /// The cluster's projects and removed users, as they arrive.
    rights: watch::Receiver<Arc<NodeRights>>,
    /// The time at which the node has last learned of a removed user or project.
    last_removal: Option<Instant>,
    /// The last logged reason for which images are not collected.
    obstacle: Option<String>,
    pub(super) published: Published,
}

impl Collector {
    /// Measures the file systems, so that the node's first heartbeat already shows any pressure.
    pub(super) fn new(config: &Config, executor: &Arc<EffectExecutor>) -> io::Result<Self> {
        let mut paths = vec![&config.data_dir, &config.cache_dir];

        paths.dedup_by_key(|path| device(path));

        let mut file_systems = Vec::new();
        for path in paths {
            let space = measure(path)?;
            file_systems.push(FileSystem {
                path: path.clone(),
                space,
                settled: space,
                has_pressure: false,
            });
        }

        let mut collector = Self {
            executor: Arc::clone(executor),
            marks: config.gc,
            file_systems,
            demands: executor.store.room().demands(),
            reviewer: Reviewer::new(Arc::clone(&executor.neighbours)),
            uses: Vec::new(),
            last_pass: None,
            listing_time: Duration::ZERO,
            rights: executor.rights.changes(),
            last_removal: None,
            obstacle: None,
            published: Published::default(),
        };
        collector.update_pressure();
        collector.publish();
        Ok(collector)
    }

    /// Collects whenever space is short or a writer asks.
    pub(super) async fn run(mut self) -> ! {
        loop {
            // A writer that needs room wakes the collector at once.
            let mut demands = Vec::new();
            tokio::select! {
                1.. = self.demands.recv_many(&mut demands, DEMANDS_MAX) => {}
                () = tokio::time::sleep(MEASURE_INTERVAL) => {}
            }

            self.follow_tenants().await;
            self.measure();

            // Hot layers are the cheapest data to lose.
            let is_short = !demands.is_empty() || self.marks.is_short(self.file_systems[0].space);
            if let Some(hot) = &self.executor.images.hot {
                hot.set_space_short(is_short);
            }
            if is_short {
                self.reclaim_removed_disks(&demands).await;
            }

            // Measuring is cheap, but a pass lists all files, so it runs only when it is needed.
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

    /// Deletes the caches of the users and projects that were removed since the last call.
    async fn follow_tenants(&mut self) {
        if !self.rights.has_changed().unwrap_or(false) {
            return;
        }
        let Some(current) = self.rights.borrow_and_update().tenants.clone() else { return };

        let executor = Arc::clone(&self.executor);
        let purged = spawn_blocking(move || tenants::purge(&executor, &current)).await;
        match purged.unwrap_or_else(|error| Err(error.into())) {
            Ok(None) => {}
            Ok(Some(orphans)) => {
                self.reviewer.orphans.extend(orphans);

                // Clearing the time of the last pass makes the next one due at once.
                self.last_removal = Some(Instant::now());
                self.last_pass = None;
            }
            Err(error) => {
                // Marking the list as changed repeats the purge in the next round.
                tracing::debug!(reason = chain(&error), "the caches of removed tenants remain");
                self.rights.mark_changed();
            }
        }
    }

    /// Returns the images that no existing project has created on this node, if one was just removed.
    /// A replica does not record its project, so any of them may belong to the removed one.
    fn possible_copies_of_removed(&self, survey: &Survey) -> BTreeSet<Digest> {
        if !self.is_purging() {
            return BTreeSet::new();
        }

        let rights = Arc::clone(&self.rights.borrow());
        let projects = rights.tenants.as_ref().map_or(&[][..], |tenants| &tenants.projects);
        let store = self.executor.images.store();
        let images = survey.idle_images().map(|(_, entry)| entry.digest);
        images
            .filter(|image| projects.iter().all(|it| store.origin(image, &it.name).is_none()))
            .collect()
    }

    fn is_purging(&self) -> bool {
        self.last_removal.is_some_and(|time| time.elapsed() < PURGE_DURATION)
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
            let change_bytes = space.available.bytes.abs_diff(settled.available.bytes);
            let interval = if *has_pressure || self.is_purging() {
                PRESSURE_INTERVAL
            } else if change_bytes >= BUSY_BYTES {
                BUSY_INTERVAL.max(self.listing_time * REST_FACTOR)
            } else {
                IDLE_INTERVAL.max(self.listing_time * REST_FACTOR)
            };
            crossed_a_mark || rested >= interval
        })
    }

    async fn pass(&mut self, demands: Vec<Demand>) -> Result<(), JoinError> {
        if let Some(hot) = self.executor.images.hot.clone() {
            spawn_blocking(move || hot.sweep()).await?;
            self.measure();
        }

        // The cached steps of templates have names, so only the control plane can give them up.
        let mut reclaimable = self.collect(&demands).await?;
        if self.lacks_room(&demands) && self.reviewer.ask_for_room().await {
            tokio::time::sleep(RELEASE_DELAY).await;
            reclaimable = self.collect(&demands).await?;
        }
        self.update_pressure();

        // Dropping a demand tells its writer to try again, so do it before the slow walk below.
        drop(demands);

        let began = Instant::now();
        let executor = Arc::clone(&self.executor);
        let walk =
            spawn_blocking(move || usage::by_kind(executor.store.root(), &executor.cache_dir));
        let uses = walk.await?.into_iter().map(|(kind, bytes)| SpaceUse {
            kind: kind.into(),
            bytes,
            reclaimable_bytes: reclaimable.get(&kind).map_or(0, |part| bytes.min(*part)),
        });
        self.uses = uses.collect();
        self.listing_time += began.elapsed();
        Ok(())
    }

    /// Deletes what is due, and returns the bytes that could still be freed.
    async fn collect(&mut self, demands: &[Demand]) -> Result<BTreeMap<SpaceKind, u64>, JoinError> {
        let began = Instant::now();
        let executor = Arc::clone(&self.executor);
        let count = self.file_systems.len();
        let mut survey = spawn_blocking(move || Survey::take(&executor, count)).await?;
        self.listing_time = began.elapsed();

        let grace = if self.is_purging() { Duration::ZERO } else { GARBAGE_GRACE };
        self.reviewer.orphans.retain(|image| self.executor.images.store().has_manifest(image));
        self.reviewer.copies = self.possible_copies_of_removed(&survey);

        let is_short = self.file_systems.iter().any(|system| self.marks.is_short(system.space));
        let mut plans = if !demands.is_empty() || is_short {
            self.plan(&mut survey, demands).await
        } else {
            // With enough space, only garbage is deleted. An estimate may rest on an old answer of
            // the control plane, so if it finds any, we ask again before deleting.
            self.reviewer.estimate(&mut survey, self.executor.images.is_embedded()).await;
            if self.is_purging() || !survey.garbage(grace).is_empty() {
                survey.pin_images();
                self.reviewer.review(&mut survey).await;
            }
            vec![BTreeSet::new(); count]
        };

        // Garbage is deleted whether or not space is short. The images are on the last file system.
        plans[count - 1].extend(survey.garbage(grace));

        let reclaimable = survey.reclaimable_after(&plans);
        let executor = Arc::clone(&self.executor);
        let deletion = spawn_blocking(move || {
            let freed = survey.delete(&executor, &plans);
            tenants::drop_snapshots_without_image(&executor);
            freed
        });
        for (kind, bytes) in deletion.await? {
            tracing::info!(kind = label(kind), bytes, "garbage collected");
            self.published.collected.send_modify(|all| *all.entry(kind).or_default() += bytes);
        }
        self.measure();
        Ok(reclaimable)
    }

    /// Returns whether the file system of the images is under pressure, or too full for a waiting write.
    fn lacks_room(&self, demands: &[Demand]) -> bool {
        let Some(system) = self.file_systems.last() else { return false };
        let here = demands.iter().filter(|demand| device(&demand.dir) == device(&system.path));
        let demanded_bytes = here.map(|demand| demand.bytes).reduce(u64::saturating_add);

        self.marks.has_pressure(system.space, system.has_pressure)
            || demanded_bytes.is_some_and(|bytes| !system.space.has_room(bytes))
    }

    /// Returns the items to delete on each file system.
    async fn plan(&mut self, survey: &mut Survey, demands: &[Demand]) -> Vec<BTreeSet<usize>> {
        let mut spares = self.reviewer.review(survey).await;
        if let Some(reason) = &survey.obstacle
            && survey.obstacle != self.obstacle
        {
            tracing::warn!(reason, "disk space is short, but images cannot be collected");
        }
        self.obstacle.clone_from(&survey.obstacle);

        // A plan may delete an image only if other nodes show their copies. An image that fails
        // this check is pinned, and the next plan frees something else instead.
        loop {
            let mut plans: Vec<BTreeSet<usize>> = Vec::new();
            for (system, inventory) in self.file_systems.iter().zip(&survey.inventories) {
                let here =
                    demands.iter().filter(|demand| device(&demand.dir) == device(&system.path));
                let writes: Vec<u64> = here.map(|demand| demand.bytes).collect();
                plans.push(self.marks.plan(system.space, &writes, inventory).into_iter().collect());
            }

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
pub(super) fn paths_in(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}
