//! The records of checkpoints beside their objects, for a control plane that has lost its own.
//!
//! A record is the header `TOWREC`, the version 1, a random salt, and the encrypted `Checkpoint`. Its
//! name is the first half of its part's manifest digest and the checkpoint's id, and the encryption
//! binds it to that name and the lineage. It stays as long as that manifest.

use std::collections::HashSet;
use std::time::{Duration, SystemTime};

use prost::Message as _;
use towline_proto::v1::Checkpoint;

use super::Bucket;
use super::client::Name;
use crate::error::{Error, Result};
use crate::key::{Salt, new_salt};
use crate::{Digest, Key, Lineage, Part};

const HEADER: &[u8] = b"TOWREC\x01";
const RECORD_BYTES_MAX: u64 = 1 << 20;
const HALF: usize = 16;
/// Allowance for the bucket's clock being behind the cluster's.
const CLOCK_SKEW: Duration = Duration::from_secs(15 * 60);

/// Returns whether the record with this name is of a part with this manifest.
pub(super) fn describes(name: Digest, manifest: Digest) -> bool {
    name.0[..HALF] == manifest.0[..HALF]
}

fn seal(key: &Key, salt: &Salt, path: &str, checkpoint: &Checkpoint) -> Vec<u8> {
    let mut body = checkpoint.encode_to_vec();
    key.cipher(salt).seal(0, path.as_bytes(), &mut body);
    [HEADER, salt, &body].concat()
}

fn open(key: &Key, path: &str, bytes: &[u8]) -> Option<Checkpoint> {
    let (salt, body) = bytes.strip_prefix(HEADER)?.split_first_chunk()?;
    let plain = key.cipher(salt).open(0, path.as_bytes(), body.to_vec())?;
    Checkpoint::decode(plain.as_slice()).ok()
}

impl Bucket {
    /// Writes the record of a checkpoint whose parts were all uploaded, beside one of those parts.
    #[doc(hidden)] // internal
    pub async fn put_record(&self, key: &Key, part: Part, checkpoint: &Checkpoint) -> Result<()> {
        let name = [&part.manifest.0[..HALF], &checkpoint.id].concat();
        let name = Name::Record(Digest::try_from(name.as_slice())?);
        let bytes = seal(key, &new_salt()?, &name.path(part.lineage), checkpoint);
        self.client().await?.put(part.lineage, name, bytes).await
    }

    /// Returns the records that were written since a time, each with the lineage that has it. Those
    /// that are not authentic, or whose manifest is gone, are left out.
    #[doc(hidden)] // internal
    pub async fn records(
        &self,
        key: &Key,
        since: SystemTime,
    ) -> Result<Vec<(Lineage, Checkpoint)>> {
        let client = self.client().await?;
        let mut records = Vec::new();
        for lineage in client.lineages().await? {
            let mut manifests = HashSet::new();
            let mut names = Vec::new();
            let listing = client.list(lineage, |entry| match entry.name {
                Name::Manifest(digest) => drop(manifests.insert(digest.0[..HALF].to_vec())),
                Name::Record(name) if entry.written + CLOCK_SKEW >= since => names.push(name),
                _ => {}
            });
            listing.await?;

            for name in names.into_iter().filter(|name| manifests.contains(&name.0[..HALF])) {
                let path = Name::Record(name).path(lineage);
                match client.0.get(&path, RECORD_BYTES_MAX).await {
                    Ok(bytes) => records.extend(open(key, &path, &bytes).map(|it| (lineage, it))),
                    Err(towline_bucket::Error::Missing | towline_bucket::Error::TooLarge) => {}
                    Err(error) => return Err(Error::from(error)),
                }
            }
        }
        Ok(records)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_opens_only_with_its_key_and_under_its_name() {
        let key = |byte| Key::try_from(&[byte; 32][..]).unwrap();
        let checkpoint = Checkpoint { name: "clean".into(), captured_ms: 7, ..Default::default() };
        let golden = include_bytes!("../tests/record-v1.bin");
        assert_eq!(seal(&key(1), &[2; 32], "name", &checkpoint), golden);
        assert_eq!(open(&key(1), "name", golden), Some(checkpoint));
        assert_eq!(open(&key(3), "name", golden), None);
        assert_eq!(open(&key(1), "other", golden), None);
    }
}
