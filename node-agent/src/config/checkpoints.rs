//! The table `[checkpoints]`.

use std::path::Path;

use serde::Deserialize;
use towline_checkpoints::{Bucket, BucketConfig, Error};

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct CheckpointsFile {
    bucket: Option<BucketConfig>,
}

impl CheckpointsFile {
    /// Validates the bucket without contacting it. Its paths are relative to `dir`.
    pub(super) fn read(self, dir: &Path) -> Result<Option<BucketConfig>, Error> {
        let Some(mut bucket) = self.bucket else { return Ok(None) };
        bucket.resolve_paths(dir);
        // The cluster's id is not known yet.
        Bucket::open(&bucket, "cluster").map(|_| Some(bucket))
    }
}
