//! The git working trees of a folder ([`GitLayout`]), and their encoding in the file protocol.
//! Pure.
//!
//! The client discovers them and sends them to the guest, so both ends classify paths alike and the
//! guest needs no git.

use std::io;

use prost::Message as _;
pub use towline_proto::v1::{GitIgnoreFile, GitLayout, GitWorktree};

/// Size limit of an encoded layout, which must fit in one frame.
const ENCODED_BYTES_MAX: usize = 900 << 10;

/// Size limit of a layout before compression.
const BYTES_MAX: usize = 64 << 20;

/// Returns the working tree of a folder that has its own `.git` directory, or no repository yet.
pub fn plain_worktree() -> GitWorktree {
    let index = b".git/index".to_vec();
    let exclude = b".git/info/exclude".to_vec();
    GitWorktree { index, exclude, ..GitWorktree::default() }
}

/// Encodes a layout for the guest.
pub fn encode(layout: &GitLayout) -> io::Result<Vec<u8>> {
    let encoded = zstd::bulk::compress(&layout.encode_to_vec(), 0)?;
    if layout.encoded_len() > BYTES_MAX || encoded.len() > ENCODED_BYTES_MAX {
        return Err(io::Error::other(format!(
            "git's ignore rules and tracked paths from outside the folder exceed the limit of {} KiB \
             (compressed); shorten the rules, or use the top of the repository as the folder",
            ENCODED_BYTES_MAX >> 10
        )));
    }
    Ok(encoded)
}

/// Decodes a layout; `None` if the field is empty.
pub fn decode(encoded: &[u8]) -> io::Result<Option<GitLayout>> {
    if encoded.is_empty() {
        return Ok(None);
    }
    let size = zstd::zstd_safe::get_frame_content_size(encoded).ok().flatten();
    let size = size.and_then(|size| usize::try_from(size).ok()).filter(|size| *size <= BYTES_MAX);
    let size = size.ok_or_else(|| io::Error::other("the git layout has no valid size"))?;
    let bytes = zstd::bulk::decompress(encoded, size)?;
    GitLayout::decode(&bytes[..]).map(Some).map_err(io::Error::other)
}
