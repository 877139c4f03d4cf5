//! Leases, as in containerd: they protect the content that an operation uses from [`Eviction`].
//!
//! A handle records every digest whose path it looks up, before it touches the file. An operation
//! therefore either misses a file, or keeps it for as long as its lease exists.
//!
//! [`Eviction`]: crate::evict::Eviction

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::{Digest, Store};

/// The leases of all handles that derive from one [`Store::open`].
#[derive(Debug, Default)]
pub(crate) struct Leases {
    last_id: u64,
    /// The digests that each lease protects, by the lease's id.
    leased: BTreeMap<u64, BTreeSet<Digest>>,
    /// During an eviction, the digests that have been leased or looked up at any time in it.
    protected: Option<BTreeSet<Digest>>,
}

impl Leases {
    /// Begins an eviction. Returns false if one is in progress.
    pub(crate) fn begin_eviction(&mut self) -> bool {
        let is_first = self.protected.is_none();
        self.protected.get_or_insert_default().extend(self.leased.values().flatten());
        is_first
    }

    pub(crate) fn end_eviction(&mut self) {
        self.protected = None;
    }

    pub(crate) fn is_protected(&self, digest: &Digest) -> bool {
        self.protected.as_ref().is_none_or(|protected| protected.contains(digest))
    }
}

/// One lease, which ends on drop.
#[derive(Debug)]
pub(crate) struct Lease {
    id: u64,
    leases: Arc<Mutex<Leases>>,
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.leases.lock().leased.remove(&self.id);
    }
}

impl Store {
    /// Returns a handle for one operation. No eviction deletes what the handle has read or written,
    /// until it and its clones are dropped. A handle that has a lease shares it.
    #[must_use]
    pub fn leased(&self) -> Store {
        let mut store = self.clone();
        store.lease.get_or_insert_with(|| {
            let mut leases = self.leases.lock();
            leases.last_id += 1;
            Arc::new(Lease { id: leases.last_id, leases: Arc::clone(&self.leases) })
        });
        store
    }

    /// Protects an image, a blob or a layer disk from the eviction in progress, and adds it to this
    /// handle's lease.
    pub fn protect(&self, digest: &Digest) {
        let mut leases = self.leases.lock();
        if let Some(protected) = &mut leases.protected {
            protected.insert(*digest);
        }
        if let Some(lease) = &self.lease {
            leases.leased.entry(lease.id).or_default().insert(*digest);
        }
    }
}
