//! Streaming gzip and zstd decompression, with limits on the output size and the compression ratio.

use std::cell::Cell;
use std::io::{self, BufRead, BufReader, Read};
use std::rc::Rc;

use crate::limits;

/// Maximum window of a zstd frame: 128 MiB, as `zstd --long` produces.
const ZSTD_WINDOW_LOG_MAX: u32 = 27;

/// A run of zeros that is exempt from the ratio in a layer.
static ZEROS: [u8; 4096] = [0; 4096];

/// A decompression limit was exceeded. Carried inside an [`io::Error`].
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct LimitExceeded(pub(crate) String);

/// Wraps a stream, decompressing it if it starts with the gzip or zstd magic. Reads fail beyond
/// `bytes_max` bytes of output or an excessive compression ratio.
pub(crate) fn unpack<'r>(input: impl Read + 'r, bytes_max: u64) -> io::Result<Box<dyn Read + 'r>> {
    bounded(input, bytes_max, false)
}

/// Like [`unpack`], but runs of zeros do not count towards the ratio. Layers store sparse files in
/// full, such as the `/var/log/lastlog` that `useradd` leaves for a large user id.
pub(crate) fn unpack_layer<'r>(
    input: impl Read + 'r,
    bytes_max: u64,
) -> io::Result<Box<dyn Read + 'r>> {
    bounded(input, bytes_max, true)
}

fn bounded<'r>(
    input: impl Read + 'r,
    bytes_max: u64,
    sparse: bool,
) -> io::Result<Box<dyn Read + 'r>> {
    let packed = Rc::new(Cell::new(0));
    let counted = Counted { inner: input, bytes: Rc::clone(&packed) };
    let mut input = BufReader::with_capacity(64 << 10, counted);

    let start = input.fill_buf()?;
    let unpacked: Box<dyn Read> = if start.starts_with(&[0x1f, 0x8b]) {
        Box::new(flate2::bufread::MultiGzDecoder::new(input))
    } else if start.starts_with(&[0x28, 0xb5, 0x2f, 0xfd]) {
        let mut decoder = zstd::stream::read::Decoder::with_buffer(input)?;
        decoder.window_log_max(ZSTD_WINDOW_LOG_MAX)?;
        Box::new(decoder)
    } else {
        Box::new(input)
    };

    let zeros = if sparse { Some(0) } else { None };
    Ok(Box::new(Bounded { inner: unpacked, packed, unpacked: 0, zeros, bytes_max }))
}

struct Counted<R> {
    inner: R,
    bytes: Rc<Cell<u64>>,
}

impl<R: Read> Read for Counted<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let n = self.inner.read(buffer)?;
        self.bytes.set(self.bytes.get() + n as u64);
        Ok(n)
    }
}

struct Bounded<'r> {
    inner: Box<dyn Read + 'r>,
    packed: Rc<Cell<u64>>,
    unpacked: u64,
    /// Unpacked bytes in runs of zeros, if those are exempt from the ratio.
    zeros: Option<u64>,
    bytes_max: u64,
}

impl Read for Bounded<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let n = self.inner.read(buffer)?;
        self.unpacked += n as u64;
        if self.unpacked > self.bytes_max {
            let why = format!("it unpacks to more than {} MiB", self.bytes_max >> 20);
            return Err(io::Error::other(LimitExceeded(why)));
        }

        if let Some(zeros) = &mut self.zeros {
            let runs = buffer[..n].chunks(ZEROS.len()).filter(|run| ZEROS.starts_with(run));
            *zeros += runs.map(|run| run.len() as u64).sum::<u64>();
        }

        let counted_bytes = self.unpacked - self.zeros.unwrap_or(0);
        let ratio_limit = self.packed.get().saturating_mul(limits::RATIO_MAX);
        if counted_bytes > limits::RATIO_FLOOR && counted_bytes > ratio_limit {
            let why = format!(
                "it unpacks to more than {} times its size: a decompression bomb, or one huge \
                 file of repeated bytes",
                limits::RATIO_MAX
            );
            return Err(io::Error::other(LimitExceeded(why)));
        }

        Ok(n)
    }
}
