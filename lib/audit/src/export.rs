//! The export format: one line of JSON with a checkpoint, then one for each entry of its range.
//!
//! The lines are ASCII, so no terminal acts on them. Each has exactly one spelling, so a file that
//! verifies means the same to every JSON parser.

use std::fmt::Write as _;
use std::io::{self, BufRead, Read as _};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use towline_proto::v1::{AuditCheckpoint, AuditEntry, AuditEvent};

use crate::chain::{from_hex, hex};
use crate::verify::{Flaw, Verified, Verifier};

const CHECKPOINT_SCHEMA: &str = "towline.audit-checkpoint/1";
const ENTRY_SCHEMA: &str = "towline.audit-entry/1";
/// Maximum length of a line. The longest entry, all in escapes, has 11 KiB.
const LINE_MAX: u64 = 16 << 10;

/// The reason why a file is not an intact export.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    /// The file cannot be read.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The file has been converted.
    #[error("the file is in UTF-16: convert it to UTF-8")]
    Utf16,
    /// The first line is not a checkpoint.
    #[error(
        "the file does not start with a checkpoint: its start was cut or changed, or it is not an export in JSON Lines"
    )]
    NoCheckpoint,
    /// Exports were concatenated. The removal of a whole one would go unnoticed.
    #[error("line {0} starts a second export: keep each export in a file of its own")]
    Concatenated(u64),
    /// A line is not as it was exported.
    #[error("line {0} is not an entry as it was exported: it was changed, cut or reformatted")]
    Malformed(u64),
    /// The entries do not match the checkpoint.
    #[error("line {0}: {1}")]
    Flaw(u64, Flaw),
}

#[derive(Serialize, Deserialize)]
struct CheckpointLine {
    schema: String,
    cluster_id: String,
    time_ms: u64,
    first_sequence: u64,
    last_sequence: u64,
    previous_hash: String,
    last_hash: String,
    signature: String,
}

#[derive(Serialize, Deserialize)]
struct EntryLine {
    schema: String,
    sequence: u64,
    time_ms: u64,
    actor: Option<String>,
    role: String,
    on_behalf_of: Option<String>,
    action: String,
    target: Option<String>,
    target_id: Option<String>,
    project: Option<String>,
    owner: Option<String>,
    detail: Option<String>,
    refusal: Option<String>,
    count: u32,
    hash: String,
}

/// Returns the first line of an export.
pub fn checkpoint_line(checkpoint: &AuditCheckpoint) -> String {
    ascii_json(&CheckpointLine {
        schema: CHECKPOINT_SCHEMA.to_owned(),
        cluster_id: checkpoint.cluster_id.clone(),
        time_ms: checkpoint.time_ms,
        first_sequence: checkpoint.first_sequence,
        last_sequence: checkpoint.last_sequence,
        previous_hash: hex(&checkpoint.previous_hash),
        last_hash: hex(&checkpoint.last_hash),
        signature: hex(&checkpoint.signature),
    })
}

/// Returns the line of an entry.
pub fn entry_line(entry: &AuditEntry) -> String {
    let event = entry.event.clone().unwrap_or_default();
    ascii_json(&EntryLine {
        schema: ENTRY_SCHEMA.to_owned(),
        sequence: entry.sequence,
        time_ms: entry.time_ms,
        actor: non_empty(event.actor),
        role: event.role,
        on_behalf_of: non_empty(event.on_behalf_of),
        action: event.action,
        target: non_empty(event.target),
        target_id: non_empty(event.target_id),
        project: non_empty(event.project),
        owner: non_empty(event.owner),
        detail: non_empty(event.detail),
        refusal: non_empty(event.refusal),
        count: event.count,
        hash: hex(&entry.hash),
    })
}

fn non_empty(text: String) -> Option<String> {
    if text.is_empty() { None } else { Some(text) }
}

