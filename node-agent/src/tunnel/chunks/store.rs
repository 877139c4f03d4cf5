//! On-disk chunk storage: an append-only log of numbered segments. `N.data` holds the chunks and
//! `N.index` their offsets. A segment has the chunks of one user in one project, whose hashed names
//! are in `N.owner`. When the store is full, the project that has the most loses its oldest segment.
//!
//! Each chunk is encrypted with a key derived from its digest (convergent encryption: Douceur et
//! al., ICDCS 2002), and digests are not stored. Data that outlives a sandbox can therefore be read
//! only by a party that already has it. The authentication tag also detects corruption, which
//! counts as a cache miss. So nothing is synced, and any file may be deleted at any time.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use blake3::Hash;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use towline_filesync::chunks::ChunkStore;
use towline_system::space::{self, eviction_order};

/// The unit of eviction is one segment: `1 / SEGMENTS` of the store, and at most `SEGMENT_MAX`
/// bytes.
const SEGMENTS: u64 = 16;
const SEGMENT_MAX: u64 = 256 << 20;

/// Minimum accounted size of a chunk. It limits the in-memory index to about 1 % of the store's
/// size.
const WEIGHT_MIN: u64 = 4 << 10;

/// An index record is a name followed by an offset (u32, little endian).
const NAME_LEN: usize = 16;
const RECORD_LEN: usize = NAME_LEN + 4;

const DATA: &str = "data";
const INDEX: &str = "index";
const OWNER: &str = "owner";

type Name = [u8; NAME_LEN];

/// The encrypted chunks of all users.
#[derive(Debug)]
pub(super) struct Segments {
    folder: PathBuf,
    bytes_max: u64,
    index: Mutex<Index>,
}

#[derive(Debug, Default)]
struct Index {
    locations: HashMap<Name, Location>,
    segments: BTreeMap<u32, Segment>,
    /// The segment to which each owner appends.
    appending: HashMap<SegmentOwner, u32>,
    next_number: u32,
}

/// The hashed names of a project and a user. `N.owner` has one after the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct SegmentOwner {
    project: Name,
    user: Name,
}

impl SegmentOwner {
    fn read(path: &Path) -> Option<Self> {
        let bytes = fs::read(path).ok()?;
        let (&[project, user], []) = bytes.as_chunks::<NAME_LEN>() else { return None };
        Some(Self { project, user })
    }
}

fn hashed(name: &str) -> Name {
    let mut hash = [0; NAME_LEN];
    blake3::Hasher::new().update(name.as_bytes()).finalize_xof().fill(&mut hash);
    hash
}

#[derive(Debug, Clone, Copy)]
struct Location {
    segment: u32,
    offset: u32,
}

#[derive(Debug, Clone, Copy, Default)]
struct Segment {
    bytes: u64,
    chunks: u64,
    /// A segment of an earlier release has no owner, and may have anybody's chunks.
    owner: Option<SegmentOwner>,
}

impl Segment {
    fn weight(&self) -> u64 {
        (self.bytes + self.chunks * RECORD_LEN as u64).max(self.chunks * WEIGHT_MIN)
    }
}

impl Segments {
    /// Loads the index from disk. Unreadable files count as empty.
    pub(super) fn open(folder: PathBuf, bytes_max: u64) -> Self {
        let files = fs::read_dir(&folder).into_iter().flatten().flatten();
        let numbers: BTreeSet<u32> =
            files.filter_map(|file| file.path().file_stem()?.to_str()?.parse().ok()).collect();

        let all = Self { folder, bytes_max, index: Mutex::default() };
        let mut index = all.lock();
        for segment in numbers {
            let records = fs::read(all.path(segment, INDEX)).unwrap_or_default();

            // A crash can leave a partial record at the end, which is ignored.
            let (records, _torn) = records.as_chunks::<RECORD_LEN>();
            for &[name @ .., a, b, c, d] in records {
                let offset = u32::from_le_bytes([a, b, c, d]);
                index.locations.insert(name, Location { segment, offset });
            }
            let bytes = all.path(segment, DATA).metadata().map_or(0, |data| data.len());
            let owner = SegmentOwner::read(&all.path(segment, OWNER));
            index.segments.insert(segment, Segment { bytes, chunks: records.len() as u64, owner });
            index.next_number = segment.saturating_add(1);
        }

        all.make_room(&mut index);
        drop(index);
        all
    }

