//! Extracts the ELF kernel from a compressed x86 boot image. Emulated guests start half a second
//! sooner if they need not decompress it.
//!
//! Only LZ4 legacy frames are supported, as used by Debian's cloud kernel.

use super::PackageError;

const LZ4_LEGACY: [u8; 4] = 0x184c_2102_u32.to_le_bytes();
/// Decompressed size of every block of a legacy frame but the last.
const BLOCK_MAX: usize = 8 << 20;
/// Maximum size of the decompressed kernel.
const VMLINUX_MAX: usize = 512 << 20;

/// Returns the ELF image inside a bzImage.
pub(super) fn vmlinux(image: &[u8]) -> Result<Vec<u8>, PackageError> {
    let payload = payload(image).ok_or(PackageError::NoBootHeader)?;
    let Some(mut blocks) = payload.strip_prefix(&LZ4_LEGACY) else {
        let start = payload.get(..4).unwrap_or_default();
        return Err(PackageError::NotLz4(start.to_vec()));
    };
    let mut out = Vec::new();
    let mut block = vec![0; BLOCK_MAX];
    while let Some((len, rest)) = split_u32(blocks) {
        // The payload ends with the decompressed size, which is not a block.
        if rest.is_empty() {
            break;
        }
        let data = rest.get(..len as usize).ok_or(PackageError::Truncated)?;
        blocks = &rest[len as usize..];
        let unpacked =
            lz4_flex::block::decompress_into(data, &mut block).map_err(PackageError::Decompress)?;
        out.extend_from_slice(&block[..unpacked]);
        if out.len() > VMLINUX_MAX {
            return Err(PackageError::TooLarge(VMLINUX_MAX));
        }
    }
    if !out.starts_with(b"\x7fELF") {
        return Err(PackageError::NotElf);
    }
    Ok(out)
}

fn payload(image: &[u8]) -> Option<&[u8]> {
    if image.get(0x202..0x206)? != b"HdrS" {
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

#[cfg(test)]
#[expect(clippy::cast_possible_truncation, reason = "the test's sizes are small")]
mod tests {
    use super::*;

    fn image(payload: &[u8]) -> Vec<u8> {
        let mut image = vec![0; 1024];
        image[0x1f1] = 1;
        image[0x202..0x206].copy_from_slice(b"HdrS");
        image[0x24c..0x250].copy_from_slice(&(payload.len() as u32).to_le_bytes());
        image.extend_from_slice(payload);
        image
    }

    fn packed(elf: &[u8]) -> Vec<u8> {
        let mut payload = LZ4_LEGACY.to_vec();
        for block in elf.chunks(BLOCK_MAX) {
            let block = lz4_flex::block::compress(block);
            payload.extend_from_slice(&(block.len() as u32).to_le_bytes());
            payload.extend_from_slice(&block);
        }
        payload.extend_from_slice(&(elf.len() as u32).to_le_bytes());
        payload
    }

    #[test]
    fn a_multi_block_image_is_extracted() {
        let mut elf = b"\x7fELF".to_vec();
        elf.extend((0..BLOCK_MAX + 1000).map(|at| (at % 255) as u8));
        assert!(vmlinux(&image(&packed(&elf))).unwrap() == elf);
    }

    #[test]
    fn a_malformed_image_is_an_error_not_a_panic() {
        let good = image(&packed(b"\x7fELF and more"));
        for len in 0..good.len() {
            assert!(vmlinux(&good[..len]).is_err(), "cut to {len} bytes");
        }
        let error = vmlinux(&image(b"\xfd7zXZ....")).unwrap_err();
        assert!(matches!(error, PackageError::NotLz4(_)), "{error}");
    }
}