fn ascii_json(line: &impl Serialize) -> String {
    let json = serde_json::to_string(line).expect("strings and integers are valid JSON");
    let mut ascii = String::with_capacity(json.len());
    for unit in json.encode_utf16() {
        match u8::try_from(unit) {
            Ok(byte @ ..0x7f) => ascii.push(byte.into()),
            _ => write!(ascii, "\\u{unit:04x}").expect("a string accepts all writes"),
        }
    }
    ascii
}

fn parse<T: DeserializeOwned>(line: &[u8]) -> Option<T> {
    serde_json::from_slice(line).ok()
}

fn parse_checkpoint(line: &[u8]) -> Option<AuditCheckpoint> {
    let parsed: CheckpointLine = parse(line)?;
    let checkpoint = AuditCheckpoint {
        cluster_id: parsed.cluster_id,
        time_ms: parsed.time_ms,
        first_sequence: parsed.first_sequence,
        last_sequence: parsed.last_sequence,
        previous_hash: from_hex(&parsed.previous_hash)?,
        last_hash: from_hex(&parsed.last_hash)?,
        signature: from_hex(&parsed.signature)?,
    };

    // Accept only the one spelling that an export has.
    (checkpoint_line(&checkpoint).as_bytes() == line).then_some(checkpoint)
}

fn parse_entry(line: &[u8]) -> Option<AuditEntry> {
    let parsed: EntryLine = parse(line)?;
    let event = Some(AuditEvent {
        actor: parsed.actor.unwrap_or_default(),
        role: parsed.role,
        on_behalf_of: parsed.on_behalf_of.unwrap_or_default(),
        action: parsed.action,
        target: parsed.target.unwrap_or_default(),
        target_id: parsed.target_id.unwrap_or_default(),
        project: parsed.project.unwrap_or_default(),
        owner: parsed.owner.unwrap_or_default(),
        detail: parsed.detail.unwrap_or_default(),
        refusal: parsed.refusal.unwrap_or_default(),
        count: parsed.count,
    });

    let sequence = parsed.sequence;
    let time_ms = parsed.time_ms;
    let hash = from_hex(&parsed.hash)?;
    let entry = AuditEntry { sequence, time_ms, event, hash };

    // Accept only the one spelling that an export has.
    (entry_line(&entry).as_bytes() == line).then_some(entry)
}

/// Reads the next line without its ending, or the start of one that is too long.
fn read_line(file: &mut impl BufRead) -> io::Result<Option<Vec<u8>>> {
    let mut line = Vec::new();
    if file.take(LINE_MAX).read_until(b'\n', &mut line)? == 0 {
        return Ok(None);
    }
    line.pop_if(|last| *last == b'\n');
    line.pop_if(|last| *last == b'\r');
    Ok(Some(line))
}

/// Verifies an export. A byte order mark, CRLF and a final empty line are accepted.
pub fn verify(mut file: impl BufRead, public_key: &[u8]) -> Result<Verified, ExportError> {
    let first = read_line(&mut file)?.unwrap_or_default();
    if let [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [b'{', 0, ..] | [0, b'{', ..] = first.as_slice() {
        return Err(ExportError::Utf16);
    }

    let first = first.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&first);
    let checkpoint = parse_checkpoint(first).ok_or(ExportError::NoCheckpoint)?;
    let mut verifier =
        Verifier::new(checkpoint, public_key).map_err(|flaw| ExportError::Flaw(1, flaw))?;

    let mut number = 1;
    while let Some(line) = read_line(&mut file)? {
        number += 1;
        match parse_entry(&line) {
            Some(entry) => verifier.push(&entry).map_err(|flaw| ExportError::Flaw(number, flaw))?,
            None if line.is_empty() && file.fill_buf()?.is_empty() => {}
            None if parse_checkpoint(&line).is_some() => {
                return Err(ExportError::Concatenated(number));
            }
            None => return Err(ExportError::Malformed(number)),
        }
    }

    verifier.finish().map_err(|flaw| ExportError::Flaw(number, flaw))
}
