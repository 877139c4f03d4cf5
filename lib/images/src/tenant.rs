//! Isolates tenants' content from each other, although the store has only one copy of each blob and
//! layer disk.
//!
//! Knowing a digest must not grant access to the content. A tenant's import or pull reuses a blob
//! only if the same tenant has supplied its bytes before, and a layer disk only if the tenant's
//! blob unpacks to the diff id that names the disk. Both facts are cached as empty files in
//! `proofs/`, named `<blob>.<fact>`. Losing one costs a download or a hash, so they are not synced
//! to disk.

use std::fs::{self, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use crate::error::ImageError;
use crate::layer::normalize::{Archive, Budget};
use crate::{Digest, Store};

impl Store {
    /// Returns a handle for the imports and pulls of a caller that is not authorised to read every
    /// image in the store.
    #[must_use]
    pub fn for_tenant(&self, name: &str) -> Store {
        let mut store = self.clone();
        store.tenant = Some(Digest::of(format!("tenant {name}").as_bytes()));
        store
    }

    /// Returns whether a blob is in the store and this handle is allowed to reuse it.
    pub(crate) fn has_blob(&self, blob: &Digest) -> bool {
        self.blob(blob).exists()
            && self.tenant.is_none_or(|tenant| self.proof(blob, &tenant).exists())
    }

    /// Moves a verified file into the store, and records which tenant supplied it.
    pub(crate) fn publish_blob(&self, from: &Path, blob: &Digest) -> Result<(), ImageError> {
        self.publish_file(from, &self.blob(blob))?;
        self.record_supplied(blob)
    }

    /// Records that this handle's tenant has supplied a blob's bytes.
    pub(crate) fn record_supplied(&self, blob: &Digest) -> Result<(), ImageError> {
        self.tenant.map_or(Ok(()), |tenant| self.record_proof(blob, &tenant))
    }

    /// Records that a blob unpacks to a diff id.
    pub(crate) fn record_diff_id(&self, blob: &Digest, diff_id: &Digest) -> Result<(), ImageError> {
        if self.tenant.is_none() {
            return Ok(());
        }
        self.record_proof(blob, &unpacks_to(diff_id))
    }

    /// Fails unless a tenant's blob, which `archive` opens, unpacks to the diff id.
    pub(crate) fn verify_diff_id(
        &self,
        (blob, diff_id): (&Digest, &Digest),
        archive: &Archive<'_>,
        budget: &mut Budget,
    ) -> Result<(), ImageError> {
        if self.proof(blob, &unpacks_to(diff_id)).exists() {
            return Ok(());
        }
        archive.verify(budget)?;
        self.record_diff_id(blob, diff_id)
    }

    fn proof(&self, blob: &Digest, fact: &Digest) -> PathBuf {
        self.proofs_dir().join(format!("{}.{}", blob.hex(), fact.hex()))
    }

    fn record_proof(&self, blob: &Digest, fact: &Digest) -> Result<(), ImageError> {
        let path = self.proof(blob, fact);
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(self.proofs_dir())
            .and_then(|()| File::create(&path).map(drop))
            .map_err(|error| ImageError::io("write", &path, error))
    }
}

fn unpacks_to(diff_id: &Digest) -> Digest {
    Digest::of(format!("diff id {diff_id}").as_bytes())
}
