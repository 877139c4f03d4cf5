//! Finds the exact values of the secrets that the cluster manages, whatever they look like.

use memchr::memmem::Finder;

/// The rule of such a finding.
pub(super) const RULE: &str = "managed-secret";
/// Length below which a value would also match by chance.
const VALUE_MIN: usize = 8;

/// A search through the pieces of one content after another.
#[derive(Default)]
pub(super) struct Managed {
    values: Vec<Finder<'static>>,
    /// The end of the content so far, in which a value may begin.
    tail: Vec<u8>,
    is_found: bool,
}

impl Managed {
    pub(super) fn new(values: &[Vec<u8>]) -> Self {
        let long = values.iter().filter(|value| value.len() >= VALUE_MIN);
        Self {
            values: long.map(|value| Finder::new(value).into_owned()).collect(),
            ..Self::default()
        }
    }

    pub(super) fn data(&mut self, bytes: &[u8]) {
        let Some(longest) = self.values.iter().map(|value| value.needle().len()).max() else {
            return;
        };

        self.tail.extend_from_slice(bytes);
        self.is_found |= self.values.iter().any(|value| value.find(&self.tail).is_some());
        // A value may continue in the next piece, so keep as many bytes as its start can have.
        self.tail.drain(..self.tail.len().saturating_sub(longest - 1));
    }

    /// Ends a content, and returns whether it had a value.
    pub(super) fn finish(&mut self) -> bool {
        self.tail.clear();
        std::mem::take(&mut self.is_found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_found_across_pieces_but_not_across_contents() {
        let mut managed = Managed::new(&[b"plain words".to_vec(), b"word".to_vec()]);
        for size in 1..30 {
            b"some plain words in a file".chunks(size).for_each(|piece| managed.data(piece));
            assert!(managed.finish());
        }
        for content in [&b"some plain"[..], b" words in a file"] {
            managed.data(content);
            assert!(!managed.finish());
        }
    }
}
