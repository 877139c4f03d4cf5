//! Compares two reflink clones of a disk by the physical addresses of their extents.
//!
//! A shared extent is never written in place, and its address is not reused while either file
//! exists. Two ranges at the same address therefore have the same content.
#![expect(unsafe_code, reason = "FS_IOC_FIEMAP has no safe form")]

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;

use rustix::ioctl::{Opcode, Updater, ioctl, opcode};

use crate::sparse::blocks_of;

const FS_IOC_FIEMAP: Opcode = opcode::read_write::<Header>(b'f', 11);
const FIEMAP_FLAG_SYNC: u32 = 0x1;
const FIEMAP_EXTENT_LAST: u32 = 0x1;
const FIEMAP_EXTENT_SHARED: u32 = 0x2000;
const XFS_SUPER_MAGIC: u32 = 0x5846_5342;
const BTRFS_SUPER_MAGIC: u32 = 0x9123_683e;
const EXTENTS_PER_CALL: u32 = 128;

/// `struct fiemap`, without its array.
#[repr(C)]
#[derive(Default)]
struct Header {
    start: u64,
    length: u64,
    flags: u32,
    mapped_extents: u32,
    extent_count: u32,
    reserved: u32,
}

/// `struct fiemap_extent`.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct RawExtent {
    logical: u64,
    physical: u64,
    length: u64,
    reserved64: [u64; 2],
    flags: u32,
    reserved: [u32; 3],
}

#[repr(C)]
struct Request {
    header: Header,
    extents: [RawExtent; EXTENTS_PER_CALL as usize],
}

struct Extent {
    range: Range<u64>,
    /// The physical address minus the offset. It is `None` unless the extent is shared and has no
    /// other flag, such as encoded, inline, unwritten or unknown.
    shift: Option<u64>,
}

/// Returns whether both files are on one file system whose addresses can be compared.
pub(crate) fn are_comparable(old: &File, new: &File) -> bool {
    let kind = rustix::fs::fstatfs(new).ok().and_then(|stat| u32::try_from(stat.f_type).ok());
    matches!(kind, Some(XFS_SUPER_MAGIC | BTRFS_SUPER_MAGIC))
        && device(old).is_some_and(|old| device(new) == Some(old))
}

fn device(file: &File) -> Option<u64> {
    Some(file.metadata().ok()?.dev())
}

/// Returns the offsets of the blocks in `range` that may differ between the files.
pub(crate) fn changed_blocks(
    old: &File,
    new: &File,
    range: Range<u64>,
) -> io::Result<BTreeSet<u64>> {
    let old = extents(old, range.clone())?;
    let new = extents(new, range.clone())?;

    let mut changed = BTreeSet::new();
    let mut at = range.start;
    while at < range.end {
        let (before, before_end) = extent_at(&old, at);
        let (after, after_end) = extent_at(&new, at);
        let end = before_end.min(after_end).min(range.end);
        let is_same = match (before, after) {
            (None, None) => true,
            (Some(before), Some(after)) => before.shift.is_some() && before.shift == after.shift,
            _ => false,
        };
        if !is_same {
            changed.extend(blocks_of(at..end));
        }
        at = end;
    }
    Ok(changed)
}

/// Returns the extent at an offset, or `None` for a hole, and the offset at which either ends.
fn extent_at(extents: &[Extent], at: u64) -> (Option<&Extent>, u64) {
    match extents.get(extents.partition_point(|extent| extent.range.end <= at)) {
        Some(extent) if extent.range.start <= at => (Some(extent), extent.range.end),
        Some(next) => (None, next.range.start),
        None => (None, u64::MAX),
    }
}

fn extents(file: &File, range: Range<u64>) -> io::Result<Vec<Extent>> {
    let mut extents = Vec::new();
    let mut at = range.start;
    while at < range.end {
        let header = Header {
            start: at,
            length: range.end - at,
            flags: FIEMAP_FLAG_SYNC,
            extent_count: EXTENTS_PER_CALL,
            ..Header::default()
        };
        let mut request = Request { header, extents: [RawExtent::default(); _] };

        // SAFETY: `Request` has the layout of `struct fiemap` with `extent_count` extents, and the
        // kernel writes no more than those.
        unsafe { ioctl(file, Updater::<FS_IOC_FIEMAP, Request>::new(&mut request)) }?;

        for raw in request.extents.iter().take(request.header.mapped_extents as usize) {
            let is_plain = raw.flags & !FIEMAP_EXTENT_LAST == FIEMAP_EXTENT_SHARED;
            let shift = is_plain.then_some(raw.physical.wrapping_sub(raw.logical));
            at = raw.logical + raw.length;
            extents.push(Extent { range: raw.logical..at, shift });
        }
        if request.header.mapped_extents == 0 {
            break;
        }
    }
    Ok(extents)
}
