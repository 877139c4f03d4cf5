//! Bounded channels between async frames and blocking code that reads or writes an archive. A
//! truncated archive is always an error.

use std::io::{self, Read, Write};

use bytes::{Bytes, BytesMut};
use tokio::sync::mpsc;

/// Size of one chunk.
const CHUNK_LEN: usize = 256 << 10;
/// Capacity of a channel in chunks, which bounds the memory of a transfer.
const QUEUE: usize = 4;

/// A blocking reader of archive chunks from a channel. An empty chunk marks the end.
#[derive(Debug)]
pub struct ArchiveReader {
    chunks: mpsc::Receiver<Bytes>,
    current: Bytes,
    ended: bool,
}

/// A blocking writer of archive chunks to a channel. [`ArchiveWriter::finish`] marks the end.
#[derive(Debug)]
pub struct ArchiveWriter {
    chunks: mpsc::Sender<Bytes>,
    buffer: BytesMut,
}

/// Returns a channel's sender and a blocking reader of its chunks.
pub fn archive_reader() -> (mpsc::Sender<Bytes>, ArchiveReader) {
    let (sender, chunks) = mpsc::channel(QUEUE);
    (sender, ArchiveReader { chunks, current: Bytes::new(), ended: false })
}

/// Returns a blocking writer and the receiver of its chunks.
pub fn archive_writer() -> (ArchiveWriter, mpsc::Receiver<Bytes>) {
    let (chunks, receiver) = mpsc::channel(QUEUE);
    (ArchiveWriter { chunks, buffer: BytesMut::new() }, receiver)
}

impl Read for ArchiveReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.current.is_empty() && !self.ended {
            match self.chunks.blocking_recv() {
                Some(chunk) if chunk.is_empty() => self.ended = true,
                Some(chunk) => self.current = chunk,
                None => return Err(io::ErrorKind::UnexpectedEof.into()),
            }
        }

        let len = into.len().min(self.current.len());
        into[..len].copy_from_slice(&self.current.split_to(len));
        Ok(len)
    }
}

impl ArchiveReader {
    /// Discards input up to the end marker, such as padding after the archive.
    pub fn drain(&mut self) -> io::Result<()> {
        io::copy(self, &mut io::sink()).map(drop)
    }
}

impl Write for ArchiveWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let len = bytes.len().min(CHUNK_LEN - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..len]);
        if self.buffer.len() == CHUNK_LEN {
            self.flush()?;
        }
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let chunk = self.buffer.split().freeze();
        self.chunks.blocking_send(chunk).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

impl ArchiveWriter {
    /// Flushes and marks the archive as complete.
    pub fn finish(mut self) -> io::Result<()> {
        self.flush()?;
        self.chunks.blocking_send(Bytes::new()).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_archive_round_trips_and_truncation_is_an_error() {
        let (mut writer, mut chunks) = archive_writer();
        let (sender, mut reader) = archive_reader();
        let bytes: Vec<u8> = (0..1_000_000u32).flat_map(u32::to_le_bytes).collect();
        let wanted = bytes.clone();
        let writing = tokio::task::spawn_blocking(move || {
            writer.write_all(&bytes).and_then(|()| writer.finish())
        });
        let reading = tokio::task::spawn_blocking(move || {
            let mut got = Vec::new();
            reader.read_to_end(&mut got).map(|_| got)
        });
        while let Some(chunk) = chunks.recv().await {
            sender.send(chunk).await.unwrap();
        }
        writing.await.unwrap().unwrap();
        assert!(reading.await.unwrap().unwrap() == wanted);

        let (sender, mut reader) = archive_reader();
        sender.send(Bytes::from_static(b"half")).await.unwrap();
        drop(sender);
        let cut = tokio::task::spawn_blocking(move || reader.read_to_end(&mut Vec::new()));
        assert_eq!(cut.await.unwrap().unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
