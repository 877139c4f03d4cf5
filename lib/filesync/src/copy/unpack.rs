//! Unpacks an archive beneath a directory. Extension records are parsed here with a size limit,
//! which the `tar` crate lacks. Sizes and names are validated before anything is created.

use std::io::{self, Read};

use tar::{Archive, Entry, EntryType};

use super::resolve::Destination;
use super::target::{CopyWriter, refused};
use super::{CopyError, ENTRIES_MAX, Totals, at, printable};
use crate::content::BLOCK;
use crate::path::{PATH_BYTES_MAX, TreePath};
use crate::restrictions::Restrictions;
use crate::tree::Owner;

/// Size limit of an extension record.
const EXTENSION_MAX: u64 = 64 << 10;

/// Unpacks an archive. `owner` overrides the owner of the new files.
pub fn unpack(from: impl Read, place: &Destination, owner: Owner) -> Result<Totals, CopyError> {
    unpack_restricted(from, place, owner, &Restrictions::default())
}

/// Like [`unpack`], but skips protected paths, and fails if the destination itself is protected.
pub fn unpack_restricted(
    from: impl Read,
    place: &Destination,
    owner: Owner,
    rules: &Restrictions,
) -> Result<Totals, CopyError> {
    let mut unpacker = Unpacker {
        target: CopyWriter::open(place, owner, rules)?,
        totals: Totals::default(),
        name: None,
        link: None,
        mtime: None,
    };

    let mut archive = Archive::new(from);
    let entries = archive.entries().map_err(CopyError::Archive)?.raw(true);
    let mut result = Ok(());
    for entry in entries {
        result = entry.map_err(CopyError::Archive).and_then(|entry| unpacker.entry(entry));
        if result.is_err() {
            break;
        }
    }

    // Set directory modes and times even after an error.
    let finish_result = unpacker.target.finish();
    result.and(finish_result).map(|()| unpacker.totals)
}

struct Unpacker<'a> {
    target: CopyWriter<'a>,
    totals: Totals,
    /// Overrides from extension records, for the next entry.
    name: Option<Vec<u8>>,
    link: Option<Vec<u8>>,
    mtime: Option<i64>,
}

