//! Reads the layout of structures and the ids of functions from the kernel's BPF Type Format.

use std::collections::HashMap;
use std::io;

const MAGIC: u32 = 0xeb9f;
/// The length of a type's fixed part, and of each member of a structure.
const TYPE_LEN: usize = 12;
const STRUCT: u32 = 4;
const UNION: u32 = 5;
const FUNCTION: u32 = 12;

/// The types of one kernel.
#[derive(Debug)]
pub(super) struct Btf<'a> {
    types: &'a [u8],
    names: &'a [u8],
    /// The position of each type. Ids start at 1.
    positions: Vec<usize>,
    /// The ids of the structures, by name. Files of the kernel may use one name for different ones.
    structs: HashMap<&'a [u8], Vec<u32>>,
    /// The position of each function's name, and its id.
    functions: Vec<(u32, u32)>,
}

/// A function of the kernel.
#[derive(Debug, Clone, Copy)]
pub(super) struct Function {
    pub(super) id: u32,
    pub(super) arguments: i16,
}

/// The fixed part of a type.
struct Type {
    name: u32,
    kind: u32,
    count: usize,
    size_or_type: u32,
    /// The position of the part that depends on the kind.
    rest: usize,
}

fn word(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

/// Returns the section whose offset and length are at position `at` of the header.
fn section(bytes: &[u8], at: usize) -> Option<&[u8]> {
    let body = bytes.get(word(bytes, 4)? as usize..)?;
    body.get(word(bytes, at)? as usize..)?.get(..word(bytes, at + 4)? as usize)
}

impl<'a> Btf<'a> {
    pub(super) fn parse(bytes: &'a [u8]) -> Option<Self> {
        if word(bytes, 0)? & 0xffff != MAGIC {
            return None;
        }

        let mut btf = Self {
            types: section(bytes, 8)?,
            names: section(bytes, 16)?,
            positions: Vec::new(),
            structs: HashMap::new(),
            functions: Vec::new(),
        };

        // Types differ in length, so their positions are only known after a pass over all of them.
        let mut at = 0;
        while at < btf.types.len() {
            btf.positions.push(at);
            let id = u32::try_from(btf.positions.len()).ok()?;
            let entry = btf.get(id)?;
            match entry.kind {
                STRUCT if entry.name != 0 => {
                    let name = btf.name(entry.name)?;
                    btf.structs.entry(name).or_default().push(id);
                }
                FUNCTION => btf.functions.push((entry.name, id)),
                _ => {}
            }

            // The numbers are those of BTF_KIND_* in the kernel's btf.h.
            at = entry.rest
                + match entry.kind {
                    1 | 14 | 17 => 4,
                    3 => 12,
                    STRUCT | UNION | 15 | 19 => 12 * entry.count,
                    6 | 13 => 8 * entry.count,
                    2 | 7..=12 | 16 | 18 => 0,
                    _ => return None,
                };
        }
        Some(btf)
    }

    /// Returns the offset in bytes of a member, given as `structure.member`.
    pub(super) fn offset(&self, path: &str) -> io::Result<i32> {
        self.find_offset(path).ok_or_else(|| missing(path))
    }

    fn find_offset(&self, path: &str) -> Option<i32> {
        let (name, member) = path.split_once('.')?;
        let ids = self.structs.get(name.as_bytes())?;
        i32::try_from(ids.iter().find_map(|id| self.member(*id, member))? / 8).ok()
    }

    /// Returns the size of a structure in bytes.
    pub(super) fn size(&self, name: &str) -> io::Result<i32> {
        let entry = self.structs.get(name.as_bytes()).and_then(|ids| self.get(*ids.first()?));
        entry.and_then(|it| i32::try_from(it.size_or_type).ok()).ok_or_else(|| missing(name))
    }

    pub(super) fn function(&self, name: &str) -> io::Result<Function> {
        self.find_function(name).ok_or_else(|| missing(name))
    }

    fn find_function(&self, name: &str) -> Option<Function> {
        let wanted = [name.as_bytes(), b"\0"].concat();
        let (_, id) = *self.functions.iter().find(|(at, _)| {
            self.names.get(*at as usize..).is_some_and(|names| names.starts_with(&wanted))
        })?;

        let prototype = self.get(self.get(id)?.size_or_type)?;
        Some(Function { id, arguments: i16::try_from(prototype.count).ok()? })
    }

    /// Returns a member's offset in bits, looking into anonymous members too.
    fn member(&self, id: u32, wanted: &str) -> Option<u32> {
        let parent = self.get(id).filter(|it| matches!(it.kind, STRUCT | UNION))?;
        (0..parent.count).find_map(|index| {
            // A member is three words: its name, its type and its offset. The top byte of the offset
            // may be the width of a bit field.
            let at = parent.rest + TYPE_LEN * index;
            let bits = word(self.types, at + 8)? & 0xff_ffff;
            match self.name(word(self.types, at)?)? {
                b"" => Some(bits + self.member(word(self.types, at + 4)?, wanted)?),
                name => (name == wanted.as_bytes()).then_some(bits),
            }
        })
    }

    fn get(&self, id: u32) -> Option<Type> {
        let at = *self.positions.get((id as usize).checked_sub(1)?)?;
        let info = word(self.types, at + 4)?;
        Some(Type {
            name: word(self.types, at)?,
            kind: (info >> 24) & 0x1f,
            count: (info & 0xffff) as usize,
            size_or_type: word(self.types, at + 8)?,
            rest: at + TYPE_LEN,
        })
    }

    fn name(&self, at: u32) -> Option<&'a [u8]> {
        self.names.get(at as usize..)?.split(|byte| *byte == 0).next()
    }
}

/// The id of the function in [`one_function`].
pub(super) const ONE_FUNCTION: u32 = 3;

/// Returns the type information of `static int f(void)`.
pub(super) fn one_function() -> Vec<u8> {
    let header = [MAGIC | (1 << 16), 24, 0, 40, 40, 7];
    let int = [1, 1 << 24, 4, 32];
    let prototype = [0, 13 << 24, 1];
    let words = [&header[..], &int, &prototype, &[5, FUNCTION << 24, 2]].concat();
    words.iter().flat_map(|word| word.to_le_bytes()).chain(*b"\0int\0f\0").collect()
}

fn missing(name: &str) -> io::Error {
    io::Error::other(format!("the kernel has no `{name}`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_found_inside_an_anonymous_union_and_a_cut_file_is_refused() {
        let names = b"\0file\0mode\0open\0";
        let union = [0, (UNION << 24) | 1, 8, 6, 0, 32];
        let file = [1, (STRUCT << 24) | 1, 24, 0, 1, 128];
        let types = [union, file, [0, 13 << 24, 0, 11, FUNCTION << 24, 3]].concat();
        let header = [MAGIC | (1 << 16), 24, 0, 72, 72, 16];
        let mut bytes: Vec<u8> =
            header.iter().chain(&types).flat_map(|it| it.to_le_bytes()).collect();
        bytes.extend(names);
        let btf = Btf::parse(&bytes).unwrap();
        assert_eq!((btf.offset("file.mode").unwrap(), btf.size("file").unwrap()), (20, 24));
        assert_eq!(btf.function("open").unwrap().id, 4);
        assert!(btf.offset("file.flags").is_err() && btf.function("ope").is_err());
        assert!((0..bytes.len()).all(|len| Btf::parse(&bytes[..len]).is_none()));
    }
}
