//! Decompresses a response in bounded steps, so that it can be masked.

use std::io::{self, Write};

use bytes::Bytes;
use flate2::write::{MultiGzDecoder, ZlibDecoder};

/// The input of one step. Deflate expands it at most about a thousand times.
const STEP: usize = 256;
/// The output after which a call returns.
const BATCH: usize = 32 << 10;

pub(crate) struct Inflater {
    decoder: Decoder,
    /// Compressed bytes that have not been decoded.
    pub(crate) input: Bytes,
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
        Some(Box::new(Self { decoder, input: Bytes::new() }))
    }

    /// Decodes the next part of `input`.
    pub(crate) fn step(&mut self) -> io::Result<Vec<u8>> {
        while !self.input.is_empty() && self.output().len() < BATCH {
            let input = self.input.split_to(self.input.len().min(STEP));
            let writer: &mut dyn Write = match &mut self.decoder {
                Decoder::Gzip(decoder) => decoder,
                Decoder::Zlib(decoder) => decoder,
            };
            writer.write_all(&input)?;
            writer.flush()?;
        }
        Ok(std::mem::take(self.output()))
    }

    /// Returns the last bytes, after verifying the checksum of gzip.
    pub(crate) fn finish(&mut self) -> io::Result<Vec<u8>> {
        match &mut self.decoder {
            Decoder::Gzip(decoder) => decoder.try_finish()?,
            Decoder::Zlib(decoder) => decoder.try_finish()?,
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
