//! Imports an OCI image layout into a node's image store.
//!
//! The layout is sent as a tar archive and validated by the node. A directory is archived on the
//! fly; only `oci-layout`, `index.json` and the blobs are included, as regular files.

use std::fs::File;
use std::io::{self, Read as _, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use tokio::sync::mpsc;
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::v1::{self, stream_open::Kind};

use crate::transport::{Transport, receive};
use crate::{Error, ErrorKind, Progress, Result};

/// Maximum number of archive bytes per frame.
const CHUNK_SIZE: usize = 256 << 10;
/// Maximum number of chunks queued for sending.
const QUEUE_CAPACITY: usize = 8;

/// The source of an import.
#[derive(Debug)]
pub enum Source {
    /// A directory that contains `oci-layout`, `index.json` and `blobs`.
    Folder(PathBuf),
    /// A tar archive of such a directory.
    Archive(File),
    /// A tar archive on standard input.
    Stdin,
}

impl Source {
    /// Opens a directory or an archive. The path `-` means standard input.
    pub fn open(path: &Path) -> Result<Self> {
        if path == Path::new("-") {
            return Ok(Self::Stdin);
        }
        if !path.metadata().map_err(|error| read_error(path, error))?.is_dir() {
            return Ok(Self::Archive(File::open(path).map_err(|error| read_error(path, error))?));
        }

        if !path.join("oci-layout").is_file() {
            let message = format!(
                "`{}` is not an OCI image layout: it has no `oci-layout` file; \
                 `skopeo copy docker://debian:12 oci:DIR` writes one",
                path.display()
            );
            return Err(Error::new(ErrorKind::Io, message));
        }
        Ok(Self::Folder(path.to_owned()))
    }

    fn read_into(self, queue: mpsc::Sender<Bytes>) -> io::Result<()> {
        let mut out = ChunkWriter { queue, chunk: Vec::with_capacity(CHUNK_SIZE) };
        match self {
            Self::Folder(path) => pack(&path, &mut out)?,
            Self::Archive(mut file) => copy(&mut file, &mut out)?,
            Self::Stdin => copy(&mut io::stdin().lock(), &mut out)?,
        }
        out.flush()
    }
}

fn read_error(path: &Path, error: io::Error) -> Error {
    Error::io(format!("could not read `{}`", path.display()), error)
}

fn copy(from: &mut impl io::Read, out: &mut ChunkWriter) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK_SIZE];
    loop {
        match from.read(&mut buffer)? {
            0 => return Ok(()),
            len => out.write_all(&buffer[..len])?,
        }
    }
}

fn pack(path: &Path, out: &mut ChunkWriter) -> io::Result<()> {
    let mut tar = tar::Builder::new(out);
    for name in ["oci-layout", "index.json"] {
        append(&mut tar, &path.join(name), Path::new(name))?;
    }
    for algorithm in std::fs::read_dir(path.join("blobs"))? {
        let algorithm = algorithm?;
        for blob in std::fs::read_dir(algorithm.path())? {
            let blob = blob?;
            let name = Path::new("blobs").join(algorithm.file_name()).join(blob.file_name());
            append(&mut tar, &blob.path(), &name)?;
        }
    }
    tar.finish()
}

fn append(tar: &mut tar::Builder<&mut ChunkWriter>, path: &Path, name: &Path) -> io::Result<()> {
    let file = File::open(path).map_err(|error| with_path(path, &error))?;
    let size = file.metadata().map_err(|error| with_path(path, &error))?.len();

    let mut header = tar::Header::new_ustar();
    header.set_size(size);
    header.set_mode(0o644);
    header.set_entry_type(tar::EntryType::Regular);
    // If the file's size changes during the read, the node rejects the archive.
    tar.append_data(&mut header, name, file.take(size)).map_err(|error| with_path(path, &error))
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("`{}`: {error}", path.display()))
}

/// A writer that splits its input into chunks and queues them for sending.
struct ChunkWriter {
    queue: mpsc::Sender<Bytes>,
    chunk: Vec<u8>,
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let len = bytes.len().min(CHUNK_SIZE - self.chunk.len());
        self.chunk.extend_from_slice(&bytes[..len]);
        if self.chunk.len() == CHUNK_SIZE {
            self.flush()?;
        }
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.chunk.is_empty() {
            return Ok(());
        }
        let chunk = std::mem::replace(&mut self.chunk, Vec::with_capacity(CHUNK_SIZE));
        self.queue.blocking_send(chunk.into()).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

/// Imports the layout under the name `name` and returns the node's description of the image.
pub async fn run(
    store: &impl Transport,
    name: &str,
    source: Source,
    progress: &impl Progress,
) -> Result<v1::ImageImported> {
    let open = Kind::ImageImport(v1::ImageImportOpen { name: name.to_owned() });
    Ok(upload(store, open, (source, "image"), FrameKind::Imported, progress).await?.decode()?)
}

/// Sends `source` in IMPORT_DATA frames and returns the frame of the kind `answer`. Errors call the
/// source `what`.
pub(super) async fn upload(
    store: &impl Transport,
    open: Kind,
    (source, what): (Source, &str),
    answer: FrameKind,
    progress: &impl Progress,
) -> Result<Frame> {
    let opened = store.open_stream(open).await?;
    let mut reader = opened.reader;
    let mut writer = opened.writer;

    let (queue, mut chunks) = mpsc::channel(QUEUE_CAPACITY);
    let reading = tokio::task::spawn_blocking(move || source.read_into(queue));
    let sending = async {
        while let Some(chunk) = chunks.recv().await {
            writer.send(&Frame::raw(FrameKind::ImportData, chunk)).await?;
        }
        // Send the end marker only if the whole layout was read.
        reading.await.map_err(io::Error::other)??;
        writer.send(&Frame::raw(FrameKind::ImportData, Bytes::new())).await?;
        io::Result::Ok(())
    };

    // Read the node's frames while sending, because it reports progress and may refuse at any time.
    let mut sending = std::pin::pin!(sending);
    let mut is_sent = false;
    loop {
        tokio::select! {
            frame = receive(&mut reader, "import") => {
                let frame = frame?;
                if frame.is(FrameKind::ImportProgress) {
                    progress.image(&frame.decode()?);
                } else if frame.is(answer) {
                    return Ok(frame);
                }
            }
            sent = &mut sending, if !is_sent => match sent {
                Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
                    return Err(Error::io(format!("could not read the {what}"), error));
                }
                // After a broken pipe, keep reading: the node's refusal is the better error.
                _ => is_sent = true,
            },
        }
    }
}
