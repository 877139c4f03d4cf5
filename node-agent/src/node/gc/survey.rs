//! Lists everything that a collection could delete, and deletes the chosen items.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use towline_images::Digest;
use towline_images::evict::{Entry, Eviction, Kind, digest_of};
use towline_node_core::space::{Amount, Class, Inventory, Item};
use towline_proto::v1::SpaceKind;

use super::caches::Cached;
use super::kinds::{self, Root};
use super::sharing;
use crate::error::chain;
use crate::sandbox::executor::EffectExecutor;

/// The node's items at one time.
#[derive(Debug)]
pub(super) struct Survey {
    /// One for each file system. The last one begins with the entries of the image store.
    pub(super) inventories: Vec<Inventory>,
    /// The reason why no image can be deleted, if there is one.
    pub(super) obstacle: Option<String>,
    eviction: Option<Eviction>,
    /// The other items, by the indexes of their inventory and within it.
    cached: BTreeMap<(usize, usize), Cached>,
}

impl Survey {
    /// Lists the items. Images and artifacts are pinned until they are classified. Blocks.
    pub(super) fn take(executor: &EffectExecutor, file_systems: usize) -> Self {
        let inventories = vec![Inventory::default(); file_systems];
        let mut survey =
            Self { inventories, obstacle: None, eviction: None, cached: BTreeMap::new() };

        let data_dir = executor.store.root();

        // This node cannot know what another one needs, so a shared cache is left alone.
        if let Some(other) = sharing::other_node(data_dir, &executor.cache_dir) {
            survey.obstacle = Some(format!(
                "the node in `{}` uses the same cache: give each node its own `cache_dir`",
                other.display()
            ));
        } else {
            survey.obstacle = survey.add_images(executor).err().map(|error| format!("{error:#}"));
            survey.add_cached(file_systems - 1, kinds::evictable(executor, Root::Cache));
        }
        survey.add_cached(0, kinds::evictable(executor, Root::Data));
        survey
    }

    fn add_images(&mut self, executor: &EffectExecutor) -> anyhow::Result<()> {
        let store = executor.images.store();
        let eviction = Eviction::begin(store)?;

        // A sandbox whose record is written after this listing protects its image by looking it up.
        for id in executor.store.sandboxes()? {
            let Some(record) = executor.store.sandbox(id).record() else { continue };
            let digests = [record.image_digest, record.assignment.image_digest];
            digests.iter().flat_map(|text| text.parse()).for_each(|digest| store.protect(&digest));
        }

        // A user's embedded clusters share a cache, and those of older releases do not register.
        if executor.images.is_embedded() {
            let registered = sharing::registered_at(executor.store.root(), &executor.cache_dir)?;
            let inherited = eviction.entries().iter().filter(|entry| entry.added < registered);
            inherited.for_each(|entry| store.protect(&entry.digest));
        }

        for path in executor.ready.layers() {
            if let Some(key) = digest_of(&path) {
                store.protect(&key);
            }
        }

        // Deleting a protected part frees nothing, so it has no size in the inventory.
        let inventory = self.of_cache();
        let indexes: BTreeMap<&Digest, usize> = eviction.parts().keys().zip(0..).collect();
        inventory.parts.extend(eviction.parts().iter().map(|(key, part)| {
            let size = Amount { bytes: part.bytes, inodes: part.files.len() as u64 };
            if eviction.is_protected(key) { Amount::default() } else { size }
        }));
        inventory.items.extend(eviction.entries().iter().map(|entry| {
            // The next attempt of an interrupted pull reuses its files.
            let class = if entry.kind == Kind::Unreferenced { Class::Cache } else { Class::Pinned };
            item(class, entry.used, entry.parts.iter().map(|key| indexes[key]).collect())
        }));
        self.eviction = Some(eviction);
        Ok(())
    }

    fn add_cached(&mut self, system: usize, all: Vec<Cached>) {
        let inventory = &mut self.inventories[system];
        for cached in all {
            inventory.items.push(item(Class::Cache, cached.used, vec![inventory.parts.len()]));
            inventory.parts.push(cached.size);
            self.cached.insert((system, inventory.items.len() - 1), cached);
        }
    }

