//! Case-insensitive search for several hundred short keywords.
//!
//! A bitmap of three-byte prefixes rejects nearly every position with one lookup. Unlike the steps
//! of an automaton, the lookups do not depend on each other, so the processor overlaps them.

use std::ops::Range;

pub(super) struct Keywords {
    words: Vec<&'static str>,
    /// A bit for each entry of `table` that has a group. Unlike the table, it fits in the L1 cache.
    bitmap: Box<[u64; 1 << 10]>,
    /// For each prefix's hash, an index into `groups`. Group 0 is empty.
    table: Box<[u16; 1 << 16]>,
    /// Indexes into `words`.
    groups: Vec<Vec<usize>>,
}

impl Keywords {
    /// Builds the table. Each word has at least two bytes.
    pub(super) fn new(words: Vec<&'static str>) -> Self {
        let table = vec![0; 1 << 16].try_into().expect("the length is that of the array");
        let bitmap = Box::new([0; _]);
        let mut keywords = Self { words: words.clone(), bitmap, table, groups: vec![Vec::new()] };

        for (number, word) in words.into_iter().map(str::as_bytes).enumerate() {
            // A word of two bytes is entered with every possible third byte.
            for third in word.get(2).map_or(0..=u8::MAX, |third| *third..=*third) {
                keywords.add(hash([word[0], word[1], third]), number);
            }
        }
        keywords
    }

    fn add(&mut self, hash: usize, word: usize) {
        if self.table[hash] == 0 {
            self.bitmap[hash / 64] |= 1 << (hash % 64);
            self.table[hash] = u16::try_from(self.groups.len()).expect("there are few keywords");
            self.groups.push(Vec::new());
        }
        let group = &mut self.groups[usize::from(self.table[hash])];
        if !group.contains(&word) {
            group.push(word);
        }
    }

    /// Calls `on_match` with the index and position of each word that starts in `range`, in order.
    /// A word that starts in the last two bytes of `text` is not found.
    pub(super) fn find(
        &self,
        text: &[u8],
        range: Range<usize>,
        mut on_match: impl FnMut(usize, Range<usize>),
    ) {
        let prefixes = &text[..text.len().min(range.end + 2)];
        let mut next = range.start;
        while let Some((start, group)) = self.next_candidate(prefixes, next) {
            for &number in group {
                let word = self.words[number].as_bytes();
                let at = start..start + word.len();
                if text.get(at.clone()).is_some_and(|text| text.eq_ignore_ascii_case(word)) {
                    on_match(number, at);
                }
            }
            next = start + 1;
        }
    }

    /// Returns the first position at or after `from` where words may start, and those words.
    // Inlined, the loop would also update its caller's variables for every byte.
    #[inline(never)]
    fn next_candidate(&self, text: &[u8], from: usize) -> Option<(usize, &[usize])> {
        for (offset, prefix) in text[from..].array_windows().enumerate() {
            let hash = hash(*prefix);
            if self.bitmap[hash / 64] & (1 << (hash % 64)) != 0 {
                return Some((from + offset, &self.groups[usize::from(self.table[hash])]));
            }
        }
        None
    }
}

/// Returns a 16-bit hash that ignores the case of letters.
#[inline]
fn hash([first, second, third]: [u8; 3]) -> usize {
    let folded = u32::from_le_bytes([first, second, third, 0]) | 0x0020_2020;
    (folded.wrapping_mul(0x9E37_79B1) >> 16) as usize
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn agrees_with_a_search_at_every_position(
            text in "[sSkKey_ -]{64}",
            start in 0..32usize,
            end in 32..=62usize,
        ) {
            let words = ["SK", "sk-", "key", "_key", "ee"];
            let lowercase = text.to_lowercase();
            let mut expected = Vec::new();
            for at in start..end {
                for (number, word) in words.iter().enumerate() {
                    if lowercase[at..].starts_with(&word.to_lowercase()) {
                        expected.push((number, at..at + word.len()));
                    }
                }
            }
            let keywords = Keywords::new(words.to_vec());
            let mut found = Vec::new();
            keywords.find(text.as_bytes(), start..end, |number, at| found.push((number, at)));
            prop_assert_eq!(found, expected);
        }
    }

    #[test]
    fn finds_overlapping_words_that_start_in_the_range() {
        let keywords = Keywords::new(vec!["SK", "sk-", "key", "_key"]);
        let mut found = Vec::new();
        keywords.find(b"key Sk-1 a_KEY key", 1..12, |word, at| found.push((word, at)));
        assert_eq!(found, [(0, 4..6), (1, 4..7), (3, 10..14), (2, 11..14)]);
    }
}
