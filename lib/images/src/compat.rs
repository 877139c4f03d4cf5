//! Former names of exported items, so that code written against earlier releases still compiles.

use std::io;
use std::sync::Arc;

use towline_proto::v1::{LocalContent, LocalContentWanted};

use crate::Digest;
use crate::local::{BlockCache, Prefetcher, ProjectCache, ReadRange, Server};

/// Re-exported by [`crate::local`].
pub(crate) mod local {
    pub use crate::local::{
        BlockCache as Kept, Prefetcher as Ahead, ProjectCache as ProjectKept, ReadRange as Part,
    };
}

/// Re-exported by [`crate::registry`].
pub(crate) mod registry {
    pub use crate::registry::{PrivateRegistries as Private, RetryPolicy as Pace};
}

impl BlockCache {
    #[doc(hidden)]
    pub fn of_project(self: &Arc<Self>, project: &str) -> ProjectCache {
        self.for_project(project)
    }
}

impl ProjectCache {
    #[doc(hidden)]
    pub fn knows(&self, key: &Digest) -> bool {
        self.contains_key(key)
    }

    #[doc(hidden)]
    pub fn known(&self, key: &Digest) -> Option<Vec<u8>> {
        self.get_by_key(key)
    }

    #[doc(hidden)]
    pub fn put_as(&self, key: &Digest, bytes: &[u8]) -> io::Result<()> {
        self.put_with_key(key, bytes)
    }
}

impl Prefetcher {
    #[doc(hidden)]
    pub fn after(
        &mut self,
        read: LocalContentWanted,
        len: impl Fn(LocalContentWanted) -> usize,
    ) -> Vec<LocalContentWanted> {
        self.next_blocks(read, len)
    }
}

impl ReadRange {
    #[doc(hidden)]
    pub fn answer(&self, blocks: &[u8]) -> Option<Vec<u8>> {
        self.reply(blocks)
    }
}

impl Server {
    #[doc(hidden)]
    pub fn lend(&self, wanted: LocalContentWanted) -> LocalContent {
        self.export_block(wanted)
    }

    #[doc(hidden)]
    pub fn name_of(&self, owner: &str, wanted: LocalContentWanted) -> Digest {
        self.block_key(owner, wanted)
    }

    #[doc(hidden)]
    pub fn failed(&self, range: &ReadRange, problem: &str) -> Vec<u8> {
        self.error_reply(range, problem)
    }

    #[doc(hidden)]
    pub fn part(&self, request: &[u8]) -> Option<ReadRange> {
        self.read_range(request)
    }
}
