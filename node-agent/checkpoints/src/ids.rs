//! The names of lineages, objects and parts.

use std::fmt;

use towline_proto::v1::CheckpointPart;

use crate::Error;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident, $bytes:literal, $what:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub [u8; $bytes]);

        impl $name {
            /// Parses the name of a file or a directory, as `Display` writes it.
            pub(crate) fn parse(text: &str) -> Option<Self> {
                let mut id = Self([0; $bytes]);
                hex::decode_to_slice(text, &mut id.0).ok()?;
                (id.to_string() == text).then_some(id)
            }
        }

        impl TryFrom<&[u8]> for $name {
            type Error = Error;

            fn try_from(bytes: &[u8]) -> Result<Self, Error> {
                bytes.try_into().map(Self).map_err(|_| {
                    Error::Invalid(format!("{} has {} bytes, not {}", $what, $bytes, bytes.len()))
                })
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&hex::encode(self.0))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
    };
}

id!(
    /// The id of a sandbox or a named disk. Its objects share a key and a directory.
    Lineage,
    16,
    "a lineage"
);
id!(
    /// A BLAKE3 digest.
    Digest,
    32,
    "a digest"
);

impl Digest {
    pub(crate) fn of(bytes: &[u8]) -> Digest {
        Digest(blake3::hash(bytes).into())
    }
}

/// The stored content of one range of a disk file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Part {
    /// The lineage that has its objects.
    pub lineage: Lineage,
    /// The name of its manifest, which authenticates all of the content.
    pub manifest: Digest,
}

impl TryFrom<&CheckpointPart> for Part {
    type Error = Error;

    fn try_from(part: &CheckpointPart) -> Result<Part, Error> {
        Ok(Part {
            lineage: part.lineage.as_slice().try_into()?,
            manifest: part.manifest.as_slice().try_into()?,
        })
    }
}

/// A manifest or a pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Object {
    /// The digest of its stored bytes.
    pub digest: Digest,
    /// The size of a pack, or `None` for a manifest.
    pub size: Option<u64>,
}

impl Object {
    pub(crate) fn manifest(digest: Digest) -> Object {
        Object { digest, size: None }
    }
}