    fn lock(&self) -> MutexGuard<'_, Index> {
        self.index.lock()
    }

    fn path(&self, segment: u32, what: &str) -> PathBuf {
        self.folder.join(format!("{segment}.{what}"))
    }

    fn segment_max(&self) -> u64 {
        (self.bytes_max / SEGMENTS).min(SEGMENT_MAX)
    }

    /// Appends encrypted chunks. `names` gives the offset of each in `data`.
    fn append(&self, owner: SegmentOwner, names: &[(Name, u64)], data: &[u8]) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.folder)?;
        let _space = space::reserve(&self.folder, data.len() as u64)??;

        let mut index = self.lock();
        let (segment, before) = index.segment_of(owner);
        let mut records = Vec::with_capacity(names.len() * RECORD_LEN);
        let mut locations = Vec::with_capacity(names.len());
        for (name, at) in names {
            let offset = u32::try_from(before.bytes + at).map_err(io::Error::other)?;
            records.extend(name.iter().chain(&offset.to_le_bytes()));
            locations.push((*name, Location { segment, offset }));
        }

        // Account for the bytes before writing: a failed write may be partial.
        let bytes = before.bytes + data.len() as u64;
        let chunks = before.chunks + names.len() as u64;
        let after = Segment { bytes, chunks, owner: Some(owner) };
        index.segments.insert(segment, after);
        let written = self.write(segment, owner, before.bytes, data, &records);
        if written.is_ok() {
            index.locations.extend(locations);
        }

        if after.weight() >= self.segment_max() {
            index.appending.remove(&owner);
        }
        self.make_room(&mut index);
        written
    }

    fn write(
        &self,
        segment: u32,
        owner: SegmentOwner,
        offset: u64,
        data: &[u8],
        records: &[u8],
    ) -> io::Result<()> {
        // The garbage collector may have deleted the segment's files since the last write.
        let owner_path = self.path(segment, OWNER);
        if !owner_path.exists() {
            fs::write(owner_path, [owner.project, owner.user].concat())?;
        }

        let mut options = File::options();
        options.write(true).create(true).truncate(false);
        options.open(self.path(segment, DATA))?.write_all_at(data, offset)?;
        options.append(true).open(self.path(segment, INDEX))?.write_all(records)
    }

    /// Deletes the segments of all projects but these, of the removed users, and of unknown owners.
    pub(super) fn retain<'a>(
        &self,
        projects: impl Iterator<Item = &'a str>,
        removed_users: &[&str],
    ) {
        let projects: BTreeSet<Name> = projects.map(hashed).collect();
        let removed_users: BTreeSet<Name> = removed_users.iter().map(|name| hashed(name)).collect();

        let mut index = self.lock();
        let mut unwanted = BTreeSet::new();
        for (number, segment) in &index.segments {
            let has_owner = segment.owner.is_some_and(|owner| {
                projects.contains(&owner.project) && !removed_users.contains(&owner.user)
            });
            if !has_owner {
                unwanted.insert(*number);
            }
        }
        self.delete(&mut index, &unwanted);
    }

    fn make_room(&self, index: &mut Index) {
        let mut weight: u64 = index.segments.values().map(Segment::weight).sum();
        if weight <= self.bytes_max {
            return;
        }

        let numbers: Vec<u32> = index.segments.keys().copied().collect();
        let by_project: Vec<_> = index
            .segments
            .values()
            .map(|segment| (segment.owner.map(|owner| owner.project), segment.weight()))
            .collect();

        let mut evicted = BTreeSet::new();
        for position in eviction_order(&by_project) {
            if weight <= self.bytes_max {
                break;
            }
            weight -= by_project[position].1;
            evicted.insert(numbers[position]);
        }
        self.delete(index, &evicted);
    }

    fn delete(&self, index: &mut Index, numbers: &BTreeSet<u32>) {
        index.segments.retain(|number, _| !numbers.contains(number));
        index.appending.retain(|_, number| !numbers.contains(number));
        index.locations.retain(|_, location| !numbers.contains(&location.segment));

        for number in numbers {
            for what in [DATA, INDEX, OWNER] {
                // The file may already have been deleted.
                let _ = fs::remove_file(self.path(*number, what));
            }
        }
    }
}

impl Index {
    /// Returns the segment to which an owner appends, and begins one if they have none.
    fn segment_of(&mut self, owner: SegmentOwner) -> (u32, Segment) {
        let number = *self.appending.entry(owner).or_insert(self.next_number);
        self.next_number = self.next_number.max(number.saturating_add(1));
        (number, self.segments.get(&number).copied().unwrap_or_default())
    }
}

