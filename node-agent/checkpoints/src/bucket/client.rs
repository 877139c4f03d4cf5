//! The requests to a bucket, whose objects are named `PREFIX/CLUSTER/LINEAGE/KIND/HEX`.

use std::time::SystemTime;

use crate::error::{Error, Place, Result};
use crate::format::MANIFEST_BYTES_MAX;
use crate::{Digest, Lineage, Object};

/// The name of an object within its lineage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Name {
    /// A collection's lock, with a random name. An empty one has been released.
    Lock(Digest),
    Manifest(Digest),
    Pack(Digest),
    /// The record of a checkpoint. See `records`.
    Record(Digest),
}

impl Name {
    pub(super) fn of(object: Object) -> Name {
        if object.size.is_some() {
            Name::Pack(object.digest)
        } else {
            Name::Manifest(object.digest)
        }
    }

    pub(super) fn path(self, lineage: Lineage) -> String {
        match self {
            Name::Lock(digest) => format!("{lineage}/locks/{digest}"),
            Name::Manifest(digest) => format!("{lineage}/manifests/{digest}"),
            Name::Pack(digest) => format!("{lineage}/packs/{digest}"),
            Name::Record(digest) => format!("{lineage}/records/{digest}"),
        }
    }

    fn parse(text: &str) -> Option<Name> {
        match text.split_once('/')? {
            ("locks", hex) => Digest::parse(hex).map(Name::Lock),
            ("manifests", hex) => Digest::parse(hex).map(Name::Manifest),
            ("packs", hex) => Digest::parse(hex).map(Name::Pack),
            ("records", hex) => Digest::parse(hex).map(Name::Record),
            _ => None,
        }
    }
}

/// A listed object.
#[derive(Debug, Clone, Copy)]
pub(super) struct Entry {
    pub name: Name,
    pub size: u64,
    /// The time of its upload, by the bucket's clock.
    pub written: SystemTime,
}

pub(super) struct Client(pub(super) towline_bucket::Client);

impl Client {
    pub(super) async fn put(&self, lineage: Lineage, name: Name, bytes: Vec<u8>) -> Result<()> {
        Ok(self.0.put(&name.path(lineage), bytes).await?)
    }

    /// Returns the verified content of an object.
    pub(super) async fn get(&self, lineage: Lineage, object: Object) -> Result<Vec<u8>> {
        let place = Place::Bucket;
        let limit = object.size.unwrap_or(MANIFEST_BYTES_MAX);
        match self.0.get(&Name::of(object).path(lineage), limit).await {
            Ok(bytes) if Digest(blake3::hash(&bytes).into()) == object.digest => Ok(bytes),
            Ok(_) | Err(towline_bucket::Error::TooLarge) => {
                Err(Error::Corrupt { place, object: object.digest })
            }
            Err(towline_bucket::Error::Missing) => {
                Err(Error::Missing { place, object: object.digest })
            }
            Err(error) => Err(error.into()),
        }
    }

    pub(super) async fn delete(&self, lineage: Lineage, names: &[Name]) -> Result<()> {
        let paths: Vec<_> = names.iter().map(|name| name.path(lineage)).collect();
        Ok(self.0.delete(&paths).await?)
    }

    /// Lists a lineage in the order of its names. Objects with foreign names are skipped.
    pub(super) async fn list(&self, lineage: Lineage, mut each: impl FnMut(Entry)) -> Result<()> {
        let subfolder = lineage.to_string();
        let listing = self.0.list(&subfolder, |object| {
            if let Some(name) = Name::parse(object.name) {
                each(Entry { name, size: object.size, written: object.written });
            }
        });
        Ok(listing.await?)
    }

    pub(super) async fn lineages(&self) -> Result<Vec<Lineage>> {
        let mut lineages = Vec::new();
        self.0.subfolders(|name| lineages.extend(Lineage::parse(name))).await?;
        Ok(lineages)
    }
}
