//! Decompresses kernels, modules and archives. The format is recognised by its first bytes.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use lzma_rust2::{Action, LzmaStream, Status, StreamResult, XzStream};

/// Maximum size of a kernel or a module, compressed or not.
pub(super) const FILE_MAX: u64 = 512 << 20;
/// Maximum memory of an xz or LZMA decoder, in KiB. Kernels use dictionaries of up to 128 MiB.
const LZMA_MEMORY_KIB: u32 = 256 << 10;

/// A compression format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    Gzip,
    Lzma,
    Xz,
    Zstd,
}

impl Format {
    /// Returns the format of data that starts with these bytes.
    pub(super) fn of(start: &[u8]) -> Option<Self> {
        match start {
            [0x1f, 0x8b, ..] => Some(Self::Gzip),
            [0x5d, 0, 0, ..] => Some(Self::Lzma),
            [0xfd, b'7', b'z', b'X', b'Z', ..] => Some(Self::Xz),
            [0x28, 0xb5, 0x2f, 0xfd, ..] => Some(Self::Zstd),
            _ => None,
        }
    }
}

/// Wraps a stream, and decompresses it if it is compressed.
pub(super) fn reader<'a>(mut input: impl BufRead + 'a) -> io::Result<Box<dyn Read + 'a>> {
    Ok(match Format::of(input.fill_buf()?) {
        None => Box::new(input),
        Some(Format::Gzip) => Box::new(flate2::bufread::MultiGzDecoder::new(input)),
        Some(Format::Zstd) => Box::new(zstd::stream::read::Decoder::with_buffer(input)?),
        Some(Format::Xz) => {
            let decoder = LzmaDecoder::Xz(Box::new(XzStream::new_mem_limit(true, LZMA_MEMORY_KIB)));
            Box::new(LzmaReader { input, decoder, ended: false })
        }
        Some(Format::Lzma) => {
            let stream = LzmaStream::new_mem_limit(LZMA_MEMORY_KIB, None);
            Box::new(LzmaReader {
                input,
                decoder: LzmaDecoder::Lzma(Box::new(stream)),
                ended: false,
            })
        }
    })
}

/// Reads a file, and decompresses it if it is compressed.
pub(crate) fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    read_all(reader(BufReader::new(File::open(path)?))?)
}

/// Reads a stream of at most [`FILE_MAX`] bytes.
pub(super) fn read_all(input: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.take(FILE_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_MAX { Err(too_large()) } else { Ok(bytes) }
}

pub(super) fn too_large() -> io::Error {
    io::Error::other(format!("it is larger than {} MiB", FILE_MAX >> 20))
}

enum LzmaDecoder {
    Xz(Box<XzStream>),
    Lzma(Box<LzmaStream>),
}

/// A reader over the crate's sans-IO decoders. Its own readers are generic, so a debug build would
/// not optimise them.
struct LzmaReader<R> {
    input: R,
    decoder: LzmaDecoder,
    ended: bool,
}

impl<R: BufRead> Read for LzmaReader<R> {
    fn read(&mut self, output: &mut [u8]) -> io::Result<usize> {
        while !self.ended && !output.is_empty() {
            let input = self.input.fill_buf()?;
            let action = if input.is_empty() { Action::Finish } else { Action::Run };
            let StreamResult { bytes_consumed, bytes_produced, status } = match &mut self.decoder {
                LzmaDecoder::Xz(stream) => stream.process(input, output, action)?,
                LzmaDecoder::Lzma(stream) => stream.process(input, output, action)?,
            };
            self.input.consume(bytes_consumed);
            self.ended = status == Status::StreamEnd;

            if bytes_produced > 0 {
                return Ok(bytes_produced);
            }
            if bytes_consumed == 0 && !self.ended {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(0)
    }
}
