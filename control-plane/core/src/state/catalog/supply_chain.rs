//! Signing keys, the vulnerability database, and the attestations and scans of images.
//!
//! A record belongs to a project and a digest, so one project's attestations and patch clock never
//! affect another's. The records of shared images apply wherever a project has none of its own.

pub(crate) mod refresh;
mod scans;
pub(crate) mod usage;
pub(crate) mod views;

use towline_proto::v1::supply_chain_command::What;
use towline_proto::v1::{self, ImageTrustRecord, SigningKey};

use super::images::SHARED;
use crate::refusal::Refusal;
use crate::state::table::Table;
use crate::state::tenants::policies::{Key, key};
use crate::state::{ApplyResult, Changes, State};

/// Maximum number of a project's keys. Beyond it, the oldest retired one is dropped.
const KEYS_MAX: usize = 16;
/// Maximum number of a project's images with attestations or a scan.
const RECORDS_MAX: usize = 2000;
/// Maximum number of findings that are kept for an image.
pub(crate) const FINDINGS_MAX: usize = 256;

/// The supply chain's tables. Clones take constant time.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct SupplyChain {
    /// The keys of each project, newest first.
    keys: Table<String, Vec<SigningKey>>,
    /// Records by project and digest.
    records: Table<Key, ImageTrustRecord>,
    pub(crate) database: Option<v1::ScanDatabase>,
    /// Absent unless an operator has turned the refresh on.
    refresh: Option<v1::DatabaseRefresh>,
}

/// Wraps a change of the supply chain as a command.
pub(crate) fn command(what: What) -> v1::command::What {
    v1::command::What::SupplyChain(v1::SupplyChainCommand { what: Some(what) })
}

impl SupplyChain {
    /// Returns a project's keys, starting with the current one.
    pub fn keys_of(&self, project: &str) -> &[SigningKey] {
        self.keys.get(&project.to_owned()).map_or(&[], Vec::as_slice)
    }

    /// Iterates over the keys of all projects.
    pub(crate) fn key_lists(&self) -> impl Iterator<Item = &Vec<SigningKey>> {
        self.keys.values()
    }

    /// Iterates over the records in order of project and digest.
    pub fn records(&self) -> impl Iterator<Item = &ImageTrustRecord> {
        self.records.values()
    }

    pub(crate) fn record(&self, project: &str, digest: &str) -> Option<&ImageTrustRecord> {
        self.records.get(&key(project, digest))
    }

    fn records_of<'a>(&'a self, project: &'a str) -> impl Iterator<Item = &'a ImageTrustRecord> {
        let records = self.records.range(key(project, "")..).map(|(_, record)| record);
        records.take_while(move |record| record.project == project)
    }

    /// Returns whether an image has a record in a project, or can get one.
    pub(crate) fn has_room(&self, project: &str, digest: &str) -> bool {
        self.record(project, digest).is_some() || self.records_of(project).count() < RECORDS_MAX
    }

    /// Returns the attestation index that applies to an image in a project, or an empty text.
    pub(crate) fn attestations(&self, project: &str, digest: &str) -> &str {
        let records = [project, SHARED].into_iter().filter_map(|it| self.record(it, digest));
        records.map(|it| it.attestations.as_str()).find(|it| !it.is_empty()).unwrap_or_default()
    }

    /// Iterates over the digests of the database and the attestation indexes, which nodes must keep.
    pub(crate) fn artifacts(&self) -> impl Iterator<Item = &str> {
        let indexes = self.records().map(|record| record.attestations.as_str());
        indexes.chain(self.database.iter().map(|database| database.digest.as_str()))
    }

    pub(crate) fn is_unused(&self) -> bool {
        self.database.is_none() && self.refresh.is_none() && self.records.is_empty()
    }

    /// Returns a copy of a record to change, or a new one.
    fn draft(&self, project: &str, digest: &str, updated_ms: u64) -> ImageTrustRecord {
        let record = self.record(project, digest).cloned().unwrap_or_default();
        ImageTrustRecord { project: project.into(), digest: digest.into(), updated_ms, ..record }
    }

    fn insert(&mut self, record: ImageTrustRecord) {
        self.records.insert(key(&record.project, &record.digest), record);
    }

