//! Decompresses a response in bounded steps, so that it can be searched.

use std::io::{self, Write};

use bytes::Bytes;
use flate2::write::{MultiGzDecoder, ZlibDecoder};

/// The input that is decoded at once. Deflate expands it at most about a thousand times.
const SLICE: usize = 256;
/// The output after which a step ends.
const BATCH: usize = 32 << 10;

pub(crate) struct Inflater {
    decoder: Decoder,
    /// Compressed bytes that have not been decoded.
    input: Bytes,
    consumed: u64,
    /// Whether no input follows, and whether the decoder has been told so.
    has_ended: bool,
    is_finished: bool,
}

enum Decoder {
    Gzip(MultiGzDecoder<Vec<u8>>),
    Zlib(ZlibDecoder<Vec<u8>>),
}

impl Inflater {
    /// Returns the decoder of a `Content-Encoding`, if it is supported.
    pub(crate) fn new(coding: &str) -> Option<Box<Self>> {
        let decoder = match coding {
            "gzip" | "x-gzip" => Decoder::Gzip(MultiGzDecoder::new(Vec::new())),
            "deflate" => Decoder::Zlib(ZlibDecoder::new(Vec::new())),
            _ => return None,
        };
        let input = Bytes::new();
        Some(Box::new(Self { decoder, input, consumed: 0, has_ended: false, is_finished: false }))
    }

    /// Starts again. `input` is all that has been pushed.
    pub(crate) fn restart(&mut self, input: Bytes) {
        self.decoder = match self.decoder {
            Decoder::Gzip(_) => Decoder::Gzip(MultiGzDecoder::new(Vec::new())),
            Decoder::Zlib(_) => Decoder::Zlib(ZlibDecoder::new(Vec::new())),
        };
        self.input = input;
        self.consumed = 0;
        self.is_finished = false;
    }

    /// Sets the next input of an inflater that is not busy.
    pub(crate) fn push(&mut self, input: Bytes) {
        self.input = input;
    }

    pub(crate) fn end(&mut self) {
        self.has_ended = true;
    }

    pub(crate) fn is_busy(&self) -> bool {
        !self.input.is_empty() || self.has_ended && !self.is_finished && self.consumed > 0
    }

    /// Returns the number of compressed bytes that have been decoded.
    pub(crate) fn consumed(&self) -> u64 {
        self.consumed
    }

    /// Decodes the next part of the input. The last step verifies the checksum of gzip.
    pub(crate) fn step(&mut self) -> io::Result<Vec<u8>> {
        while !self.input.is_empty() && self.output().len() < BATCH {
            let input = self.input.split_to(self.input.len().min(SLICE));
            let writer: &mut dyn Write = match &mut self.decoder {
                Decoder::Gzip(decoder) => decoder,
                Decoder::Zlib(decoder) => decoder,
            };
            writer.write_all(&input)?;
            writer.flush()?;
            self.consumed += input.len() as u64;
        }

        if self.has_ended && self.input.is_empty() {
            self.is_finished = true;
            match &mut self.decoder {
                Decoder::Gzip(decoder) => decoder.try_finish()?,
                Decoder::Zlib(decoder) => decoder.try_finish()?,
            }
        }
        Ok(std::mem::take(self.output()))
    }

    fn output(&mut self) -> &mut Vec<u8> {
        match &mut self.decoder {
            Decoder::Gzip(decoder) => decoder.get_mut(),
            Decoder::Zlib(decoder) => decoder.get_mut(),
        }
    }
}
