//! Lists, and pages of long ones.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use utoipa::IntoParams;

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
        let next = if more.is_empty() { None } else { page.last().map(cursor) };
        Self { items: page.iter().map(item).collect(), total: matches.len(), next }
    }
}

/// The parameters of a list that is complete unless the caller asks for pages.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct ListQuery {
    /// Words that must all be part of the name.
    pub(crate) q: Option<String>,
    /// The size of the page, at most 500. By default, all matches are returned.
    limit: Option<usize>,
    /// The `next` of the previous page.
    after: Option<String>,
}

impl ListQuery {
    /// Orders the matches by a key that is unique and not empty, and converts the requested page.
    pub(crate) fn page<'a, M: 'a, T>(
        &self,
        matches: impl Iterator<Item = &'a M>,
        key: impl Fn(&M) -> String,
        item: impl Fn(&'a M) -> T,
    ) -> Result<Page<T>, ApiError> {
        let size = if self.limit.is_some() { limit(self.limit)? } else { usize::MAX };
        let after = self.after.as_deref().unwrap_or_default();
        let mut keyed: Vec<_> = matches.map(|record| (key(record), record)).collect();
        keyed.sort_unstable_by(|one, other| one.0.cmp(&other.0));
        Ok(Page::of(
            &keyed,
            size,
            |(key, _)| key.as_str() <= after,
            |(key, _)| key.clone(),
            |(_, record)| item(record),
        ))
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
    fn pages_of_every_size_list_each_match_once() {
        let matches: Vec<u32> = (0..60).map(|number| number * 7 % 60).collect();
        for limit in (1..=61).map(Some).chain([None]) {
            let mut query = ListQuery { q: None, limit, after: None };
            let mut listed = Vec::new();
            loop {
                let page = query
                    .page(matches.iter(), |number| format!("{number:02}"), u32::clone)
                    .unwrap();
                assert_eq!(page.items.len(), limit.unwrap_or(60).min(60 - listed.len()));
                listed.extend(page.items);
                let Some(next) = page.next else { break };
                query.after = Some(next);
            }
            assert!(listed.into_iter().eq(0..60), "{limit:?}");
        }
    }

    #[test]
    fn pages_continue_after_a_cursor_that_is_gone() {
        let page =
            |after: u32| Page::of(&[1, 3, 5, 7], 2, |it| *it <= after, u32::to_string, |it| *it);
        assert_eq!((page(0).items, page(0).next, page(0).total), (vec![1, 3], Some("3".into()), 4));
        assert_eq!((page(4).items, page(4).next), (vec![5, 7], None));
        assert!(page(7).items.is_empty());
    }
}