    pub(in crate::state) fn remove_project(&mut self, project: &str) {
        self.keys.remove(&project.to_owned());
        let keys: Vec<Key> = self.records_of(project).map(|it| key(project, &it.digest)).collect();
        keys.iter().for_each(|key| drop(self.records.remove(key)));
    }

    /// Replaces all keys. Those of one project are adjacent, newest first.
    pub(in crate::state) fn set_keys(&mut self, keys: &[SigningKey]) {
        self.keys = Table::default();
        for keys in keys.chunk_by(|a, b| a.project == b.project) {
            self.keys.insert(keys[0].project.clone(), keys.to_vec());
        }
    }

    pub(crate) fn to_snapshot(&self) -> Option<v1::SupplyChainSnapshot> {
        let snapshot = v1::SupplyChainSnapshot {
            keys: self.keys.values().flatten().cloned().collect(),
            database: self.database.clone(),
            images: self.records().cloned().collect(),
            refresh: self.refresh.clone(),
        };
        (snapshot != v1::SupplyChainSnapshot::default()).then_some(snapshot)
    }

    pub(crate) fn from_snapshot(snapshot: v1::SupplyChainSnapshot) -> Self {
        let mut tables =
            Self { database: snapshot.database, refresh: snapshot.refresh, ..Self::default() };
        tables.set_keys(&snapshot.keys);
        snapshot.images.into_iter().for_each(|record| tables.insert(record));
        tables
    }
}

impl State {
    pub(in crate::state) fn apply_supply_chain(
        &mut self,
        command: &v1::SupplyChainCommand,
        changes: &mut Changes,
    ) -> Result<ApplyResult, Refusal> {
        match &command.what {
            Some(What::AddKey(add)) => self.add_signing_key(add)?,
            Some(What::SetAttestations(set)) => self.set_attestations(set)?,
            Some(What::SetDatabase(set)) => self.set_scan_database(set)?,
            Some(What::SetRefresh(set)) => self.set_refresh(set),
            Some(What::RecordRefresh(record)) => self.record_refresh(record)?,
            Some(What::RecordScan(scan)) => self.record_scan(scan, changes)?,
            Some(What::MarkOverdue(mark)) => self.mark_overdue(mark, changes),
            Some(What::RemoveUnused(_)) => {
                let unused = self.unused_records(&self.image_usage(None), self.now_ms);
                unused.iter().for_each(|key| drop(self.supply_chain.records.remove(key)));
            }
            None => return Err(Refusal::invalid("the command is empty")),
        }
        self.revision += 1;
        Ok(ApplyResult::Nothing)
    }

    fn add_signing_key(&mut self, add: &v1::AddSigningKeyCommand) -> Result<(), Refusal> {
        let new = SigningKey { created_ms: self.now_ms, ..add.key.clone().unwrap_or_default() };
        if new.project != SHARED {
            self.projects.check_exists(&new.project)?;
        }
        let mut keys = self.supply_chain.keys_of(&new.project).to_vec();
        match keys.first_mut() {
            Some(_) if !add.rotate => return Ok(()),
            Some(current) => {
                current.retired_ms = self.now_ms.max(1);
                current.sealed.clear();
            }
            None => {}
        }
        let project = new.project.clone();
        keys.insert(0, SigningKey { retired_ms: 0, ..new });
        keys.truncate(KEYS_MAX);
        self.supply_chain.keys.insert(project, keys);
        Ok(())
    }

    fn set_attestations(&mut self, set: &v1::SetAttestationsCommand) -> Result<(), Refusal> {
        if set.project != SHARED {
            self.projects.check_exists(&set.project)?;
        }

        let tables = &mut self.supply_chain;
        let current = tables.attestations(&set.actor_project, &set.digest);
        // A retry finds its own index.
        if current != set.expect && current != set.attestations {
            return Err(Refusal::precondition(
                "the image's attestations have just changed: try again",
            ));
        }
        if !tables.has_room(&set.project, &set.digest) {
            return Err(Refusal::precondition(format!(
                "a project has at most {RECORDS_MAX} attested or scanned images: remove some"
            )));
        }

        // An index of the actor's project would hide a new shared one, which includes it.
        if let Some(own) = tables.records.get_mut(&key(&set.actor_project, &set.digest)) {
            own.attestations.clear();
        }
        let record = tables.draft(&set.project, &set.digest, self.now_ms);
        tables.insert(ImageTrustRecord { attestations: set.attestations.clone(), ..record });
        Ok(())
    }
}
