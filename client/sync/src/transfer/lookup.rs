//! Pipelined lookups of paths in the sandbox. Ten thousand files cost little more than one round
//! trip.

use std::collections::BTreeMap;
use std::sync::mpsc;

use towline_filesync::wire::{self, FilesKind};
use towline_filesync::{Entry, TreePath};
use towline_proto::v1;

use crate::error::SyncError;
use crate::transfer::REQUEST_PATHS_MAX;
use crate::transfer::link::{Receiver, Sender};

/// Maximum number of outstanding requests. They fit in the stream's buffer, so sending does not
/// block while the sandbox hashes a large file.
const REQUESTS_IN_FLIGHT_MAX: usize = 512;

/// The level of detail in which a lookup reports a file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Detail {
    /// Its size, mode and times.
    Metadata,
    /// Also the digest of its contents, for which the sandbox has to read it.
    Contents,
    /// Its metadata at the latest restore, and only if the sandbox has deleted it since.
    DeletedSinceRestore,
}

/// Looks up the current entries of these paths. Each response is handled on arrival, because later
/// messages from the sandbox are newer.
pub(crate) fn lookup(
    paths: &[TreePath],
    detail: Detail,
    out: &Sender,
    incoming: &mut Receiver,
    take: impl FnMut(TreePath, Option<Entry>, &Receiver),
) -> Result<(), SyncError> {
    query(FilesKind::Lookup, paths, detail, out, incoming, take)
}

/// Returns those of these paths that exist now ([`FilesKind::Lookup`]) or are open for writing
/// ([`FilesKind::Writers`]).
pub(crate) fn find(
    kind: FilesKind,
    paths: &[TreePath],
    out: &Sender,
    incoming: &mut Receiver,
) -> Result<BTreeMap<TreePath, Entry>, SyncError> {
    let mut entries = BTreeMap::new();
    query(kind, paths, Detail::Metadata, out, incoming, |path, entry, _| {
        entries.extend(entry.map(|entry| (path, entry)));
    })?;
    Ok(entries)
}

fn query(
    kind: FilesKind,
    paths: &[TreePath],
    detail: Detail,
    out: &Sender,
    incoming: &mut Receiver,
    mut take: impl FnMut(TreePath, Option<Entry>, &Receiver),
) -> Result<(), SyncError> {
    if paths.is_empty() {
        return Ok(());
    }

    let contents = detail == Detail::Contents;
    let deleted_since_restore = detail == Detail::DeletedSinceRestore;
    // The guest hashes contents before it responds, so small requests keep responses flowing.
    let at_once = if contents { 1 } else { REQUEST_PATHS_MAX };

    // The channel has one token for each outstanding request, which bounds their number.
    let (requested, answered) = mpsc::sync_channel(REQUESTS_IN_FLIGHT_MAX);
    std::thread::scope(|scope| {
        let out = out.clone();
        let requester = scope.spawn(move || -> Result<(), SyncError> {
            for paths in paths.chunks(at_once) {
                if requested.send(()).is_err() {
                    break;
                }
                let paths = paths.iter().map(wire::path).collect();
                out.send(kind, &v1::FilesLookup { paths, contents, deleted_since_restore })?;
            }
            Ok(())
        });

        // Move the receiver into the scope. An early return then drops it, which stops the requester.
        let answered = answered;
        for paths in paths.chunks(at_once) {
            let response: v1::FilesFound =
                incoming.expect(FilesKind::Found, "waiting for its FOUND")?;
            let _ = answered.recv();
            let entries = wire::entries(response.entries)?;
            if !entries.iter().map(|(path, _)| path).eq(paths.iter()) {
                return Err(SyncError::Protocol("a response is for the wrong paths".to_owned()));
            }
            for (path, entry) in entries {
                take(path, entry, incoming);
            }
        }

        match requester.join() {
            Ok(result) => result,
            Err(panic) => std::panic::resume_unwind(panic),
        }
    })
}