impl Unpacker<'_> {
    fn entry(&mut self, mut entry: Entry<'_, impl Read>) -> Result<(), CopyError> {
        match entry.header().entry_type() {
            EntryType::GNULongName => {
                self.name = Some(text(extension(&mut entry, PATH_BYTES_MAX as u64 + 1)?));
                Ok(())
            }
            EntryType::GNULongLink => {
                self.link = Some(text(extension(&mut entry, PATH_BYTES_MAX as u64 + 1)?));
                Ok(())
            }
            EntryType::XHeader => self.pax(&extension(&mut entry, EXTENSION_MAX)?),
            EntryType::XGlobalHeader => Ok(()),
            kind => self.item(kind, entry),
        }
    }

    fn pax(&mut self, records: &[u8]) -> Result<(), CopyError> {
        for record in tar::PaxExtensions::new(records) {
            let record = record.map_err(CopyError::Archive)?;
            match record.key_bytes() {
                b"path" => self.name = Some(record.value_bytes().to_vec()),
                b"linkpath" => self.link = Some(record.value_bytes().to_vec()),
                b"mtime" => self.mtime = pax_time(record.value_bytes()),
                b"size" => {
                    let why = "has its size in an extended header, which is unsupported: use \
                               `tar --format=gnu`";
                    let name = printable(self.name.as_deref().unwrap_or(b"an entry"));
                    return Err(CopyError::Refused { name, why: why.into() });
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn item(&mut self, kind: EntryType, mut entry: Entry<'_, impl Read>) -> Result<(), CopyError> {
        let name = self.name.take().unwrap_or_else(|| entry.path_bytes().into_owned());
        let link = self.link.take();
        let mtime = self.mtime.take();

        if self.totals.files + self.totals.skipped >= ENTRIES_MAX {
            return Err(refused(&name, format!("exceeds the limit of {ENTRIES_MAX} entries")));
        }

        let Some(path) = self.target.path(&name)? else { return Ok(()) };
        if self.target.is_protected(&path, kind == EntryType::Symlink) {
            self.totals.skipped += 1;
            return Ok(());
        }

        let header = entry.header();
        let mode = header.mode().map_err(CopyError::Archive)? & 0o777;
        let seconds = header.mtime().map_err(CopyError::Archive)?;
        let mtime = mtime.unwrap_or_else(|| {
            i64::try_from(seconds).unwrap_or(i64::MAX).saturating_mul(1_000_000_000)
        });

        // Older archives mark a directory only by its name.
        let kind = match kind {
            EntryType::Regular if name.ends_with(b"/") => EntryType::Directory,
            kind => kind,
        };
        if kind != EntryType::Directory {
            self.target.check_non_directory(&path, &name)?;
        }

        match kind {
            EntryType::Regular | EntryType::Continuous => {
                self.file(&path, &name, mode, mtime, &mut entry)?;
            }
            EntryType::Directory => self.target.directory(&path, &name, mode, mtime)?,
            EntryType::Symlink => {
                let target = match link {
                    Some(link) => link,
                    None => entry.link_name_bytes().unwrap_or_default().into_owned(),
                };
                self.target.symlink(&path, &name, &target)?;
            }
            EntryType::Link => return Err(refused(&name, "is a hard link, which is unsupported")),
            EntryType::Char | EntryType::Block => return Err(refused(&name, "is a device")),
            EntryType::Fifo => return Err(refused(&name, "is a pipe")),
            EntryType::GNUSparse => {
                return Err(refused(&name, "is a GNU sparse file, which is unsupported"));
            }
            _ => return Err(refused(&name, "has an unsupported type")),
        }
        self.totals.files += 1;
        Ok(())
    }

    fn file(
        &mut self,
        path: &TreePath,
        name: &[u8],
        mode: u32,
        mtime: i64,
        entry: &mut Entry<'_, impl Read>,
    ) -> Result<(), CopyError> {
        let size = entry.size();
        let mut file = self.target.start_file(path, name, size)?;

        let mut buffer = vec![0; BLOCK.min(usize::try_from(size).unwrap_or(BLOCK))];
        let mut offset = 0;
        while offset < size {
            let length = usize::try_from((size - offset).min(BLOCK as u64)).unwrap_or(BLOCK);
            let block = &mut buffer[..length];
            let result = match entry.read_exact(block) {
                Ok(()) => file.block(offset, block).map_err(at(name)),
                Err(error) => Err(CopyError::Archive(error)),
            };
            if let Err(error) = result {
                self.target.stage.discard(file);
                return Err(error);
            }
            offset += length as u64;
        }

        self.target.finish_file(path, name, file, mode, mtime)?;
        self.totals.bytes += size;
        Ok(())
    }
}

fn extension(entry: &mut Entry<'_, impl Read>, max: u64) -> Result<Vec<u8>, CopyError> {
    if entry.size() > max {
        let text =
            format!("an extension record of {} bytes; at most {max} are allowed", entry.size());
        return Err(CopyError::Archive(io::Error::new(io::ErrorKind::InvalidData, text)));
    }
    let mut bytes = Vec::new();
    entry.read_to_end(&mut bytes).map_err(CopyError::Archive)?;
    Ok(bytes)
}

/// Cuts a GNU long name at the NUL that ends it.
fn text(mut bytes: Vec<u8>) -> Vec<u8> {
    if let Some(end) = bytes.iter().position(|&b| b == 0) {
        bytes.truncate(end);
    }
    bytes
}

/// Parses `seconds[.fraction]` into nanoseconds.
fn pax_time(value: &[u8]) -> Option<i64> {
    let text = std::str::from_utf8(value).ok()?;
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let seconds: i64 = seconds.parse().ok()?;
    let digits: String = fraction.chars().chain("000000000".chars()).take(9).collect();
    let fraction: i64 = digits.parse().ok()?;
    let fraction = if text.starts_with('-') { -fraction } else { fraction };
    Some(seconds.checked_mul(1_000_000_000)?.saturating_add(fraction))
}
