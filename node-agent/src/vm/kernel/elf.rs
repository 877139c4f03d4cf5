//! Reads the few facts that are needed from the ELF files of a kernel, its modules and drivers.

pub(super) const MAGIC: &[u8] = b"\x7fELF";
/// The start of a 64-bit little-endian ELF file.
const MAGIC_64: &[u8] = b"\x7fELF\x02\x01";
const EM_X86_64: usize = 62;
const PT_NOTE: usize = 4;
const DT_SONAME: usize = 14;
/// Maximum segments that are searched for notes. A kernel has about five.
const SEGMENTS_MAX: usize = 64;
/// The note with the address of the PVH entry point.
const XEN_ELFNOTE_PHYS32_ENTRY: usize = 18;
/// The start of the text in `/proc/version`.
const BANNER: &[u8] = b"Linux version ";
/// Maximum length of `uname -r`.
const RELEASE_MAX: usize = 64;

/// Returns whether these bytes start an ELF file for x86-64.
pub(crate) fn is_x86_64(elf: &[u8]) -> bool {
    elf.starts_with(MAGIC_64) && read(elf, 0x12, 2) == Some(EM_X86_64)
}

/// Returns the `uname -r` of an x86-64 kernel. It is safe to use as a file name.
pub(super) fn release(vmlinux: &[u8]) -> Option<&str> {
    if !is_x86_64(vmlinux) {
        return None;
    }
    memchr::memmem::find_iter(vmlinux, BANNER).find_map(|at| {
        let rest = &vmlinux[at + BANNER.len()..];
        let len = rest.iter().take(RELEASE_MAX + 1).position(|&byte| byte == b' ')?;
        let release = str::from_utf8(&rest[..len]).ok()?;
        let is_plain = release.chars().all(|c| c.is_ascii_alphanumeric() || "._-+~".contains(c));
        (is_plain && release.starts_with(|c: char| c.is_ascii_digit())).then_some(release)
    })
}

/// Returns whether a kernel has a PVH entry point, through which both VMMs start it.
pub(super) fn has_pvh_entry(elf: &[u8]) -> bool {
    let count = read(elf, 0x38, 2).unwrap_or(0).min(SEGMENTS_MAX);
    (0..count)
        .filter_map(|number| note_segment(elf, number))
        .any(|notes| find_pvh_note(notes).is_some())
}

/// Returns the content of a segment, if it holds notes.
fn note_segment(elf: &[u8], number: usize) -> Option<&[u8]> {
    let at = read(elf, 0x20, 8)?.checked_add(number * read(elf, 0x36, 2)?)?;
    if read(elf, at, 4)? != PT_NOTE {
        return None;
    }
    elf.get(read(elf, at + 0x08, 8)?..)?.get(..read(elf, at + 0x20, 8)?)
}

fn find_pvh_note(mut notes: &[u8]) -> Option<()> {
    loop {
        let name = read(notes, 0, 4)?;
        let value = read(notes, 4, 4)?;
        let kind = read(notes, 8, 4)?;
        if kind == XEN_ELFNOTE_PHYS32_ENTRY && notes.get(12..12 + name)? == b"Xen\0" {
            return Some(());
        }
        notes = notes.get(12 + name.next_multiple_of(4) + value.next_multiple_of(4)..)?;
    }
}

/// Returns the names of the modules that a module needs, or `None` if it has no `.modinfo`.
pub(crate) fn dependencies(module: &[u8]) -> Option<Vec<String>> {
    section(module, ".modinfo")?;
    let names = modinfo(module, "depends").unwrap_or_default().replace('-', "_");
    Some(names.split(',').filter(|name| !name.is_empty()).map(str::to_owned).collect())
}

/// Returns a field of a module's `.modinfo`.
pub(crate) fn modinfo<'a>(module: &'a [u8], key: &str) -> Option<&'a str> {
    let mut lines = section(module, ".modinfo")?.split(|&byte| byte == 0);
    lines.find_map(|line| str::from_utf8(line).ok()?.strip_prefix(key)?.strip_prefix('='))
}

/// Returns the name by which programs load a shared library.
pub(crate) fn soname(library: &[u8]) -> Option<&str> {
    let mut entries = section(library, ".dynamic")?.chunks(16);
    let entry = entries.find(|entry| read(entry, 0, 8) == Some(DT_SONAME))?;
    string(section(library, ".dynstr")?.get(read(entry, 8, 8)?..)?)
}

/// Returns the text before the first NUL.
pub(crate) fn string(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes.split(|&byte| byte == 0).next()?).ok()
}

/// Returns a section of a 64-bit little-endian ELF file.
pub(crate) fn section<'a>(elf: &'a [u8], wanted: &str) -> Option<&'a [u8]> {
    if !elf.starts_with(MAGIC_64) {
        return None;
    }

    let table = read(elf, 0x28, 8)?;
    let size = read(elf, 0x3a, 2)?;
    let count = read(elf, 0x3c, 2)?;

    // One of the sections holds the names of all of them.
    let names_number = read(elf, 0x3e, 2)?;
    let names = section_content(elf, table.checked_add(names_number.checked_mul(size)?)?)?;

    for number in 0..count {
        let at = table.checked_add(number.checked_mul(size)?)?;
        let name = names.get(read(elf, at, 4)?..)?;
        if name.strip_prefix(wanted.as_bytes()).is_some_and(|rest| rest.starts_with(b"\0")) {
            return section_content(elf, at);
        }
    }
    None
}

/// Returns the content of the section whose header is at this offset.
fn section_content(elf: &[u8], header: usize) -> Option<&[u8]> {
    let start = read(elf, header.checked_add(0x18)?, 8)?;
    let len = read(elf, header.checked_add(0x20)?, 8)?;
    elf.get(start..start.checked_add(len)?)
}

fn read(bytes: &[u8], at: usize, len: usize) -> Option<usize> {
    let field = bytes.get(at..at.checked_add(len)?)?;
    let number = field.iter().rev().fold(0u64, |number, &byte| number << 8 | u64::from(byte));
    usize::try_from(number).ok()
}
