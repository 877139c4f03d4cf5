//! Matches the words of a search against the fields of a record, without allocating.

use crate::error::ApiError;

const TEXT_MAX: usize = 200;
const WORDS_MAX: usize = 8;

/// The words of a search. A record matches if each of them is part of one of its fields.
#[derive(Debug)]
pub(crate) struct Search(Vec<String>);

impl Search {
    pub(crate) fn parse(text: Option<&str>) -> Result<Self, ApiError> {
        let text = text.unwrap_or_default();
        let words: Vec<String> = text.split_whitespace().map(str::to_ascii_lowercase).collect();
        if text.len() > TEXT_MAX || words.len() > WORDS_MAX {
            return Err(ApiError::invalid(format!(
                "a search has at most {WORDS_MAX} words and {TEXT_MAX} bytes"
            )));
        }
        Ok(Self(words))
    }

    /// Returns whether `has` is true for every word.
    pub(crate) fn matches(&self, has: impl Fn(&str) -> bool) -> bool {
        self.0.iter().all(|word| has(word))
    }
}

/// Returns whether one of the fields contains a word of a [`Search`], ignoring ASCII case.
pub(crate) fn contains<'a>(fields: impl IntoIterator<Item = &'a str>, word: &str) -> bool {
    fields.into_iter().filter(|field| field.len() >= word.len()).any(|field| {
        // Few fields have capitals. This fold and `str::contains` are both vectorised.
        let has_capitals = field.bytes().fold(false, |any, byte| any | byte.is_ascii_uppercase());
        if has_capitals {
            field
                .as_bytes()
                .windows(word.len())
                .any(|part| part.eq_ignore_ascii_case(word.as_bytes()))
        } else {
            field.contains(word)
        }
    })
}

/// Returns whether a value passes a filter. An absent filter passes everything.
pub(crate) fn passes(filter: Option<&String>, value: &str) -> bool {
    filter.is_none_or(|wanted| wanted == value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_word_must_be_in_some_field() {
        let finds = |text| {
            let search = Search::parse(Some(text)).unwrap();
            search.matches(|word| contains(["Web-1", "debian:12", "é"], word))
        };
        assert!(finds("") && finds(" WEB  :12 ") && finds("é"));
        assert!(!finds("web alpine") && !finds("1debian") && !finds(".*"));
        assert!(Search::parse(Some(&"a ".repeat(9))).is_err());
    }
}
