//! Collects the entries of a listing into frames of a bounded size.

use super::Fault;
use prost::Message as _;
use towline_filesync::BLOCK;
use towline_filesync::wire::{PAGE_BYTES, PAGE_ENTRIES_MAX};
use towline_proto::v1::{self};

/// A page of entries, sent when it is full.
#[derive(Default)]
pub(super) struct Page {
    pub(super) entries: v1::FilesEntries,
    pub(super) bytes: usize,
}

pub(super) type SendPage<'a> = &'a dyn Fn(v1::FilesEntries) -> Result<(), Fault>;

impl Page {
    pub(super) fn changed(
        &mut self,
        entry: v1::Entry,
        send_page: SendPage<'_>,
    ) -> Result<(), Fault> {
        self.bytes += entry.encoded_len();
        self.entries.changed.push(entry);
        self.send_full(send_page)
    }

    pub(super) fn unlisted(
        &mut self,
        path: v1::FilesPath,
        send_page: SendPage<'_>,
    ) -> Result<(), Fault> {
        self.bytes += path.encoded_len();
        self.entries.unlisted.push(path);
        self.send_full(send_page)
    }

    pub(super) fn content(
        &mut self,
        content: v1::FilesContent,
        send_page: SendPage<'_>,
    ) -> Result<(), Fault> {
        // Push only complete, inline content. The client requests the rest.
        let whole = content.outcome() == v1::FilesOutcome::Done
            && content.entry.as_ref().is_some_and(|entry| entry.size <= BLOCK as u64);
        if !whole {
            return Ok(());
        }
        self.bytes += content.encoded_len();
        self.entries.contents.push(content);
        self.send_full(send_page)
    }

    pub(super) fn send_full(&mut self, send_page: SendPage<'_>) -> Result<(), Fault> {
        let items = self.entries.changed.len() + self.entries.unlisted.len();
        if self.bytes < PAGE_BYTES && items < PAGE_ENTRIES_MAX {
            Ok(())
        } else {
            self.send(send_page)
        }
    }

    pub(super) fn send(&mut self, send_page: SendPage<'_>) -> Result<(), Fault> {
        self.bytes = 0;
        let entries = std::mem::take(&mut self.entries);
        if entries == v1::FilesEntries::default() { Ok(()) } else { send_page(entries) }
    }
}
