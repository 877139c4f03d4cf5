//! Lists the tables and keys that a type accepts.
//!
//! A derived `Deserialize` passes its keys to the deserializer. [`Probe`] is a deserializer that
//! leads the type along one path, and returns what the type asks for there as an error.

use serde::de::value::StrDeserializer;
use serde::de::{self, DeserializeOwned, DeserializeSeed, Deserializer, Visitor};

/// Maximum nesting of tables, which ends the search in a recursive type.
const DEPTH_MAX: usize = 6;
/// The step into a table whose keys the user chooses, as in `[services.NAME]`.
const ANY_NAME: &str = "NAME";

/// A table with a fixed set of keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Table {
    path: Vec<&'static str>,
    is_in_list: bool,
    pub(super) keys: &'static [&'static str],
}

impl Table {
    /// Returns whether these keys of a document lead to this table.
    pub(super) fn is_at(&self, path: &[&str]) -> bool {
        self.path.len() == path.len()
            && self.path.iter().zip(path).all(|(step, key)| *step == ANY_NAME || step == key)
    }

    pub(super) fn depth(&self) -> usize {
        self.path.len()
    }

    /// Returns where the table's keys are written, as a phrase that follows "belongs".
    pub(super) fn place(&self) -> String {
        match self.path.join(".") {
            name if name.is_empty() => "at the top of the file, above the first table".to_owned(),
            name if self.is_in_list => format!("under `[[{name}]]`"),
            name => format!("under `[{name}]`"),
        }
    }

    /// Returns the dotted name of a key, if it has one.
    pub(super) fn dotted(&self, key: &str) -> Option<String> {
        (!self.path.is_empty() && !self.is_in_list)
            .then(|| format!("{}.{key}", self.path.join(".")))
    }
}

/// Returns all tables of a type, outermost first.
pub(super) fn tables<T: DeserializeOwned>() -> Vec<Table> {
    let mut tables = Vec::new();
    let mut paths = vec![Vec::new()];
    for _ in 0..DEPTH_MAX {
        for path in std::mem::take(&mut paths) {
            let below = |step: &&'static str| [path.as_slice(), &[*step]].concat();
            match T::deserialize(Probe(&path)) {
                Err(Found::Table { keys, is_in_list }) => {
                    paths.extend(keys.iter().map(below));
                    tables.push(Table { path, is_in_list, keys });
                }
                Err(Found::Map) => paths.push(below(&ANY_NAME)),
                Err(Found::Value) | Ok(_) => {}
            }
        }
    }
    tables
}

/// What a type expects at the end of a path.
#[derive(Debug, thiserror::Error)]
#[error("{self:?}")]
enum Found {
    Table { keys: &'static [&'static str], is_in_list: bool },
    Map,
    Value,
}

impl de::Error for Found {
    fn custom<T: std::fmt::Display>(_: T) -> Self {
        Self::Value
    }
}

/// The rest of a path.
#[derive(Clone, Copy)]
struct Probe<'a>(&'a [&'static str]);

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Found;

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        keys: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Found> {
        match self.0 {
            // The `toml` crate passes positions and dates as structs with such names.
            _ if name.starts_with('$') => Err(Found::Value),
            [] => Err(Found::Table { keys, is_in_list: false }),
            _ => visitor.visit_map(self),
        }
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Found> {
        if self.0.is_empty() { Err(Found::Map) } else { visitor.visit_map(self) }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Found> {
        visitor.visit_seq(self).map_err(|found| match found {
            Found::Table { keys, .. } if self.0.is_empty() => {
                Found::Table { keys, is_in_list: true }
            }
            other => other,
        })
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Found> {
        visitor.visit_some(self)
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Found> {
        Err(Found::Value)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit
        unit_struct newtype_struct tuple tuple_struct enum identifier ignored_any
    }
}

impl<'de> de::MapAccess<'de> for Probe<'_> {
    type Error = Found;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, Found> {
        let (key, rest) = self.0.split_first().ok_or(Found::Value)?;
        self.0 = rest;
        seed.deserialize(StrDeserializer::new(key)).map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Found> {
        seed.deserialize(*self).and(Err(Found::Value))
    }
}

impl<'de> de::SeqAccess<'de> for Probe<'_> {
    type Error = Found;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Found> {
        seed.deserialize(*self).and(Err(Found::Value))
    }
}
