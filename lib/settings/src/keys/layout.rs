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
        if self.path.is_empty() || self.is_in_list {
            return None;
        }
        Some(format!("{}.{key}", self.path.join(".")))
    }
}

/// Returns all tables of a type, outermost first.
pub(super) fn tables<T: DeserializeOwned>() -> Vec<Table> {
    let mut tables = Vec::new();
    let mut paths = vec![Vec::new()];
    for _ in 0..DEPTH_MAX {
        for path in std::mem::take(&mut paths) {
            match T::deserialize(Probe(&path)) {
                Err(Expected::Table { keys, is_in_list }) => {
                    paths.extend(keys.iter().map(|key| with_step(&path, key)));
                    tables.push(Table { path, is_in_list, keys });
                }
                Err(Expected::Map) => paths.push(with_step(&path, ANY_NAME)),
                Err(Expected::Value) | Ok(_) => {}
            }
        }
    }
    tables
}

fn with_step(path: &[&'static str], step: &'static str) -> Vec<&'static str> {
    [path, &[step]].concat()
}

/// The kind of value that a type expects at the end of a path.
#[derive(Debug, thiserror::Error)]
#[error("{self:?}")]
enum Expected {
    Table { keys: &'static [&'static str], is_in_list: bool },
    Map,
    Value,
}

impl de::Error for Expected {
    fn custom<T: std::fmt::Display>(_: T) -> Self {
        Self::Value
    }
}

/// The rest of a path.
#[derive(Clone, Copy)]
struct Probe<'a>(&'a [&'static str]);

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Expected;

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        keys: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Expected> {
        match self.0 {
            // The `toml` crate passes positions and dates as structs with such names.
            _ if name.starts_with('$') => Err(Expected::Value),
            [] => Err(Expected::Table { keys, is_in_list: false }),
            _ => visitor.visit_map(self),
        }
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Expected> {
        if self.0.is_empty() { Err(Expected::Map) } else { visitor.visit_map(self) }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Expected> {
        visitor.visit_seq(self).map_err(|expected| match expected {
            Expected::Table { keys, .. } if self.0.is_empty() => {
                Expected::Table { keys, is_in_list: true }
            }
            other => other,
        })
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Expected> {
        visitor.visit_some(self)
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Expected> {
        Err(Expected::Value)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit
        unit_struct newtype_struct tuple tuple_struct enum identifier ignored_any
    }
}

impl<'de> de::MapAccess<'de> for Probe<'_> {
    type Error = Expected;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, Expected> {
        let (key, rest) = self.0.split_first().ok_or(Expected::Value)?;
        self.0 = rest;
        seed.deserialize(StrDeserializer::new(key)).map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Expected> {
        seed.deserialize(*self).and(Err(Expected::Value))
    }
}

impl<'de> de::SeqAccess<'de> for Probe<'_> {
    type Error = Expected;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Expected> {
        seed.deserialize(*self).and(Err(Expected::Value))
    }
}
