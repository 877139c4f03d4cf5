//! Reads the escapes of JSON, URIs and HTML, in any mixture and nested in each other.
//!
//! A text does not say how it was encoded: `%41` is one character or three. So each byte leads to
//! every [`Reading`] that is possible, and the caller follows them all.

/// Maximum number of escapes that are open at once, and so of encodings that are always undone.
const MAX_NESTING: usize = 4;
/// Maximum length of the name of an HTML character reference.
const MAX_NAME: u8 = 32;

/// HTML's names of ASCII characters, with their final semicolons.
#[rustfmt::skip]
const NAMES: [(&str, u8); 45] = [
    ("amp;", b'&'), ("AMP;", b'&'), ("apos;", b'\''), ("ast;", b'*'), ("bsol;", b'\\'),
    ("colon;", b':'), ("comma;", b','), ("commat;", b'@'), ("DiacriticalGrave;", b'`'),
    ("dollar;", b'$'), ("equals;", b'='), ("excl;", b'!'), ("grave;", b'`'), ("gt;", b'>'),
    ("GT;", b'>'), ("Hat;", b'^'), ("lbrace;", b'{'), ("lbrack;", b'['), ("lcub;", b'{'),
    ("lowbar;", b'_'), ("lpar;", b'('), ("lsqb;", b'['), ("lt;", b'<'), ("LT;", b'<'),
    ("midast;", b'*'), ("NewLine;", b'\n'), ("num;", b'#'), ("percnt;", b'%'), ("period;", b'.'),
    ("plus;", b'+'), ("quest;", b'?'), ("quot;", b'"'), ("QUOT;", b'"'), ("rbrace;", b'}'),
    ("rbrack;", b']'), ("rcub;", b'}'), ("rpar;", b')'), ("rsqb;", b']'), ("semi;", b';'),
    ("sol;", b'/'), ("Tab;", b'\t'), ("UnderBar;", b'_'), ("verbar;", b'|'), ("vert;", b'|'),
    ("VerticalLine;", b'|'),
];

/// The meaning of a byte or of a complete escape.
#[derive(Clone, Copy)]
pub(crate) enum Unit {
    Byte(u8),
    /// A code point outside ASCII, or one half of a surrogate pair.
    CodePoint(u32),
    /// An HTML reference with any other name, such as `&eacute;`.
    Named,
}

impl Unit {
    fn from_code_point(code: u32) -> Self {
        u8::try_from(code).ok().filter(u8::is_ascii).map_or(Self::CodePoint(code), Self::Byte)
    }

    /// Returns the offset after this unit, if `text` has it at `offset`.
    pub(crate) fn find_at(self, text: &[u8], offset: usize) -> Option<usize> {
        let length = match self {
            // A query has `+` for a space, and a server that decodes it twice has the reverse.
            Self::Byte(b' ' | b'+') => matches!(text.get(offset)?, b' ' | b'+').then_some(1),
            Self::Byte(byte) => (*text.get(offset)? == byte).then_some(1),
            // Each half of a surrogate pair stands for two of the character's four bytes.
            Self::CodePoint(code @ 0xd800..0xdc00) => {
                (surrogate_at(text, offset, 0)? == code).then_some(2)
            }
            Self::CodePoint(code @ 0xdc00..0xe000) => {
                (surrogate_at(text, offset.checked_sub(2)?, 1)? == code).then_some(2)
            }
            Self::CodePoint(code) => character_at(text, offset)
                .filter(|actual| u32::from(*actual) == code)
                .map(char::len_utf8),
            Self::Named => {
                character_at(text, offset).filter(|actual| !actual.is_ascii()).map(char::len_utf8)
            }
        };
        Some(offset + length?)
    }
}

/// Decodes the UTF-8 character that starts at an offset.
fn character_at(text: &[u8], offset: usize) -> Option<char> {
    let bytes = text.get(offset..text.len().min(offset + 4))?;
    bytes.utf8_chunks().next()?.valid().chars().next()
}

/// Returns one half of the UTF-16 form of the character that starts at an offset.
fn surrogate_at(text: &[u8], offset: usize, half: usize) -> Option<u32> {
    character_at(text, offset)?.encode_utf16(&mut [0; 2]).get(half).copied().map(u32::from)
}

/// Returns whether a byte can be the first of an escape.
pub(crate) fn starts_escape(byte: u8) -> bool {
    Escape::started_by(byte).is_some()
}

/// One way to read the next byte.
pub(crate) enum Reading {
    /// It is part of these escapes, which have not ended.
    Open(OpenEscapes),
    Complete(Unit),
}

/// The escapes that have begun, outermost first. Each spells one character of the one before it.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct OpenEscapes {
    depth: u8,
    escapes: [Option<Escape>; MAX_NESTING],
}

impl OpenEscapes {
    pub(crate) fn is_empty(&self) -> bool {
        self.depth == 0
    }

