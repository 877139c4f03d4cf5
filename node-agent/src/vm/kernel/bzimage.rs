//! Extracts the ELF kernel from a compressed x86 boot image. Emulated guests start half a second
//! sooner if they need not decompress it.

use std::io;

use super::compression::{self, FILE_MAX, Format};
use super::elf;
use super::error::Defect;

pub(super) const LZ4_LEGACY: [u8; 4] = 0x184c_2102_u32.to_le_bytes();
/// Decompressed size of every block of a legacy frame but the last.
pub(super) const BLOCK_MAX: usize = 8 << 20;
/// Bytes of a file that [`is_image`] needs.
pub(super) const HEADER_LEN: u64 = 0x206;

/// Returns whether a file that starts with these bytes is a bzImage or an ELF file.
pub(super) fn is_image(start: &[u8]) -> bool {
    start.starts_with(elf::MAGIC) || has_boot_header(start)
}

/// Returns the ELF image inside a bzImage. An ELF image is returned unchanged.
pub(super) fn vmlinux(image: Vec<u8>) -> Result<Vec<u8>, Defect> {
    if image.starts_with(elf::MAGIC) {
        return Ok(image);
    }

    let payload = payload(&image).ok_or(Defect::NoBootHeader)?;
    // The payload ends with the decompressed size, which only gzip counts as part of its stream.
    let stream = &payload[..payload.len().saturating_sub(4)];
    let vmlinux = match (Format::of(payload), stream.strip_prefix(&LZ4_LEGACY)) {
        (Some(Format::Gzip), _) => decompress(payload),
        (Some(_), _) => decompress(stream),
        (None, Some(blocks)) => lz4_legacy(blocks),
        (None, None) => {
            return Err(Defect::UnknownCompression(payload.iter().take(4).copied().collect()));
        }
    };
    vmlinux.map_err(Defect::Decompress)
}

fn decompress(stream: &[u8]) -> io::Result<Vec<u8>> {
    compression::read_all(compression::reader(stream)?)
}

fn lz4_legacy(mut blocks: &[u8]) -> io::Result<Vec<u8>> {
    let mut out = Vec::new();
    let mut block = vec![0; BLOCK_MAX];
    while !blocks.is_empty() {
        let next = split_u32(blocks).and_then(|(len, rest)| rest.split_at_checked(len as usize));
        let (data, rest) = next.ok_or(io::ErrorKind::UnexpectedEof)?;
        blocks = rest;
        let len = lz4_flex::block::decompress_into(data, &mut block).map_err(io::Error::other)?;
        out.extend_from_slice(&block[..len]);
        if out.len() as u64 > FILE_MAX {
            return Err(compression::too_large());
        }
    }
    Ok(out)
}

fn has_boot_header(image: &[u8]) -> bool {
    image.get(0x202..).is_some_and(|header| header.starts_with(b"HdrS"))
}

fn payload(image: &[u8]) -> Option<&[u8]> {
    if !has_boot_header(image) {
        return None;
    }
    let setup_sectors = match image[0x1f1] {
        0 => 4,
        sectors => usize::from(sectors),
    };
    let (offset, _) = split_u32(image.get(0x248..)?)?;
    let (len, _) = split_u32(image.get(0x24c..)?)?;
    let start = (setup_sectors + 1) * 512 + offset as usize;
    image.get(start..)?.get(..len as usize)
}

fn split_u32(bytes: &[u8]) -> Option<(u32, &[u8])> {
    let (number, rest) = bytes.split_first_chunk::<4>()?;
    Some((u32::from_le_bytes(*number), rest))
}
