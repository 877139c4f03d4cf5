//! Pins, which keep the objects of running work from being collected.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::{Lineage, Object};

/// The number of pins on each object. A count of 0 stays until the next collection, which learns
/// from it that the object was in use.
pub(crate) type PinCounts = HashMap<Lineage, HashMap<Object, usize>>;

/// A guard that keeps objects in the store. A pinned manifest keeps its packs too.
#[must_use = "the objects are pinned only until this is dropped"]
pub struct Pin {
    counts: Arc<Mutex<PinCounts>>,
    lineage: Lineage,
    objects: Vec<Object>,
}

impl Pin {
    pub(crate) fn new(counts: &Arc<Mutex<PinCounts>>, lineage: Lineage) -> Pin {
        Pin { counts: counts.clone(), lineage, objects: Vec::new() }
    }

    pub(crate) fn add(&mut self, object: Object) {
        *self.counts.lock().entry(self.lineage).or_default().entry(object).or_default() += 1;
        self.objects.push(object);
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        let mut counts = self.counts.lock();
        let Some(counts) = counts.get_mut(&self.lineage) else { return };
        for object in &self.objects {
            counts.entry(*object).and_modify(|count| *count -= 1);
        }
    }
}

impl std::fmt::Debug for Pin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Pin").field("lineage", &self.lineage).finish_non_exhaustive()
    }
}
