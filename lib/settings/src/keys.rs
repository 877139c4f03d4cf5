//! Explains an unknown key in a TOML file: which key was meant, and in which table it belongs.
//!
//! The known keys come from the type that the file is read into, which must have
//! `#[serde(deny_unknown_fields)]`. There is no second list to keep up to date.

mod layout;

use std::fmt;

use serde::de::{DeserializeOwned, Error as _};
use toml::de::{DeTable, DeValue, Error};

use crate::similar::key_distance;
use layout::Table;

/// Maximum number of characters of a key that a message quotes.
const QUOTED_MAX: usize = 80;

/// Reads a TOML file like [`toml::from_str`], with advice if a key is unknown.
#[doc(hidden)] // internal
pub fn from_toml<T: DeserializeOwned>(text: &str) -> Result<T, Error> {
    toml::from_str(text).map_err(|error| explain::<T>(text, error))
}

/// Adds advice to the error of reading `text` as a `T`, if its cause is an unknown key.
#[doc(hidden)] // internal
pub fn explain<T: DeserializeOwned>(text: &str, error: Error) -> Error {
    match UnknownKey::of::<T>(text, &error) {
        Some(unknown) => Error::custom(format_args!("line {}: {unknown}", unknown.line)),
        None => error,
    }
}

/// A key that its table does not have. It is displayed with advice, and without its line.
#[derive(Debug, Clone, PartialEq, Eq)]
#[doc(hidden)] // internal
pub struct UnknownKey {
    /// The start of the key, without control characters.
    key: String,
    line: usize,
    advice: Advice,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Advice {
    /// A similar key of the same table.
    Misspelt(&'static str),
    /// The same or a similar key, and the other tables that have it.
    Misplaced(&'static str, Vec<Table>),
    /// All keys of the table.
    Known(&'static [&'static str]),
}

impl UnknownKey {
    /// Returns the unknown key that caused the error of reading `text` as a `T`, if one did.
    pub fn of<T: DeserializeOwned>(text: &str, error: &Error) -> Option<Self> {
        let offset = error.span()?.start;
        let document = DeTable::parse(text).ok()?;
        let path = path_at(document.get_ref(), offset)?;
        let (key, parents) = path.split_last()?;

        let tables = layout::tables::<T>();
        let own = tables.iter().find(|table| table.is_at(parents))?;
        if own.keys.contains(key) {
            return None;
        }

        Some(Self {
            key: quote(key),
            line: 1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count(),
            advice: advise(key, own, &tables),
        })
    }

    /// Returns the start of the key as it was written.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Returns the key of the same table that was probably meant.
    pub fn misspells(&self) -> Option<&'static str> {
        match self.advice {
            Advice::Misspelt(meant) => Some(meant),
            Advice::Misplaced(..) | Advice::Known(_) => None,
        }
    }
}

impl fmt::Display for UnknownKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "unknown key `{}`", self.key)?;
        match &self.advice {
            Advice::Misspelt(meant) => write!(formatter, ": did you mean `{meant}`?"),
            Advice::Misplaced(meant, tables) => {
                let places: Vec<String> = tables.iter().map(Table::place).collect();
                let places = places.join(" or ");
                if *meant == self.key {
                    write!(formatter, ": it belongs {places}")?;
                } else {
                    write!(formatter, ": did you mean `{meant}`? It belongs {places}")?;
                }

                if let [only] = tables.as_slice()
                    && let Some(dotted) = only.dotted(meant)
                {
                    write!(formatter, " (`{dotted}`)")?;
                }
                Ok(())
            }
            Advice::Known(keys) => write!(formatter, " (known: {})", keys.join(", ")),
        }
    }
}

/// Picks the most similar key of any table. Of equally similar ones, that of the same table wins,
/// and then the least nested.
fn advise(key: &str, own: &Table, tables: &[Table]) -> Advice {
    let all = tables.iter().flat_map(|table| table.keys.iter().map(move |known| (table, *known)));
    let ranked: Vec<_> = all
        .filter_map(|(table, known)| {
            let rank = (key_distance(key, known)?, table != own, table.depth());
            Some((rank, known, table))
        })
        .collect();

    match ranked.iter().min_by_key(|(rank, ..)| *rank) {
        None => Advice::Known(own.keys),
        Some((_, meant, table)) if *table == own => Advice::Misspelt(meant),
        Some((best, meant, _)) => {
            let equal = ranked.iter().filter(|(rank, known, _)| rank == best && known == meant);
            Advice::Misplaced(meant, equal.map(|(.., table)| (*table).clone()).collect())
        }
    }
}

/// Returns the keys that lead to the key at a byte offset, and that key. Lists add no step.
fn path_at<'a>(table: &'a DeTable<'_>, offset: usize) -> Option<Vec<&'a str>> {
    table.iter().find_map(|(key, value)| {
        let mut path =
            if key.span().start == offset { Vec::new() } else { path_in(value.get_ref(), offset)? };
        path.insert(0, &**key.get_ref());
        Some(path)
    })
}

fn path_in<'a>(value: &'a DeValue<'_>, offset: usize) -> Option<Vec<&'a str>> {
    match value {
        DeValue::Table(table) => path_at(table, offset),
        DeValue::Array(items) => items.iter().find_map(|item| path_in(item.get_ref(), offset)),
        _ => None,
    }
}

fn quote(key: &str) -> String {
    let mut characters =
        key.chars().map(|character| if character.is_control() { '?' } else { character });
    let mut start: String = characters.by_ref().take(QUOTED_MAX).collect();
    if characters.next().is_some() {
        start.push('…');
    }
    start
}
