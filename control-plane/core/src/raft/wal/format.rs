//! The on-disk format of segments, records and snapshot files. Integers are little-endian. Records
//! are 8-byte aligned, which shortens the search for records after corruption.

use prost::Message;
use prost::encoding::{WireType, encode_key};
use towline_proto::v1::SnapshotRecord;

pub(super) const SEGMENT_MAGIC: [u8; 8] = *b"towwal01";
pub(super) const SNAPSHOT_MAGIC: [u8; 8] = *b"towsnp01";
const RECORD_MAGIC: u32 = 0x7472_3031;
/// The field number of `SnapshotRecord.state`.
const STATE_FIELD: u32 = 4;

/// Size of a segment header.
pub(super) const HEADER_BYTES: u64 = 40;
/// Size of a record header: magic, length, previous record's CRC, durable segment and offset, and
/// the record's own CRC.
pub(super) const RECORD_BYTES: usize = 40;
/// Maximum payload length that the decoder accepts.
const PAYLOAD_MAX: usize = 256 << 20;

/// A position in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(super) struct Position {
    pub(super) segment: u64,
    pub(super) offset: u64,
}

pub(super) fn segment_name(number: u64) -> String {
    format!("wal-{number:016x}")
}

pub(super) fn snapshot_name(index: u64) -> String {
    format!("snapshot-{index:016x}")
}

pub(super) fn number_of(name: &str, prefix: &str) -> Option<u64> {
    let hex = name.strip_prefix(prefix)?;
    if hex.len() != 16 {
        return None;
    }
    u64::from_str_radix(hex, 16).ok()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    pub(super) member: u64,
    pub(super) number: u64,
    /// The CRC of the previous segment's last record.
    pub(super) chain: u32,
}

impl SegmentHeader {
    pub(super) fn encode(self) -> Vec<u8> {
        let mut bytes = SEGMENT_MAGIC.to_vec();
        bytes.extend(self.member.to_le_bytes());
        bytes.extend(self.number.to_le_bytes());
        bytes.extend(self.chain.to_le_bytes());
        bytes.resize(36, 0);
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        bytes
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes = bytes.get(..40)?;
        if bytes[..8] != SEGMENT_MAGIC || u32_at(bytes, 36) != crc32c::crc32c(&bytes[..36]) {
            return None;
        }

        Some(Self { member: u64_at(bytes, 8), number: u64_at(bytes, 16), chain: u32_at(bytes, 24) })
    }
}

/// A record with a valid checksum.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Record<'a> {
    /// The CRC of the previous record.
    pub(super) previous: u32,
    pub(super) synced: Position,
    pub(super) crc: u32,
    pub(super) payload: &'a [u8],
}

pub(super) fn record_size(payload: usize) -> u64 {
    ((RECORD_BYTES + payload).next_multiple_of(8)) as u64
}

/// Encodes a record. Also returns its CRC, which the next record chains to.
pub(super) fn encode_record(previous: u32, synced: Position, payload: &[u8]) -> (Vec<u8>, u32) {
    let size = usize::try_from(record_size(payload.len())).unwrap_or(usize::MAX);
    let mut bytes = Vec::with_capacity(size);
    bytes.extend(RECORD_MAGIC.to_le_bytes());
    bytes.extend(u32::try_from(payload.len()).unwrap_or(u32::MAX).to_le_bytes());
    bytes.extend(previous.to_le_bytes());
    bytes.extend(0u32.to_le_bytes());
    bytes.extend(synced.segment.to_le_bytes());
    bytes.extend(synced.offset.to_le_bytes());
    bytes.extend(0u32.to_le_bytes());

    // The checksum covers the header up to here, and the payload.
    let crc = crc32c::crc32c_append(crc32c::crc32c(&bytes), payload);
    bytes.extend(crc.to_le_bytes());
    bytes.extend(payload);
    bytes.resize(size, 0);
    (bytes, crc)
}

/// Decodes the record at the start of `bytes`, if it is intact.
pub(super) fn decode_record(bytes: &[u8]) -> Option<Record<'_>> {
    let head = bytes.get(..RECORD_BYTES)?;
    if u32_at(head, 0) != RECORD_MAGIC {
        return None;
    }

    let length = usize::try_from(u32_at(head, 4)).ok().filter(|length| *length <= PAYLOAD_MAX)?;
    let payload = bytes.get(RECORD_BYTES..RECORD_BYTES + length)?;
    let crc = crc32c::crc32c_append(crc32c::crc32c(&head[..36]), payload);
    if crc != u32_at(head, 36) {
        return None;
    }

    Some(Record {
        previous: u32_at(head, 8),
        synced: Position { segment: u64_at(head, 16), offset: u64_at(head, 24) },
        crc,
        payload,
    })
}

pub(super) fn encode_snapshot(snapshot: &SnapshotRecord) -> Vec<u8> {
    let length = snapshot.encoded_len();
    let mut bytes = Vec::with_capacity(20 + length);
    bytes.extend(SNAPSHOT_MAGIC);
    bytes.extend((length as u64).to_le_bytes());
    bytes.extend([0; 4]);

    // Encode in place: a snapshot can be hundreds of megabytes.
    snapshot.encode(&mut bytes).expect("a vector grows as needed");
    let crc = crc32c::crc32c(&bytes[20..]);
    bytes[16..20].copy_from_slice(&crc.to_le_bytes());
    bytes
}

/// Returns the part of a snapshot file that precedes a state with this length and CRC. Its size
/// depends on neither, so it can be written after the state.
pub(super) fn snapshot_prefix(label: &SnapshotRecord, length: usize, crc: u32) -> Vec<u8> {
    let mut fields = label.encode_to_vec();
    encode_key(STATE_FIELD, WireType::LengthDelimited, &mut fields);
    // A varint that is padded to eight bytes.
    fields.extend((0..7).map(|digit| (length >> (7 * digit)).to_le_bytes()[0] | 0x80));
    fields.push(0);

    let mut bytes = SNAPSHOT_MAGIC.to_vec();
    bytes.extend(((fields.len() + length) as u64).to_le_bytes());
    bytes.extend(crc32c::crc32c_combine(crc32c::crc32c(&fields), crc, length).to_le_bytes());
    bytes.extend(fields);
    bytes
}

pub(super) fn decode_snapshot(bytes: &[u8]) -> Option<SnapshotRecord> {
    let head = bytes.get(..20)?;
    let payload = &bytes[20..];
    let is_intact = head[..8] == SNAPSHOT_MAGIC
        && u64_at(head, 8) == payload.len() as u64
        && u32_at(head, 16) == crc32c::crc32c(payload);
    if !is_intact {
        return None;
    }
    SnapshotRecord::decode(payload).ok()
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    bytes[at..at + 4].try_into().map_or(0, u32::from_le_bytes)
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    bytes[at..at + 8].try_into().map_or(0, u64::from_le_bytes)
}
