//! Decides which bytes of a response's body the guest gets, without IO.
//!
//! A compressed body passes as it is, once the text that it contains has been searched. A value inside
//! it cannot be overwritten, so the body is then either decompressed from its start or cut off.

use std::collections::VecDeque;
use std::io;

use bytes::{Bytes, BytesMut};

use crate::inflate::Inflater;
use crate::mask::{Mask, Masker, Progress, offset};

/// Maximum number of compressed bytes that wait for their text to be released.
const MAX_WITHHELD: usize = 2 << 20;

#[derive(Debug, thiserror::Error)]
pub(crate) enum FilterError {
    #[error("the compressed body holds the value of a secret")]
    Echo,
    #[error("the compressed body is invalid: {0}")]
    Invalid(#[from] io::Error),
}

pub(crate) struct Filter {
    /// The mask of the body, after decompression.
    text: Masker,
    inflater: Option<Box<Inflater>>,
    /// The compressed body, if the guest gets that instead of the text.
    original: Option<Box<Original>>,
}

struct Original {
    /// Finds a value in the fields that are not compressed, such as gzip's file name.
    masker: Masker,
    withheld: BytesMut,
    /// For each step of the inflater, the lengths of its input and output so far.
    steps: VecDeque<(u64, u64)>,
    /// The number of bytes whose whole text may be released.
    cleared: u64,
}

impl Filter {
    /// Returns a filter that masks a body, after decompressing it if there is an inflater.
    pub(crate) fn masking(mask: Mask, inflater: Option<Box<Inflater>>) -> Self {
        Self { text: Masker::new(mask), inflater, original: None }
    }

    /// Returns a filter that passes a compressed body unchanged, or fails.
    pub(crate) fn preserving(mask: Mask, inflater: Box<Inflater>) -> Self {
        let original = Original {
            masker: Masker::new(mask.clone()),
            withheld: BytesMut::new(),
            steps: VecDeque::new(),
            cleared: 0,
        };
        Self { original: Some(Box::new(original)), ..Self::masking(mask, Some(inflater)) }
    }

    /// Starts the body again, to decompress and mask it. `taken` is all that has been taken.
    pub(crate) fn decompress_instead(&mut self, taken: &[u8]) {
        let (Some(original), Some(inflater)) = (self.original.take(), &mut self.inflater) else {
            return;
        };
        inflater.restart([taken, &original.withheld[..]].concat().into());
        self.text = Masker::new(self.text.mask.clone());
    }

    pub(crate) fn mask(&self) -> &Mask {
        &self.text.mask
    }

    /// Adds the next chunk to a filter that is not busy.
    pub(crate) fn push(&mut self, chunk: Bytes) {
        if let Some(original) = &mut self.original {
            original.masker.push(&chunk);
            original.withheld.extend_from_slice(&chunk);
        }
        match &mut self.inflater {
            Some(inflater) => inflater.push(chunk),
            None => self.text.push(&chunk),
        }
    }

    /// Marks the end of the body.
    pub(crate) fn end(&mut self) {
        if let Some(inflater) = &mut self.inflater {
            inflater.end();
        }
    }

    /// Returns whether `work` must be called before the next chunk.
    pub(crate) fn is_busy(&self) -> bool {
        !self.text.is_searched()
            || self.inflater.as_ref().is_some_and(|inflater| inflater.is_busy())
            || self.original.as_ref().is_some_and(|original| !original.masker.is_searched())
    }

    pub(crate) fn is_withholding(&self) -> bool {
        self.original.as_ref().map_or(self.text.pending(), |original| original.withheld.len()) > 0
    }

    /// Does a bounded amount of work. After an error, nothing more may be taken.
    pub(crate) fn work(&mut self) -> Result<(), FilterError> {
        if let Some(inflater) = &mut self.inflater
            && inflater.is_busy()
            && self.text.is_searched()
        {
            self.text.push(&inflater.step()?);
            if let Some(original) = &mut self.original {
                original.steps.push_back((inflater.consumed(), self.text.pushed()));
            }
        }
        self.text.search();

        let Some(original) = &mut self.original else { return Ok(()) };
        original.masker.search();
        if self.text.has_matched() || original.masker.has_matched() {
            return Err(FilterError::Echo);
        }
        if original.withheld.len() > MAX_WITHHELD {
            return Err(io::Error::other("too much of it holds no text").into());
        }
        Ok(())
    }

    /// Takes the bytes that the guest may have.
    pub(crate) fn take(&mut self, progress: Progress) -> Bytes {
        let text = self.text.take(progress);
        let Some(original) = &mut self.original else { return text };

        // Compressed bytes are cleared once all of the text that they produced may be released.
        while let Some(&(input, output)) = original.steps.front()
            && output <= self.text.taken()
        {
            original.cleared = input;
            original.steps.pop_front();
        }

        // They must also have passed the search of the compressed bytes themselves.
        original.masker.take(progress);
        let start = original.masker.pushed() - original.withheld.len() as u64;
        let end = original.cleared.min(original.masker.taken());
        original.withheld.split_to(offset(end, start)).freeze()
    }
}
