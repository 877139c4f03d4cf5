//! Writes, finds, reads and deletes the backups in a destination.
//!
//! Invariant: a manifest is written after all parts were read back, and is deleted before them.

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use bytes::Buf;
use prost::Message;
use towline_proto::ids::ClusterId;

use super::destination::{self, Destination};
use super::format::{self, BackupKey, Manifest, OVERHEAD_BYTES, PART_BYTES};
use super::name::{self, BackupId, Object, Objects};
use super::{BackupConfig, policy};
use crate::keys::random;
use crate::recovery::MemberData;

/// Maximum number of objects of backups in one destination.
const OBJECTS_MAX: usize = 200_000;
const MANIFEST_BYTES_MAX: u64 = 4096;

pub(super) struct Repository {
    pub(super) destination: Box<dyn Destination>,
    key: BackupKey,
    /// The time after which no further request starts.
    deadline: Option<Instant>,
}

impl Repository {
    /// Reads the key and the credentials.
    pub(super) fn open(config: &BackupConfig, deadline: Option<Instant>) -> Result<Self> {
        let key = BackupKey::load(&config.key_file)?;
        Ok(Self { destination: destination::open(config)?, key, deadline })
    }

    fn destination(&self) -> Result<&dyn Destination> {
        let has_time = self.deadline.is_none_or(|deadline| Instant::now() < deadline);
        ensure!(has_time, "the destination is too slow: check it");
        Ok(self.destination.as_ref())
    }

    /// Lists the objects that are named like those of a backup.
    pub(super) fn list(&self) -> Result<BTreeMap<BackupId, Objects>> {
        let mut backups = BTreeMap::<_, Objects>::new();
        let mut count = 0;
        self.destination()?.list(&mut |name, size| {
            let Some((id, object)) = name::parse(name) else { return };
            count += 1;
            if count <= OBJECTS_MAX {
                // A listing during a rename can show a file both unfinished and finished.
                let known = backups.entry(id).or_default().entry(object).or_default();
                *known = size.max(*known);
            }
        })?;
        ensure!(
            count <= OBJECTS_MAX,
            "the destination has over {OBJECTS_MAX} files of backups: delete old ones"
        );
        Ok(backups)
    }

    fn list_cluster(&self, cluster: ClusterId) -> Result<BTreeMap<BackupId, Objects>> {
        let mut backups = self.list()?;
        backups.retain(|id, _| id.cluster == cluster);
        Ok(backups)
    }

    /// Returns a backup's manifest, if it has an authentic one.
    pub(super) fn examine(&self, id: BackupId, objects: &Objects) -> Result<Option<Manifest>> {
        if !name::has_manifest(objects) {
            return Ok(None);
        }
        let name = id.object_name(Object::Manifest);
        let stored = self.destination()?.get(&name, MANIFEST_BYTES_MAX)?;
        let content = stored.and_then(|stored| self.key.open(&name, &stored).ok());
        Ok(content.and_then(|content| Manifest::decode(content.as_slice()).ok()))
    }

    /// Returns the manifest of a cluster's newest complete backup.
    pub(super) fn newest(&self, cluster: ClusterId, now_ms: u64) -> Result<Option<Manifest>> {
        for (id, objects) in self.list_cluster(cluster)?.into_iter().rev() {
            if !policy::is_in_future(id.unix_s * 1000, now_ms)
                && let Some(manifest) = self.examine(id, &objects)?
                && manifest.is_complete(&objects)
            {
                return Ok(Some(manifest));
            }
        }
        Ok(None)
    }

    /// Writes and verifies a backup.
    pub(super) fn write(
        &self,
        data: MemberData,
        member_name: String,
    ) -> Result<(BackupId, Manifest)> {
        let cluster = data.member.cluster_id.parse()?;
        let (manifest, mut content) = format::encode(data, member_name)?;
        let random = u32::from_le_bytes(random()?);
        let id = BackupId { unix_s: manifest.created_ms / 1000, random, cluster };

        let parts = manifest.parts().try_for_each(|part| {
            self.put(id, part, &content.copy_to_bytes(content.remaining().min(PART_BYTES)))
        });
        let written =
            parts.and_then(|()| self.put(id, Object::Manifest, &manifest.encode_to_vec()));
        if written.is_err() {
            // If this fails too, `delete_abandoned` finds the parts later.
            let _ = self.delete(id, manifest.parts());
        }
        written.map(|()| (id, manifest))
    }

    /// Reads and authenticates a whole backup.
    pub(super) fn read(&self, id: BackupId) -> Result<MemberData> {
        let manifest = Manifest::decode(self.get(id, Object::Manifest)?.as_slice())?;
        let mut content = Vec::new();
        for part in manifest.parts() {
            content.extend(self.get(id, part)?);
        }
        format::decode(&manifest, content)
    }

    /// Deletes the backups that precede the `keep` complete ones up to `verified`.
    pub(super) fn prune(&self, verified: BackupId, keep: usize) -> Result<()> {
        let backups = self.list_cluster(verified.cluster)?;
        let mut authentic = BTreeMap::new();
        for (id, objects) in &backups {
            if let Some(manifest) = self.examine(*id, objects)? {
                authentic.insert(*id, manifest.is_complete(objects));
            }
        }

        let expired = policy::expired(&authentic, verified, keep);
        expired.into_iter().try_for_each(|id| self.delete(id, backups[&id].keys().copied()))
    }

    pub(super) fn delete_abandoned(&self, cluster: ClusterId, now_ms: u64) -> Result<()> {
        let mut backups = self.list_cluster(cluster)?;
        backups.retain(|id, objects| policy::is_abandoned(*id, objects, now_ms));
        backups.into_iter().try_for_each(|(id, objects)| self.delete(id, objects.into_keys()))
    }

    fn put(&self, id: BackupId, object: Object, content: &[u8]) -> Result<()> {
        let name = id.object_name(object);
        self.destination()?.put(&name, self.key.seal(&name, content)?)?;

        // The destination is untrusted, so read the object back before relying on it.
        let stored = self.destination()?.get(&name, (content.len() + OVERHEAD_BYTES) as u64)?;
        let read = stored.and_then(|stored| self.key.open(&name, &stored).ok());
        ensure!(
            read.as_deref() == Some(content),
            "the destination did not return `{name}` as it was written: check its storage"
        );
        Ok(())
    }

    fn get(&self, id: BackupId, object: Object) -> Result<Vec<u8>> {
        let name = id.object_name(object);
        let stored = self.destination()?.get(&name, (PART_BYTES + OVERHEAD_BYTES) as u64)?;
        let stored = stored
            .with_context(|| format!("`{name}` is missing or damaged: use another backup"))?;
        self.key.open(&name, &stored)
    }

    fn delete(&self, id: BackupId, objects: impl Iterator<Item = Object>) -> Result<()> {
        self.destination()?.delete(&[id.object_name(Object::Manifest)])?;
        let parts = objects.filter(|object| *object != Object::Manifest);
        self.destination()?.delete(&parts.map(|part| id.object_name(part)).collect::<Vec<_>>())
    }
}
