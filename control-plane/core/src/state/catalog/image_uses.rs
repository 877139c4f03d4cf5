//! The images that the cluster needs: those of names, sandboxes, checkpoints and unfinished run
//! sets. Each of these tables has an index by image, so that no question here scans one.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use towline_proto::ids::SandboxId;

use crate::state::State;

/// Counts of records, by the digest of their image and then by a key such as their node.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ByImage<K>(BTreeMap<String, BTreeMap<K, u32>>);

impl<K> Default for ByImage<K> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord + Clone> ByImage<K> {
    /// Counts a record, unless its digest is empty, as that of a local image is.
    pub(crate) fn insert(&mut self, digest: &str, key: &K) {
        if !digest.is_empty() {
            *self.0.entry(digest.to_owned()).or_default().entry(key.clone()).or_default() += 1;
        }
    }

    pub(in crate::state) fn remove(&mut self, digest: &str, key: &K) {
        let Some(counts) = self.0.get_mut(digest) else { return };
        match counts.get_mut(key) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(counts.remove(key)),
        }
        if counts.is_empty() {
            self.0.remove(digest);
        }
    }

    /// Iterates over the keys of an image's records.
    pub(crate) fn keys(&self, digest: &str) -> impl Iterator<Item = &K> + use<'_, K> {
        self.0.get(digest).into_iter().flat_map(BTreeMap::keys)
    }

    /// Returns the number of an image's records with one key.
    pub(crate) fn count(&self, digest: &str, key: &K) -> u32 {
        self.0.get(digest).and_then(|counts| counts.get(key)).copied().unwrap_or(0)
    }

    fn first(&self, start: Bound<&str>) -> Option<&str> {
        let mut following = self.0.range::<str, _>((start, Bound::Unbounded));
        following.next().map(|(digest, _)| digest.as_str())
    }
}

/// The ids of sandboxes, by the digest of their image and then by project.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct SandboxesByImage(BTreeMap<String, BTreeMap<String, BTreeSet<SandboxId>>>);

impl SandboxesByImage {
    pub(in crate::state) fn insert(&mut self, digest: &str, project: &str, id: SandboxId) {
        self.0
            .entry(digest.to_owned())
            .or_default()
            .entry(project.to_owned())
            .or_default()
            .insert(id);
    }

    pub(in crate::state) fn remove(&mut self, digest: &str, project: &str, id: SandboxId) {
        let Some(projects) = self.0.get_mut(digest) else { return };
        if projects.get_mut(project).is_some_and(|ids| ids.remove(&id) && ids.is_empty()) {
            projects.remove(project);
        }
        if projects.is_empty() {
            self.0.remove(digest);
        }
    }

    pub(in crate::state) fn digests(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Iterates over the projects that have sandboxes of an image, with those sandboxes.
    pub(crate) fn of(
        &self,
        digest: &str,
    ) -> impl Iterator<Item = (&str, &BTreeSet<SandboxId>)> + use<'_> {
        self.0.get(digest).into_iter().flatten().map(|(project, ids)| (project.as_str(), ids))
    }
}

impl State {
    /// Returns whether the cluster may have to start a sandbox from this image.
    pub(crate) fn needs_image(&self, digest: &str) -> bool {
        self.first_needed_image(Bound::Included(digest)) == Some(digest)
    }

    /// Iterates in order over the digests of the needed images that follow `digest`.
    pub(crate) fn needed_images_after(&self, digest: &str) -> impl Iterator<Item = &str> + use<'_> {
        std::iter::successors(self.first_needed_image(Bound::Excluded(digest)), |last| {
            self.first_needed_image(Bound::Excluded(last))
        })
    }

    fn first_needed_image(&self, start: Bound<&str>) -> Option<&str> {
        let firsts = [
            self.images.names_by_image.first(start),
            self.sandboxes.nodes_by_image.first(start),
            self.checkpoints.nodes_by_image.first(start),
            self.run_sets.active_by_image.first(start),
        ];
        firsts.into_iter().flatten().min()
    }
}
