//! Notices that a sandbox's branch may have moved.
//!
//! A command counts as use of a sandbox, so asking git every second would keep it awake. A lookup on a
//! files stream does not count, and shows whether the files that store the branch have changed.

use std::time::Duration;

use prost::Message;
use towline_filesync::TreePath;
use towline_filesync::wire::{self, FilesKind};
use towline_proto::limits::GUEST_PROTOCOL;
use towline_proto::v1::{self, stream_open::Kind};
use towline_sdk::transport::{OpenedStream, Transport};

use super::Branch;
use crate::error::SyncError;
use crate::review::ReviewError;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The files that store a branch which has no file of its own.
const SHARED_FILES: [&[u8]; 2] = [b".git/packed-refs", b".git/reftable/tables.list"];

/// The versions of the files that store a branch.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct RefFiles(Vec<v1::Entry>);

/// An open stream to a sandbox.
#[derive(Debug)]
pub struct RefWatch {
    stream: OpenedStream,
    lookup: v1::FilesLookup,
}

impl RefWatch {
    /// Opens the stream. That does not wake a sleeping sandbox.
    pub async fn open(branch: &Branch, sandbox: &impl Transport) -> Result<Self, ReviewError> {
        let mut paths = vec![wire::path(&branch.ref_file()?)];
        for file in SHARED_FILES {
            paths.extend(TreePath::from_bytes(file).as_ref().map(wire::path));
        }

        let open = v1::FilesOpen { protocol: GUEST_PROTOCOL, ..Default::default() };
        let mut stream = sandbox.open_stream(Kind::Files(open)).await?;
        // Such a session does not lock the tree. A guest agent that predates it at least releases the
        // lock of a live one.
        let hello = v1::FilesHello {
            protocol: wire::GROUPS_VERSION,
            downloads_only: true,
            live: true,
            ..Default::default()
        };
        let _: v1::FilesReady =
            ask(&mut stream, FilesKind::Hello, &hello, FilesKind::Ready).await?;
        Ok(Self { stream, lookup: v1::FilesLookup { paths, ..Default::default() } })
    }

    /// Returns the current versions of the branch's files.
    pub async fn look(&mut self) -> Result<RefFiles, ReviewError> {
        let found: v1::FilesFound =
            ask(&mut self.stream, FilesKind::Lookup, &self.lookup, FilesKind::Found).await?;
        Ok(RefFiles(found.entries))
    }
}

async fn ask<M: Message + Default>(
    stream: &mut OpenedStream,
    kind: FilesKind,
    request: &impl Message,
    response_kind: FilesKind,
) -> Result<M, SyncError> {
    let exchange = async {
        stream.writer.send(&wire::frame(kind, request)).await.ok()?;
        loop {
            let frame = stream.reader.next().await.ok()??;
            if !wire::is(&frame, FilesKind::News) {
                return Some(frame);
            }
        }
    };

    let Ok(Some(frame)) = tokio::time::timeout(RESPONSE_TIMEOUT, exchange).await else {
        return Err(SyncError::Cut { doing: "watching the sandbox's branch", source: None });
    };
    Ok(wire::expect(&frame, response_kind, "READY or FOUND")?)
}
