//! Reads the dynamic linking information of a 64-bit ELF file.

use object::elf::{self, FileHeader64};
use object::read::elf::{FileHeader as _, ProgramHeader as _};
use object::{Endianness, ReadCache};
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

fn read(content: &Content, found: &mut Elf) -> object::Result<()> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let cache = ReadCache::new(content.reader());
    let data = &cache;
    let header = FileHeader64::<Endianness>::parse(data)?;
    let endian = header.endian()?;
    for segment in header.program_headers(endian, data)?.iter().take(ENTRIES_MAX) {
        if found.interpreter.is_none() && segment.p_filesz(endian) <= 4096 {
            found.interpreter = segment.interpreter(endian, data)?.map(text);
        }
    }
    let sections = header.sections(endian, data)?;
    let table = sections.dynamic_table(endian, data)?;
    for entry in table.iter().take(ENTRIES_MAX) {
        if entry.tag == elf::DT_NEEDED {
            found.libraries.push(text(table.string(entry)?));
        } else if entry.tag == elf::DT_RUNPATH || entry.tag == elf::DT_RPATH {
            found.search_paths.push(text(table.string(entry)?));
        }
    }
    if let Some((needs, link)) = sections.gnu_verneed(endian, data)? {
        let strings = sections.strings(endian, data, link)?;
        for need in needs.take(ENTRIES_MAX) {
            let (need, versions) = need?;
            let library = text(need.file(endian, strings)?);
            for version in versions.take(ENTRIES_MAX - found.needed_versions.len()) {
                let version = text(version?.name(endian, strings)?);
                found.needed_versions.push((library.clone(), version));
            }
        }
    }
    if let Some((definitions, link)) = sections.gnu_verdef(endian, data)? {
        let strings = sections.strings(endian, data, link)?;
        for definition in definitions.take(ENTRIES_MAX) {
            if let Some(name) = definition?.1.next()? {
                found.defined_versions.push(text(name.name(endian, strings)?));
            }
        }
    }
    Ok(())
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
}