    /// Calls `follow` with each reading of the next unit.
    pub(crate) fn read(mut self, unit: Unit, follow: &mut impl FnMut(Reading)) {
        if let Unit::Byte(byte) = unit
            && let Some(escape) = Escape::started_by(byte)
            && usize::from(self.depth) < MAX_NESTING
        {
            follow(Reading::Open(self.with(escape)));
        }

        match (self.pop(), unit) {
            (None, unit) => follow(Reading::Complete(unit)),
            (Some(innermost), Unit::Byte(byte)) => match innermost.read(byte) {
                Some(Step::Open(escape)) => follow(Reading::Open(self.with(escape))),
                Some(Step::Complete(unit)) => self.read(unit, follow),
                None => {}
            },
            (Some(_), Unit::CodePoint(_) | Unit::Named) => {}
        }
    }

    fn with(mut self, escape: Escape) -> Self {
        self.escapes[usize::from(self.depth)] = Some(escape);
        self.depth += 1;
        self
    }

    fn pop(&mut self) -> Option<Escape> {
        self.depth = self.depth.checked_sub(1)?;
        self.escapes[usize::from(self.depth)].take()
    }
}

/// The part of one escape that has been read.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Escape {
    Backslash,
    /// `%` or `\x`, with the first digit.
    Byte(Option<u8>),
    /// `\u`.
    Utf16 {
        digits: u8,
        code: u32,
    },
    Ampersand,
    /// `&#`.
    Hash,
    Number {
        radix: u8,
        code: u32,
    },
    /// The first `length` characters of the name with this index in `NAMES`, or of another name.
    Name {
        index: Option<u8>,
        length: u8,
    },
}

enum Step {
    Open(Escape),
    Complete(Unit),
}

impl Escape {
    fn started_by(byte: u8) -> Option<Self> {
        match byte {
            b'\\' => Some(Self::Backslash),
            b'%' => Some(Self::Byte(None)),
            b'&' => Some(Self::Ampersand),
            _ => None,
        }
    }

    /// Returns `None` if the escape cannot continue with this byte.
    fn read(self, byte: u8) -> Option<Step> {
        Some(match (self, byte) {
            (Self::Backslash, b'u') => Step::Open(Self::Utf16 { digits: 0, code: 0 }),
            (Self::Backslash, b'x') => Step::Open(Self::Byte(None)),
            (Self::Backslash, b'"' | b'\'' | b'/' | b'\\') => complete(byte),
            (Self::Backslash, b'b') => complete(0x08),
            (Self::Backslash, b'f') => complete(0x0c),
            (Self::Backslash, b'n') => complete(b'\n'),
            (Self::Backslash, b'r') => complete(b'\r'),
            (Self::Backslash, b't') => complete(b'\t'),
            (Self::Backslash, _) => return None,
            (Self::Byte(None), _) => Step::Open(Self::Byte(Some(digit(byte, 16)?))),
            (Self::Byte(Some(high)), _) => complete(high * 16 + digit(byte, 16)?),
            (Self::Utf16 { digits: 3, code }, _) => {
                Step::Complete(Unit::from_code_point(append_digit(code, byte, 16)?))
            }
            (Self::Utf16 { digits, code }, _) => {
                Step::Open(Self::Utf16 { digits: digits + 1, code: append_digit(code, byte, 16)? })
            }
            (Self::Ampersand, b'#') => Step::Open(Self::Hash),
            (Self::Ampersand, _) => read_name(Some(0), 0, byte)?,
            (Self::Hash, b'x' | b'X') => Step::Open(Self::Number { radix: 16, code: 0 }),
            (Self::Hash, _) => {
                Step::Open(Self::Number { radix: 10, code: append_digit(0, byte, 10)? })
            }
            (Self::Number { code, .. }, b';') => Step::Complete(Unit::from_code_point(code)),
            (Self::Number { radix, code }, _) => {
                Step::Open(Self::Number { radix, code: append_digit(code, byte, radix)? })
            }
            (Self::Name { index, length }, _) => read_name(index, length, byte)?,
        })
    }
}

/// Returns the step that ends an escape which stands for this byte.
fn complete(byte: u8) -> Step {
    Step::Complete(Unit::Byte(byte))
}

fn digit(byte: u8, radix: u8) -> Option<u8> {
    u8::try_from(char::from(byte).to_digit(radix.into())?).ok()
}

/// Appends a digit to a code point. Returns `None` if the result is beyond Unicode.
fn append_digit(code: u32, byte: u8, radix: u8) -> Option<u32> {
    let code = code * u32::from(radix) + u32::from(digit(byte, radix)?);
    (code <= u32::from(char::MAX)).then_some(code)
}

fn read_name(index: Option<u8>, length: u8, byte: u8) -> Option<Step> {
    let is_end = byte == b';' && length > 0;
    if !(is_end || byte.is_ascii_alphanumeric() && length < MAX_NAME) {
        return None;
    }

    let known = index.and_then(|index| {
        let start = &NAMES[usize::from(index)].0[..usize::from(length)];
        (index..).zip(&NAMES[usize::from(index)..]).find(|(_, (name, _))| {
            name.as_bytes().get(start.len()) == Some(&byte) && name.starts_with(start)
        })
    });

    if is_end {
        return Some(Step::Complete(known.map_or(Unit::Named, |(_, (_, byte))| Unit::Byte(*byte))));
    }
    Some(Step::Open(Escape::Name { index: known.map(|(index, _)| index), length: length + 1 }))
}
