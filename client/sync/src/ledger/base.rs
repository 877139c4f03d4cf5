//! The common ancestor of a path, stored compactly because there is one for each file.

use towline_filesync::{ContentId, Entry, Kind, Stamp};

/// Each side's entry when the two last agreed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Base(Storage);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Storage {
    Packed(Packed),
    /// Entries that packing would change, such as symlinks.
    Full(Box<[Entry; 2]>),
}

const LAPTOP: usize = 0;
const GUEST: usize = 1;

/// Two entries that differ only in the fields with a value for each side.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Packed {
    kind: Kind,
    mode: u16,
    size: u64,
    mtime_ns: i64,
    content: Option<ContentId>,
    has_content: [bool; 2],
    inode: [u64; 2],
    ctime_ns: [i64; 2],
    racy: [bool; 2],
}

impl Base {
    pub(crate) fn new(laptop: Entry, guest: Entry) -> Self {
        let entries = [laptop, guest];
        Self(Packed::new(&entries).map_or_else(|| Storage::Full(entries.into()), Storage::Packed))
    }

    pub(crate) fn laptop(&self) -> Entry {
        self.entry(LAPTOP)
    }

    pub(crate) fn guest(&self) -> Entry {
        self.entry(GUEST)
    }

    /// Returns the kind of the local entry.
    pub(crate) fn kind(&self) -> Kind {
        match &self.0 {
            Storage::Packed(packed) => packed.kind,
            Storage::Full(entries) => entries[LAPTOP].kind,
        }
    }

    fn entry(&self, side: usize) -> Entry {
        match &self.0 {
            Storage::Packed(packed) => packed.entry(side),
            Storage::Full(entries) => entries[side].clone(),
        }
    }
}

impl Packed {
    /// Packs two entries; `None` if that would lose information.
    fn new(entries: &[Entry; 2]) -> Option<Self> {
        let sides @ [laptop, guest] = entries.each_ref();
        let packed = Self {
            kind: laptop.kind,
            mode: laptop.mode.try_into().ok()?,
            size: laptop.stamp.size,
            mtime_ns: laptop.stamp.mtime_ns,
            content: laptop.content().or(guest.content()),
            has_content: sides.map(|entry| entry.content().is_some()),
            inode: sides.map(|entry| entry.stamp.inode),
            ctime_ns: sides.map(|entry| entry.stamp.ctime_ns),
            racy: sides.map(|entry| entry.racy),
        };
        let is_lossless = packed.entry(LAPTOP) == *laptop && packed.entry(GUEST) == *guest;
        if is_lossless { Some(packed) } else { None }
    }

    fn entry(&self, side: usize) -> Entry {
        let Self { kind, mode, size, mtime_ns, .. } = *self;
        let inode = self.inode[side];
        let ctime_ns = self.ctime_ns[side];
        let stamp = Stamp { inode, size, mtime_ns, ctime_ns };
        let content = if self.has_content[side] { self.content } else { None };
        Entry { stamp, racy: self.racy[side], ..Entry::new(kind, mode.into()) }
            .with_content(content)
    }
}

#[cfg(test)]
mod tests {
    use towline_filesync::entry::EntryData;

    use super::*;

    fn file(inode: u64, ctime_ns: i64) -> Entry {
        let stamp = Stamp { inode, size: 3, mtime_ns: 4, ctime_ns };
        Entry { stamp, ..Entry::new(Kind::File, 0o644) }
    }

    #[test]
    fn a_synced_file_is_stored_inline() {
        let base = Base::new(file(1, 2).with_content(Some(ContentId::of(b"one"))), file(5, 6));
        assert!(matches!(base.0, Storage::Packed(_)));
        assert!(size_of::<Base>() < size_of::<[Entry; 2]>());
    }

    #[test]
    fn any_two_entries_are_preserved() {
        let target = Some(Box::new(EntryData::Target(b"there".to_vec())));
        let entries = [
            file(1, 2),
            file(5, 6).with_content(Some(ContentId::of(b"one"))),
            file(7, 8).with_content(Some(ContentId::of(b"two"))),
            Entry { racy: true, ..file(1, 2) },
            Entry { mode: 0o755, ..file(1, 2) },
            Entry::new(Kind::File, 0o644),
            Entry { only_ignored: true, ..Entry::new(Kind::Directory, 0o755) },
            Entry { holds: target, ..Entry::new(Kind::Symlink, 0) },
        ];
        for laptop in &entries {
            for guest in &entries {
                let base = Base::new(laptop.clone(), guest.clone());
                assert_eq!((&base.laptop(), &base.guest()), (laptop, guest));
            }
        }
    }
}