/// The chunks of one user in one project.
#[derive(Debug)]
pub(super) struct Scope {
    segments: Arc<Segments>,
    owner: SegmentOwner,
    key: [u8; 32],
}

/// Access to a scope for the duration of one batch. It is short-lived because an open segment keeps
/// its disk space after eviction.
pub(super) struct Reader<'a> {
    scope: &'a Scope,
    open: Option<(u32, File)>,
}

impl Scope {
    pub(super) fn new(
        segments: Arc<Segments>,
        project: &str,
        user: &str,
        unique_name: &str,
    ) -> Self {
        let owner = SegmentOwner { project: hashed(project), user: hashed(user) };
        let context = format!("{}:{project}{unique_name}", project.len());
        let key = blake3::derive_key("towline chunk store 1", context.as_bytes());
        Self { segments, owner, key }
    }

    pub(super) fn reader(&self) -> Reader<'_> {
        Reader { scope: self, open: None }
    }

    /// Derives a chunk's lookup name and encryption key. Neither reveals the other.
    fn secrets(&self, digest: &Hash) -> Option<(Name, LessSafeKey)> {
        let mut both =
            blake3::Hasher::new_keyed(&self.key).update(digest.as_bytes()).finalize_xof();
        let mut name = [0; NAME_LEN];
        let mut key = [0; 32];
        both.fill(&mut key);
        both.fill(&mut name);
        Some((name, LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &key).ok()?)))
    }
}

/// Returns a fixed nonce. This is safe because a key only ever encrypts the bytes that it is
/// derived from.
fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}

impl Reader<'_> {
    fn read(&mut self, location: Location, key: &LessSafeKey, size: usize) -> Option<Bytes> {
        if self.open.as_ref().is_none_or(|(segment, _)| *segment != location.segment) {
            let file = File::open(self.scope.segments.path(location.segment, DATA)).ok()?;
            self.open = Some((location.segment, file));
        }
        let mut bytes = vec![0; size + AES_256_GCM.tag_len()];
        self.open.as_ref()?.1.read_exact_at(&mut bytes, location.offset.into()).ok()?;
        key.open_in_place(nonce(), Aad::empty(), &mut bytes).ok()?;
        bytes.truncate(size);
        Some(bytes.into())
    }
}