    fn of_cache(&mut self) -> &mut Inventory {
        self.inventories.last_mut().expect("a node has a file system")
    }

    /// Returns the images and artifacts that nothing on this node uses, with their indexes.
    pub(super) fn idle_images(&self) -> impl Iterator<Item = (usize, &Entry)> {
        self.eviction.iter().flat_map(|eviction| {
            eviction.entries().iter().enumerate().filter(|(_, entry)| {
                entry.kind != Kind::Unreferenced && !eviction.is_protected(&entry.digest)
            })
        })
    }

    /// Returns the images that nothing refers to, and that have not been used for some time.
    pub(super) fn garbage(&self, idle_at_least: Duration) -> BTreeSet<usize> {
        let items = self.inventories.last().into_iter().flat_map(|inventory| &inventory.items);
        items
            .enumerate()
            .filter(|(_, item)| item.class == Class::Garbage && item.idle >= idle_at_least)
            .map(|(index, _)| index)
            .collect()
    }

    /// Pins all images again, before a newer answer classifies them.
    pub(super) fn pin_images(&mut self) {
        let indexes: Vec<usize> = self.idle_images().map(|(index, _)| index).collect();
        for index in indexes {
            self.classify(index, Class::Pinned);
        }
    }

    /// Sets the class of an image, by its index from [`Self::idle_images`].
    pub(super) fn classify(&mut self, index: usize, class: Class) {
        self.of_cache().items[index].class = class;
    }

    fn kind(&self, system: usize, index: usize) -> SpaceKind {
        self.cached.get(&(system, index)).map_or(SpaceKind::Images, |cached| cached.kind)
    }

    /// Returns the bytes that can still be freed once the plans have been carried out.
    pub(super) fn reclaimable_after(&self, plans: &[BTreeSet<usize>]) -> BTreeMap<SpaceKind, u64> {
        let kinds = self.cached.values().map(|cached| cached.kind).chain([SpaceKind::Images]);
        let mut bytes: BTreeMap<SpaceKind, u64> = kinds.map(|kind| (kind, 0)).collect();
        for (kind, sum) in &mut bytes {
            for (system, inventory) in self.inventories.iter().enumerate() {
                let all = inventory.reclaimable(|index| self.kind(system, index) == *kind);
                let planned = inventory.reclaimable(|index| {
                    plans[system].contains(&index) && self.kind(system, index) == *kind
                });
                *sum += all.bytes;
                *sum -= planned.bytes;
            }
        }
        bytes
    }

    /// Deletes the planned items, and returns the bytes freed. Blocks.
    pub(super) fn delete(
        self,
        executor: &EffectExecutor,
        plans: &[BTreeSet<usize>],
    ) -> BTreeMap<SpaceKind, u64> {
        let mut freed = BTreeMap::new();
        let planned =
            self.cached.iter().filter(|((system, index), _)| plans[*system].contains(index));
        let (chunks, in_cache): (Vec<_>, Vec<_>) =
            planned.map(|(_, cached)| cached).partition(|cached| cached.kind == SpaceKind::Chunks);
        freed.insert(SpaceKind::Chunks, chunks.into_iter().map(Cached::delete).sum());

        // Chunks are in the data directory, which is this node's alone. The cache may be shared.
        let plan = &plans[plans.len() - 1];
        let delete_in_cache = || {
            for cached in in_cache {
                *freed.entry(cached.kind).or_default() += cached.delete();
            }
            match self.eviction.map_or(Ok(0), |eviction| eviction.delete(plan)) {
                Ok(bytes) => *freed.entry(SpaceKind::Images).or_default() += bytes,
                Err(error) => tracing::warn!(reason = chain(&error), "could not delete images"),
            }
        };
        if !plan.is_empty() && executor.images.if_sole_user(delete_in_cache).is_none() {
            tracing::warn!("another node agent uses this cache, so nothing in it is collected");
        }

        freed.retain(|_, bytes| *bytes > 0);
        freed
    }
}

fn item(class: Class, used: SystemTime, parts: Vec<usize>) -> Item {
    Item { class, idle: used.elapsed().unwrap_or_default(), parts }
}
