//! Lists, and pages of long ones.

use schemars::JsonSchema;
use serde::Serialize;

use crate::error::ApiError;

const LIMIT_DEFAULT: usize = 50;
const LIMIT_MAX: usize = 500;

/// A complete list.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "{T}List")]
pub(crate) struct List<T> {
    pub(crate) items: Vec<T>,
}

impl<T> FromIterator<T> for List<T> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        Self { items: items.into_iter().collect() }
    }
}

/// A part of a list.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "{T}Page")]
pub(crate) struct Page<T> {
    pub(crate) items: Vec<T>,
    /// The number of matches on all pages.
    pub(crate) total: usize,
    /// The value of `after` for the next page; null on the last one.
    pub(crate) next: Option<String>,
}

impl<T> Page<T> {
    /// Converts up to `limit` matches, from the first one for which `is_before` is false.
    pub(crate) fn of<M>(
        matches: &[M],
        limit: usize,
        is_before: impl FnMut(&M) -> bool,
        cursor: impl FnOnce(&M) -> String,
        item: impl FnMut(&M) -> T,
    ) -> Self {
        let rest = &matches[matches.partition_point(is_before)..];
        let (page, more) = rest.split_at(limit.min(rest.len()));
        let next = page.last().filter(|_| !more.is_empty()).map(cursor);
        Self { items: page.iter().map(item).collect(), total: matches.len(), next }
    }
}

/// Validates the size of a page.
pub(crate) fn limit(wanted: Option<usize>) -> Result<usize, ApiError> {
    match wanted.unwrap_or(LIMIT_DEFAULT) {
        limit @ 1..=LIMIT_MAX => Ok(limit),
        _ => Err(ApiError::invalid(format!("`limit` must be from 1 to {LIMIT_MAX}"))),
    }
}

/// Parses the value of `after`.
pub(crate) fn cursor<T: std::str::FromStr>(after: Option<&str>) -> Result<Option<T>, ApiError> {
    let parsed = after.filter(|text| !text.is_empty()).map(str::parse).transpose();
    parsed.map_err(|_| ApiError::invalid("`after` must be the `next` of the previous page"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_continue_after_a_cursor_that_is_gone() {
        let page =
            |after: u32| Page::of(&[1, 3, 5, 7], 2, |it| *it <= after, u32::to_string, |it| *it);
        assert_eq!((page(0).items, page(0).next, page(0).total), (vec![1, 3], Some("3".into()), 4));
        assert_eq!((page(4).items, page(4).next), (vec![5, 7], None));
        assert!(page(7).items.is_empty());
    }
}
