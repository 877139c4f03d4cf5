//! Reads the dynamic linking information of a 64-bit ELF file.

use std::num::NonZero;

use object::elf::{self, Dyn64, FileHeader64, Verdaux, Verdef, Vernaux, Verneed};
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
    let mut found = Elf::default();
    let _ = read(content, &mut found);
    found
}

/// Reads the segments, as the loader does. A file need not have section headers.
fn read(content: &Content, found: &mut Elf) -> Option<()> {
    let data = &ReadCache::new(content.reader());
    let header = FileHeader64::<Endianness>::parse(data).ok()?;
    let endian = header.endian().ok()?;
    let segments = header.program_headers(endian, data).ok()?;
    let segments = &segments[..segments.len().min(ENTRIES_MAX)];
    let mut short_segments = segments.iter().filter(|segment| segment.p_filesz(endian) <= 4096);
    let interpreter = short_segments.find_map(|segment| segment.interpreter(endian, data).ok()?);
    found.interpreter = interpreter.map(text);

    let dynamic = segments.iter().find(|segment| segment.p_type(endian) == elf::PT_DYNAMIC)?;
    let size = usize::try_from(dynamic.p_filesz(endian)).ok()?;
    let count = ENTRIES_MAX.min(size / size_of::<Dyn64<Endianness>>());
    let entries: &[Dyn64<Endianness>] = data.read_slice_at(dynamic.p_offset(endian), count).ok()?;
    let entries = entries.split(|entry| entry.tag(endian) == elf::DT_NULL).next()?;
    // Returns the position in the file of the table whose address an entry holds.
    let position_of = |tag| {
        let address = entries.iter().find(|entry| entry.tag(endian) == tag)?.val(endian);
        let mut loaded = segments.iter().filter(|segment| segment.p_type(endian) == elf::PT_LOAD);
        loaded.find_map(|segment| {
            let offset = address.checked_sub(segment.p_vaddr(endian))?;
            segment
                .p_offset(endian)
                .checked_add(offset)
                .filter(|_| offset < segment.p_filesz(endian))
        })
    };
    let strings = StringTable::lazy(data, position_of(elf::DT_STRTAB)?, data.len().ok()?);
    let string = |offset: u32| strings.get(offset).ok().map(text);

    for entry in entries {
        let list = match entry.tag(endian) {
            elf::DT_NEEDED => &mut found.libraries,
            elf::DT_RUNPATH | elf::DT_RPATH => &mut found.search_paths,
            _ => continue,
        };
        list.push(string(entry.val32(endian)?)?);
    }
    let next_need = |need: &Verneed<_>| need.vn_next.get(endian);
    for (position, need) in linked_list(data, position_of(elf::DT_VERNEED), next_need) {
        let library = string(need.vn_file.get(endian))?;
        let first = position.checked_add(need.vn_aux.get(endian).into());
        let versions =
            linked_list(data, first, |version: &Vernaux<_>| version.vna_next.get(endian));
        for (_, version) in versions.take(ENTRIES_MAX - found.needed_versions.len()) {
            found.needed_versions.push((library.clone(), string(version.vna_name.get(endian))?));
        }
    }
    let next_definition = |definition: &Verdef<_>| definition.vd_next.get(endian);
    for (position, definition) in linked_list(data, position_of(elf::DT_VERDEF), next_definition) {
        let name: &Verdaux<_> =
            data.read_at(position + u64::from(definition.vd_aux.get(endian))).ok()?;
        found.defined_versions.push(string(name.vda_name.get(endian))?);
    }
    Some(())
}

/// Iterates over records and their positions. Each record has the distance to the next, or else 0.
fn linked_list<'a, T: Pod>(
    data: impl ReadRef<'a>,
    first: Option<u64>,
    distance: impl Fn(&T) -> u32,
) -> impl Iterator<Item = (u64, &'a T)> {
    let read = move |position| Some((position, data.read_at::<T>(position).ok()?));
    let records = std::iter::successors(first.and_then(read), move |(position, record)| {
        read(position + u64::from(NonZero::new(distance(record))?.get()))
    });
    records.take(ENTRIES_MAX)
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Fuzz entry point: parses arbitrary bytes as an ELF file.
pub fn fuzz(bytes: &[u8]) {
    let found = parse(&bytes.to_vec().into());
    assert!(found.libraries.len() + found.search_paths.len() <= ENTRIES_MAX);
    assert!(found.needed_versions.len().max(found.defined_versions.len()) <= ENTRIES_MAX);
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
