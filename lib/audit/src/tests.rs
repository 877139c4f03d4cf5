//! Tests of exports: the released format, and every kind of tampering.

use towline_proto::v1::{AuditCheckpoint, AuditEntry, AuditEvent};

use crate::export::{self, ExportError, checkpoint_line, entry_line};
use crate::{Flaw, GENESIS, Signer, Verified, entry_hash};

fn signer() -> Signer {
    Signer::from_seed(&[7; 32]).unwrap()
}

/// Returns a log of five entries.
fn chain(actor: &str) -> Vec<AuditEntry> {
    let mut previous = GENESIS.to_vec();
    let entry = |sequence| {
        let event = Some(AuditEvent {
            actor: actor.into(),
            role: "user".into(),
            action: "sandbox.create".into(),
            target: "\x1b[2J\u{9b}\u{1f980}".into(),
            ..AuditEvent::default()
        });
        let mut entry = AuditEntry { sequence, time_ms: 1000 * sequence, event, hash: vec![] };
        entry.hash = entry_hash(&previous, &entry);
        previous.clone_from(&entry.hash);
        entry
    };
    (1..=5).map(entry).collect()
}

/// Returns the lines of an export of the entries after `after`, up to `last`.
fn export(log: &[AuditEntry], after: usize, last: usize) -> Vec<String> {
    let hash = |count: usize| log[..count].last().map_or(GENESIS.to_vec(), |it| it.hash.clone());
    let mut checkpoint = AuditCheckpoint {
        cluster_id: "cluster_a".into(),
        time_ms: 9000,
        first_sequence: after as u64 + 1,
        last_sequence: last as u64,
        previous_hash: hash(after),
        last_hash: hash(last),
        signature: vec![],
    };
    signer().sign(&mut checkpoint);
    [checkpoint_line(&checkpoint)]
        .into_iter()
        .chain(log[after..last].iter().map(entry_line))
        .collect()
}

fn verify(text: impl AsRef<[u8]>) -> Result<Verified, ExportError> {
    export::verify(text.as_ref(), signer().public_key())
}

fn flaw(lines: &[String]) -> Flaw {
    match verify(lines.join("\n")) {
        Err(ExportError::Flaw(_, flaw)) => flaw,
        other => panic!("{other:?}"),
    }
}

#[test]
fn format_is_the_released_one() {
    let golden = include_str!("../golden/export-1.jsonl");
    assert_eq!(export(&chain("ada"), 0, 5).join("\n") + "\n", golden);
    assert!(golden.bytes().all(|byte| byte == b'\n' || (b' '..=b'~').contains(&byte)));
    verify(golden).unwrap();
    verify(format!("\u{feff}{}\r\n", golden.replace('\n', "\r\n"))).unwrap();
}

#[test]
fn every_changed_or_deleted_byte_is_found() {
    let intact = export(&chain("ada"), 3, 5).join("\n").into_bytes();
    verify(&intact).unwrap();
    for at in 0..intact.len() {
        let mut changed = intact.clone();
        let mut shorter = intact.clone();
        changed[at] ^= 1;
        shorter.remove(at);
        assert!(verify(changed).is_err() && verify(shorter).is_err(), "byte {at}");
        assert!(verify(&intact[..at]).is_err(), "cut at {at}");
    }
}

#[test]
fn deleted_and_repeated_entries_are_named() {
    let intact = export(&chain("ada"), 0, 5);
    for sequence in 1..=5 {
        let mut deleted = intact.clone();
        let mut repeated = intact.clone();
        repeated.insert(sequence, deleted.remove(sequence));
        assert_eq!(flaw(&deleted), Flaw::Missing(sequence as u64, sequence as u64));
        assert_eq!(flaw(&repeated), Flaw::Unexpected(sequence as u64));
    }
    assert!(matches!(verify(intact[1..].join("\n")), Err(ExportError::NoCheckpoint)));
}

#[test]
fn recomputed_chain_needs_the_key() {
    let mut forged = export(&chain("eve"), 0, 5);
    let other = Signer::from_seed(&[8; 32]).unwrap();
    let result = export::verify(forged.join("\n").as_bytes(), other.public_key());
    assert!(matches!(result, Err(ExportError::Flaw(1, Flaw::Signature))));
    forged[0] = export(&chain("ada"), 0, 5).remove(0);
    assert_eq!(flaw(&forged), Flaw::Rewritten);
}

#[test]
fn exports_must_join_up() {
    let range = |actor, after, last| verify(export(&chain(actor), after, last).join("\n")).unwrap();
    let first = range("ada", 0, 2);
    for (after, last) in [(2, 5), (1, 5), (0, 1), (2, 2)] {
        assert_eq!(first.check_continued_by(&range("ada", after, last)), Ok(()));
    }
    assert_eq!(first.check_continued_by(&range("ada", 3, 5)), Err(Flaw::Missing(3, 3)));
    assert_eq!(first.check_continued_by(&range("eve", 2, 5)), Err(Flaw::Forked(2)));
}

#[test]
fn endless_line_is_refused() {
    let endless = std::io::BufReader::new(std::io::repeat(b' '));
    assert!(matches!(export::verify(endless, &[]), Err(ExportError::NoCheckpoint)));
}
