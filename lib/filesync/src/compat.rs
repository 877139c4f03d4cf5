//! Old names of exported items, so that code written against release 476c286 still compiles.

use std::io;

use towline_proto::frame::Frame;

use crate::classes::Rules;
use crate::compression::{Compressor, Decompressor};
use crate::direction::DirectionRules;
use crate::tree::{Listing, Root};
use crate::wire::WireError;
use crate::{Entry, TreePath};

pub mod packed {
    pub use crate::compression::{Compressor as Packer, Decompressor as Unpacker, WINDOW_LOG};
}

pub mod ways {
    pub use crate::direction::{DirectionRules as Ways, SyncDirection as Way};
}

/// Old names in modules that still exist. Each module re-exports its own.
pub(crate) mod aliases {
    pub use crate::classes::is_never_synced as is_nobodys;
    pub use crate::copy::Destination as Place;
    pub use crate::decide::NodeKind as What;
    pub use crate::entry::EntryData as Holds;
    pub use crate::reconcile::{PlanContext as Facts, zip_trees as together};
    pub use crate::tree::{
        Exclusion as Left, FileReader as Reading, PARTIAL_FILE_TIMEOUT as PARTS_KEPT_MAX,
    };
    pub use crate::wire::{ReceivedPrefix as Beginning, received_prefixes as beginnings};
}

impl Compressor {
    #[doc(hidden)]
    pub fn pack(&mut self, frame: &Frame) -> io::Result<Frame> {
        self.compress(frame)
    }
}

impl Decompressor {
    #[doc(hidden)]
    pub fn unpack(&mut self, packed: &Frame) -> Result<Frame, WireError> {
        self.decompress(packed)
    }
}

impl Rules {
    #[doc(hidden)]
    pub fn ways(&self) -> &DirectionRules {
        self.directions()
    }
}

impl Listing {
    #[doc(hidden)]
    pub fn doubt(&mut self) {
        self.invalidate();
    }

    #[doc(hidden)]
    pub fn is_blind(&self) -> bool {
        self.watcher_degraded()
    }

    #[doc(hidden)]
    pub fn why_left(&mut self, root: &Root, path: &TreePath) -> io::Result<Option<String>> {
        self.exclusion_reason(root, path)
    }

    #[doc(hidden)]
    pub fn would_stay(&mut self, root: &Root, path: &TreePath) -> io::Result<bool> {
        self.is_excluded_if_untracked(root, path)
    }
}

impl Root {
    #[doc(hidden)]
    pub fn look(&self, path: &TreePath) -> io::Result<Option<Entry>> {
        self.stat(path)
    }

    #[doc(hidden)]
    pub fn is_still(&self, path: &TreePath, earlier: &Entry) -> bool {
        self.is_unchanged(path, earlier)
    }

    #[doc(hidden)]
    pub fn is_taken(&self, path: &TreePath) -> io::Result<bool> {
        self.exists(path)
    }
}
