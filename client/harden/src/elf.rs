//! Reads the dynamic linking information of a 64-bit ELF file.

use std::num::NonZero;

use object::elf::{self, Dyn64, FileHeader64, ProgramHeader64, Verdaux, Verdef, Vernaux, Verneed};
use object::read::elf::{Dyn as _, FileHeader as _, ProgramHeader as _};
use object::{Endianness, Pod, ReadCache, ReadRef, StringTable};
use towline_images::rootfs::Content;

/// Maximum number of entries that are read from each table.
const ENTRIES_MAX: usize = 512;

/// The requirements and the symbol versions of a program or library.
#[derive(Debug, Default)]
pub(crate) struct Elf {
    pub(crate) interpreter: Option<String>,
    pub(crate) libraries: Vec<String>,
    /// `RUNPATH` and `RPATH`, as written.
    pub(crate) search_paths: Vec<String>,
    /// Library and version, such as `libc.so.6` and `GLIBC_2.38`.
    pub(crate) needed_versions: Vec<(String, String)>,
    pub(crate) defined_versions: Vec<String>,
}

/// Parses a file. A malformed one yields the information before the fault.
pub(crate) fn parse(content: &Content) -> Elf {
    let mut parsed = Elf::default();
    let _ = read(content, &mut parsed);
    parsed
}

/// Reads the segments, as the loader does. A file need not have section headers.
fn read(content: &Content, parsed: &mut Elf) -> Option<()> {
    let data = &ReadCache::new(content.reader());
    let header = FileHeader64::<Endianness>::parse(data).ok()?;
    let endian = header.endian().ok()?;
    let segments = header.program_headers(endian, data).ok()?;
    let segments = &segments[..segments.len().min(ENTRIES_MAX)];
    let mut short_segments = segments.iter().filter(|segment| segment.p_filesz(endian) <= 4096);
    let interpreter = short_segments.find_map(|segment| segment.interpreter(endian, data).ok()?);
    parsed.interpreter = interpreter.map(text);

    let dynamic = segments.iter().find(|segment| segment.p_type(endian) == elf::PT_DYNAMIC)?;
    let size = usize::try_from(dynamic.p_filesz(endian)).ok()?;
    let count = ENTRIES_MAX.min(size / size_of::<Dyn64<Endianness>>());
    let entries: &[Dyn64<Endianness>] = data.read_slice_at(dynamic.p_offset(endian), count).ok()?;
    let entries = entries.split(|entry| entry.tag(endian) == elf::DT_NULL).next()?;

    // The entries give the addresses of the tables in memory, so their positions are looked up.
    let [string_table, needs, definitions] =
        [elf::DT_STRTAB, elf::DT_VERNEED, elf::DT_VERDEF].map(|tag| {
            let address = entries.iter().find(|entry| entry.tag(endian) == tag)?.val(endian);
            position_of(address, segments, endian)
        });
    let strings = StringTable::lazy(data, string_table?, data.len().ok()?);

    for entry in entries {
        let list = match entry.tag(endian) {
            elf::DT_NEEDED => &mut parsed.libraries,
            elf::DT_RUNPATH | elf::DT_RPATH => &mut parsed.search_paths,
            _ => continue,
        };
        list.push(text(strings.get(entry.val32(endian)?).ok()?));
    }

    for (position, need) in linked_list(data, needs, |need: &Verneed<_>| need.vn_next.get(endian)) {
        let library = text(strings.get(need.vn_file.get(endian)).ok()?);
        let first = position.checked_add(need.vn_aux.get(endian).into());
        let versions =
            linked_list(data, first, |version: &Vernaux<_>| version.vna_next.get(endian));
        for (_, version) in versions.take(ENTRIES_MAX - parsed.needed_versions.len()) {
            let version = text(strings.get(version.vna_name.get(endian)).ok()?);
            parsed.needed_versions.push((library.clone(), version));
        }
    }

    for (position, definition) in
        linked_list(data, definitions, |definition: &Verdef<_>| definition.vd_next.get(endian))
    {
        let name: &Verdaux<_> =
            data.read_at(position + u64::from(definition.vd_aux.get(endian))).ok()?;
        parsed.defined_versions.push(text(strings.get(name.vda_name.get(endian)).ok()?));
    }
    Some(())
}

/// Returns the position in the file of an address in one of the loaded segments.
fn position_of(
    address: u64,
    segments: &[ProgramHeader64<Endianness>],
    endian: Endianness,
) -> Option<u64> {
    for segment in segments {
        if segment.p_type(endian) == elf::PT_LOAD
            && let Some(offset) = address.checked_sub(segment.p_vaddr(endian))
            && offset < segment.p_filesz(endian)
            && let Some(position) = segment.p_offset(endian).checked_add(offset)
        {
            return Some(position);
        }
    }
    None
}

/// Iterates over records and their positions. Each record has the distance to the next, or else 0.
fn linked_list<'a, T: Pod>(
    data: impl ReadRef<'a>,
    first: Option<u64>,
    distance: impl Fn(&T) -> u32,
) -> impl Iterator<Item = (u64, &'a T)> {
    let first = first.and_then(|position| record_at(data, position));
    let records = std::iter::successors(first, move |(position, record)| {
        record_at(data, position + u64::from(NonZero::new(distance(record))?.get()))
    });
    records.take(ENTRIES_MAX)
}

fn record_at<'a, T: Pod>(data: impl ReadRef<'a>, position: u64) -> Option<(u64, &'a T)> {
    Some((position, data.read_at(position).ok()?))
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Fuzz entry point: parses arbitrary bytes as an ELF file.
pub fn fuzz(bytes: &[u8]) {
    let parsed = parse(&bytes.to_vec().into());
    assert!(parsed.libraries.len() + parsed.search_paths.len() <= ENTRIES_MAX);
    assert!(parsed.needed_versions.len().max(parsed.defined_versions.len()) <= ENTRIES_MAX);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_names_its_loader_and_libraries() {
        let mut bytes = std::fs::read("/usr/bin/env").unwrap();
        let found = parse(&bytes.clone().into());
        assert!(found.interpreter.unwrap().contains("ld-"));
        assert!(found.libraries.iter().any(|name| name.starts_with("libc.")));
        bytes.truncate(100);
        assert!(parse(&bytes.into()).libraries.is_empty());
    }

    #[test]
    fn files_without_sections_yield_what_readelf_finds_in_the_sections() {
        for path in ["/usr/bin/env", "/usr/bin/tar", "/lib64/ld-linux-x86-64.so.2"] {
            let mut bytes = std::fs::read(path).unwrap();
            // These are the position, the size, the count and the string table of the sections.
            bytes[0x28..0x30].fill(0);
            bytes[0x3a..0x40].fill(0);
            let found = parse(&bytes.into());

            let mut readelf = std::process::Command::new("readelf");
            let output = readelf.env("LC_ALL", "C").args(["-dV", path]).output().unwrap();
            let listing = text(&output.stdout);
            let values = |label: &str| -> Vec<&str> {
                let rests = listing.split(label).skip(1);
                rests.filter_map(|rest| rest.split([']', ' ', '\n']).next()).collect()
            };
            assert_eq!(found.libraries, values("Shared library: ["), "{path}");
            let needed = found.needed_versions.iter().map(|(_, version)| version);
            let versions: Vec<_> = found.defined_versions.iter().chain(needed).collect();
            assert!(!versions.is_empty());
            assert_eq!(versions, values("Name: "), "{path}");
        }
    }
}
