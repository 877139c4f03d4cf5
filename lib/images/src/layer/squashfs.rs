//! Builds a layer disk by piping a plain tar stream into `mksquashfs`.
//!
//! The input is always our normalised stream, never untrusted bytes. The version and options are
//! part of the disk's key, so changing either produces a new disk.

use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use crate::error::ImageError;

use super::listing::Meta;
use super::normalize::WriteError;

/// Format version, part of every layer disk's key. Increment it when the output changes.
const VERSION: &str = "towline layer 2, squashfs lz4";

/// Maximum amount of `mksquashfs` output that is captured for an error.
const OUTPUT_MAX: u64 = 16 << 10;

/// Returns the format version and the `mksquashfs` version, which together determine a disk's
/// bytes.
pub(crate) fn version() -> Result<String, ImageError> {
    let output =
        Command::new("mksquashfs").arg("-version").output().map_err(ImageError::NoImager)?;
    let output = String::from_utf8_lossy(&output.stdout);
    Ok(format!("{VERSION}, {}", output.lines().next().unwrap_or_default()))
}

/// Builds a disk at `path` from the tar stream that `write` produces.
pub(crate) fn make(
    path: &Path,
    root: &Meta,
    write: impl FnOnce(&mut dyn Write) -> Result<(), WriteError>,
) -> Result<(), ImageError> {
    let processors = std::thread::available_parallelism().map_or(1, |n| n.get().min(4));
    let mut child = Command::new("mksquashfs")
        .arg("-")
        .arg(path)
        .args(["-tar", "-noappend", "-quiet", "-no-progress", "-exit-on-error"])
        // lz4 is a third larger than zstd but takes a third of the time to read, which matters more
        // on an emulated CPU.
        .args(["-comp", "lz4", "-b", "131072"])
        .args(["-mkfs-time", "0", "-no-exports", "-mem", "256M"])
        // Leave inodes uncompressed, so that `set_root_time` can patch the root's.
        .arg("-noI")
        .args(["-processors", &processors.to_string()])
        .args(["-root-mode", &format!("{:o}", root.mode)])
        .args(["-root-uid", &root.uid.to_string(), "-root-gid", &root.gid.to_string()])
        .env_remove("SOURCE_DATE_EPOCH")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(ImageError::NoImager)?;

    let result = feed(&mut child, write);
    if result.is_err() {
        // The child may be waiting for more input, or writing a disk that is not needed.
        let _ = child.kill();
    }
    let status = child.wait().map_err(|e| ImageError::io("wait for mksquashfs for", path, e))?;

    match result {
        Ok(_) if status.success() => {
            let time = u32::try_from(root.mtime.max(0)).unwrap_or(u32::MAX);
            set_root_time(path, time).map_err(|e| ImageError::io("finish", path, e))
        }
        Ok(output) => Err(failed(path, status.to_string(), output)),
        Err((WriteError::Image(error), _)) => Err(error),
        // The output of `mksquashfs` explains more than the broken pipe does.
        Err((WriteError::Output(error), output)) => Err(failed(path, error.to_string(), output)),
    }
}

/// Sets the root directory's mtime in a finished disk. If the tar stream has no root entry,
/// `mksquashfs` 4.5 uses the current time regardless of its options, which makes disks
/// irreproducible.
fn set_root_time(path: &Path, time: u32) -> io::Result<()> {
    /// From the squashfs 4.0 format: offsets of superblock fields, and the size of a metadata
    /// block. Each block starts with its length, whose top bit is set if the block is uncompressed.
    const ROOT_INODE: usize = 32;
    const INODE_TABLE: usize = 64;
    const BLOCK: u64 = 8192;
    const INODE_TIME: u64 = 8;

    const HEAD: usize = 96;

    let disk = File::options().read(true).write(true).open(path)?;
    let mut head = [0; HEAD];
    disk.read_exact_at(&mut head, 0)?;

    // The root's reference has the offset of its metadata block in the upper bits, and its own
    // offset within that block in the lowest 16.
    let root = u64_at(&head, ROOT_INODE);
    let table = u64_at(&head, INODE_TABLE);
    let block = table.checked_add(root >> 16).ok_or_else(unexpected_format)?;
    let mut length = [0; 2];
    disk.read_exact_at(&mut length, block)?;
    if !head.starts_with(b"hsqs") || length[1] & 0x80 == 0 {
        return Err(unexpected_format());
    }

    for (at, byte) in (0..).zip(time.to_le_bytes()) {
        let inside = (root & 0xffff) + INODE_TIME + at;
        // An inode that crosses a block boundary continues after the next block's length field.
        let lengths = 2 * (1 + inside / BLOCK);
        disk.write_all_at(&[byte], block + lengths + inside)?;
    }
    Ok(())
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    bytes[at..at + 8].iter().rev().fold(0, |word, byte| (word << 8) | u64::from(*byte))
}

fn unexpected_format() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "unexpected squashfs format")
}

type FeedResult = Result<String, (WriteError, String)>;

/// Writes the stream to the child's stdin while capturing its output.
fn feed(
    child: &mut Child,
    write: impl FnOnce(&mut dyn Write) -> Result<(), WriteError>,
) -> FeedResult {
    let stdin = child.stdin.take();
    let stdout = child.stdout.take();
    let stderr = child.stderr.take();

    std::thread::scope(|scope| {
        // Drain both pipes during the write. A child whose pipe is full would stop reading.
        let out = scope.spawn(move || stdout.map(capture).unwrap_or_default());
        let err = scope.spawn(move || stderr.map(capture).unwrap_or_default());

        let result = match stdin {
            Some(stdin) => {
                let mut stdin = BufWriter::with_capacity(256 << 10, stdin);
                let result = write(&mut stdin).and_then(|()| Ok(stdin.flush()?));
                if result.is_err() {
                    // The stream is incomplete: discard the buffer, which dropping would flush.
                    let _ = stdin.into_parts();
                    let _ = child.kill();
                }
                result
            }
            None => Err(io::Error::from(io::ErrorKind::BrokenPipe).into()),
        };

        let output = [err.join().unwrap_or_default(), out.join().unwrap_or_default()].concat();
        match result {
            Ok(()) => Ok(output),
            Err(error) => Err((error, output)),
        }
    })
}

fn capture(mut from: impl Read) -> String {
    let mut captured = Vec::new();
    let _ = (&mut from).take(OUTPUT_MAX).read_to_end(&mut captured);
    let _ = io::copy(&mut from, &mut io::sink());
    String::from_utf8_lossy(&captured).into_owned()
}

fn failed(path: &Path, status: String, output: String) -> ImageError {
    if output.contains("No space left") || output.contains("Disk quota exceeded") {
        return ImageError::io("write", path, io::ErrorKind::StorageFull.into());
    }
    ImageError::Imager { status, output: output.trim().to_owned() }
}
