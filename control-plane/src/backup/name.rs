//! The names of a backup's objects: `CLUSTER.TIME-RANDOM.NUMBER` for each part, and
//! `CLUSTER.TIME-RANDOM.manifest`. Any other name is foreign, and is never read or deleted.

use std::collections::BTreeMap;
use std::time::UNIX_EPOCH;

use towline_proto::ids::ClusterId;

use crate::recovery::timestamp;

/// The identity of a backup. Older ones sort first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BackupId {
    pub(super) unix_s: u64,
    pub(super) random: u32,
    pub(super) cluster: ClusterId,
}

/// One object of a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Object {
    Manifest,
    Part(u64),
}

/// The stored objects of one backup, and their sizes.
pub(super) type Objects = BTreeMap<Object, u64>;

/// Returns whether the backup was finished.
pub(super) fn has_manifest(objects: &Objects) -> bool {
    objects.get(&Object::Manifest).is_some_and(|size| *size > 0)
}

impl BackupId {
    /// Returns the name that operators use, such as `20260131T090000Z-1a2b3c4d`.
    pub(super) fn name(self) -> String {
        format!("{}-{:08x}", timestamp(self.unix_s * 1000).replace(['-', ':'], ""), self.random)
    }

    pub(super) fn object_name(self, object: Object) -> String {
        match object {
            Object::Manifest => format!("{}.{}.manifest", self.cluster, self.name()),
            Object::Part(number) => format!("{}.{}.{number}", self.cluster, self.name()),
        }
    }
}

/// Parses exactly the names that [`BackupId::object_name`] returns.
pub(super) fn parse(text: &str) -> Option<(BackupId, Object)> {
    let (cluster, rest) = text.split_once('.')?;
    let (time, rest) = rest.split_once('-')?;
    let (random, object) = rest.split_once('.')?;

    let date = [time.get(..4)?, time.get(4..6)?, time.get(6..8)?].join("-");
    let clock = [time.get(9..11)?, time.get(11..13)?, time.get(13..15)?].join(":");
    let time = humantime::parse_rfc3339(&format!("{date}T{clock}Z")).ok()?;
    let id = BackupId {
        unix_s: time.duration_since(UNIX_EPOCH).ok()?.as_secs(),
        random: u32::from_str_radix(random, 16).ok()?,
        cluster: cluster.parse().ok()?,
    };
    let object = object.parse().map_or(Object::Manifest, Object::Part);

    // The parsing above is lenient. Only a name that formats back to the same text is one of ours.
    (id.object_name(object) == text).then_some((id, object))
}