impl ChunkStore for Reader<'_> {
    fn get(&mut self, digest: &Hash, size: usize) -> Option<Bytes> {
        let (name, key) = self.scope.secrets(digest)?;
        let location = *self.scope.segments.lock().locations.get(&name)?;
        self.read(location, &key, size)
    }

    fn put(&mut self, chunks: &[(Hash, &[u8])]) {
        let size = chunks.iter().map(|(_, bytes)| bytes.len() + AES_256_GCM.tag_len()).sum();
        let mut names = Vec::new();
        let mut data = Vec::with_capacity(size);
        for (digest, bytes) in chunks {
            let Some((name, key)) = self.scope.secrets(digest) else { return };
            let at = data.len();
            data.extend_from_slice(bytes);
            let sealed = key.seal_in_place_separate_tag(nonce(), Aad::empty(), &mut data[at..]);
            let Ok(tag) = sealed else { return };
            data.extend_from_slice(tag.as_ref());
            names.push((name, at as u64));
        }

        if !names.is_empty()
            && let Err(error) = self.scope.segments.append(self.scope.owner, &names, &data)
        {
            tracing::debug!(%error, "could not store chunks");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn scope(folder: &Path, bytes_max: u64) -> Scope {
        Scope::new(Arc::new(Segments::open(folder.to_owned(), bytes_max)), "shop", "ann", "ann")
    }

    fn beside(other: &Scope, project: &str, user: &str) -> Scope {
        Scope::new(Arc::clone(&other.segments), project, user, user)
    }

    fn put(scope: &Scope, bytes: &[u8]) {
        scope.reader().put(&[(blake3::hash(bytes), bytes)]);
    }

    fn has(scope: &Scope, bytes: &[u8]) -> bool {
        let found = scope.reader().get(&blake3::hash(bytes), bytes.len());
        found.inspect(|found| assert_eq!(found, bytes)).is_some()
    }

    fn on_disk(folder: &Path) -> Vec<u8> {
        let files = fs::read_dir(folder).unwrap();
        files.flat_map(|file| fs::read(file.unwrap().path()).unwrap()).collect()
    }

    #[test]
    fn chunks_survive_a_restart_and_stay_private_to_their_scope() {
        let folder = tempfile::tempdir().unwrap();
        let secret = b"the recipe of the sauce";
        put(&scope(folder.path(), MIB), secret);
        let again = scope(folder.path(), MIB);
        assert!(has(&again, secret));
        for (project, user) in [("shop", "bob"), ("bank", "ann"), ("shopa", "nn")] {
            assert!(!has(&beside(&again, project, user), secret));
        }
        let shown = [&secret[..8], &blake3::hash(secret).as_bytes()[..8]].map(<[u8]>::to_vec);
        assert!(!on_disk(folder.path()).windows(8).any(|bytes| shown.contains(&bytes.to_vec())));
    }

    #[test]
    fn a_corrupt_chunk_is_a_miss_and_can_be_stored_again() {
        let damages: [fn(&mut Vec<u8>, usize); 2] = [Vec::truncate, |bytes, at| bytes[at] ^= 1];
        for (file, damage) in ["0.data", "0.index"].iter().flat_map(|it| damages.map(|d| (it, d))) {
            for at in 0..RECORD_LEN {
                let folder = tempfile::tempdir().unwrap();
                put(&scope(folder.path(), MIB), b"four");
                let mut bytes = fs::read(folder.path().join(file)).unwrap();
                damage(&mut bytes, at);
                fs::write(folder.path().join(file), bytes).unwrap();
                let damaged = scope(folder.path(), MIB);
                assert!(!has(&damaged, b"four"), "{file} at {at}");
                put(&damaged, b"four");
                assert!(has(&damaged, b"four") && has(&scope(folder.path(), MIB), b"four"));
            }
        }
    }

    #[test]
    fn eviction_bounds_disk_and_memory() {
        let folder = tempfile::tempdir().unwrap();
        let ours = scope(folder.path(), MIB);
        for times in [1, 2500] {
            let chunk = |number: u32| number.to_le_bytes().repeat(times);
            (0..500).for_each(|number| put(&ours, &chunk(number)));
            assert!(!has(&ours, &chunk(0)) && (420..500).all(|number| has(&ours, &chunk(number))));
            assert!(on_disk(folder.path()).len() as u64 <= MIB);
            assert!(ours.segments.lock().locations.len() as u64 <= MIB / WEIGHT_MIN);
        }
        scope(folder.path(), 0);
        assert!(on_disk(folder.path()).is_empty());
    }

    #[test]
    fn a_busy_project_evicts_only_its_own_chunks() {
        let folder = tempfile::tempdir().unwrap();
        let quiet = scope(folder.path(), MIB);
        let busy = beside(&quiet, "bank", "bob");

        put(&quiet, b"oldest");
        (0..500u32).for_each(|number| put(&busy, &number.to_le_bytes().repeat(2500)));

        assert!(has(&quiet, b"oldest") && !has(&busy, &[0; 10_000]));
    }

    #[test]
    fn a_removal_deletes_its_owners_chunks_and_those_of_an_earlier_release() {
        let folder = tempfile::tempdir().unwrap();
        let owners = [("shop", "old"), ("shop", "ann"), ("shop", "bob"), ("bank", "ann")];
        let first = scope(folder.path(), MIB);
        for (project, user) in owners {
            put(&beside(&first, project, user), b"content");
        }
        fs::remove_file(folder.path().join("0.owner")).unwrap();
        let golden = [hashed("shop"), hashed("ann")].concat();
        assert_eq!(golden, include_bytes!("../../../tests/golden/chunk-owner-1.bin"));
        assert_eq!(fs::read(folder.path().join("1.owner")).unwrap(), golden);

        let restarted = scope(folder.path(), MIB);
        let survivors =
            || owners.map(|(project, user)| has(&beside(&restarted, project, user), b"content"));
        assert_eq!(survivors(), [true; 4]);

        restarted.segments.retain(["shop"].into_iter(), &["bob"]);
        assert_eq!(survivors(), [false, true, false, false]);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 3);
    }

    #[test]
    fn a_failed_write_is_a_cache_miss() {
        let folder = tempfile::tempdir().unwrap();
        let ours = scope(folder.path(), MIB);
        std::os::unix::fs::symlink("/dev/full", folder.path().join("0.data")).unwrap();
        put(&ours, b"one");
        fs::remove_dir_all(folder.path()).unwrap();
        put(&ours, b"two");
        assert!(!has(&ours, b"one") && has(&ours, b"two"));
    }
}
