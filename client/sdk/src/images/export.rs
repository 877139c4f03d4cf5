//! Takes an image out of a node's image store: to an archive, to a folder, to standard output.
//!
//! What is written is checked here as well, whatever becomes of it: the archive's names, and each
//! blob against its digest. A file or folder has its name only when it is whole.

use std::io::{self, IsTerminal as _, Read, Write};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::task::spawn_blocking;
use towline_proto::frame::FrameKind;
use towline_proto::v1::{self, StreamErrorCode, stream_open::Kind};
use towline_streams::{ArchiveReader, archive_reader};

use crate::transport::{Transport, receive, receive_within};
use crate::{Error, ErrorKind, Progress, Result};

mod layout;

/// How long the node may say nothing at all: it may wait for other exports.
const SILENCE_MAX: Duration = Duration::from_secs(600);

/// Where an image goes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Destination {
    /// An archive on standard output.
    Stdout,
    /// An archive; a file that is there is replaced.
    Archive(PathBuf),
    /// A folder with an OCI image layout, made for it.
    Layout(PathBuf),
}

impl Destination {
    /// Looks at what was named, before anything is asked for.
    pub fn at(path: &Path) -> Result<Self> {
        if path == Path::new("-") {
            if io::stdout().is_terminal() {
                let message = "refusing to write an archive to a terminal: name a .tar file";
                return Err(Error::new(ErrorKind::InvalidInput, message));
            }
            return Ok(Self::Stdout);
        }
        if path.extension().is_some_and(|extension| extension == "tar") {
            return Ok(Self::Archive(path.to_owned()));
        }
        let taken = |what: &str| {
            let message = format!(
                "`{}` already exists and {what}: name a new folder or a .tar file",
                path.display()
            );
            Error::new(ErrorKind::Io, message)
        };
        match std::fs::read_dir(path).map(|mut entries| entries.next().is_some()) {
            Ok(true) => Err(taken("is not empty")),
            Err(error) if error.kind() == io::ErrorKind::NotADirectory => {
                Err(taken("is not a folder"))
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(cannot(path, error)),
            Ok(false) | Err(_) => Ok(Self::Layout(path.to_owned())),
        }
    }

    /// Takes the archive in; `digest` is what must be in it. Blocks.
    fn take(&self, archive: &mut ArchiveReader, digest: &str) -> Result<u64> {
        match self {
            Self::Stdout => {
                let mut out = Copying { from: archive, to: io::stdout().lock(), bytes: 0 };
                layout::check(&mut out, digest, None)?;
                out.finish()
            }
            Self::Archive(path) => {
                let made = beside(path, |builder, folder| builder.tempfile_in(folder))?;
                let mut out = Copying { from: archive, to: made.as_file(), bytes: 0 };
                layout::check(&mut out, digest, None)?;
                let bytes = out.finish()?;
                made.as_file().sync_all().map_err(|e| cannot(path, e))?;
                made.persist(path).map_err(|e| cannot(path, e.error))?;
                Ok(bytes)
            }
            Self::Layout(path) => {
                let made = beside(path, |builder, folder| builder.tempdir_in(folder))?;
                let mut out = Copying { from: archive, to: io::sink(), bytes: 0 };
                layout::check(&mut out, digest, Some(made.path()))?;
                let bytes = out.finish()?;
                // Replaces an empty folder and nothing else.
                std::fs::rename(made.path(), path).map_err(|e| cannot(path, e))?;
                // Its name is gone: there is nothing left to remove.
                let _ = made.keep();
                Ok(bytes)
            }
        }
    }
}

/// Makes what is to be renamed: in the same folder, with the rights that the user's umask leaves.
fn beside<T>(
    path: &Path,
    make: impl FnOnce(&tempfile::Builder<'_, '_>, &Path) -> io::Result<T>,
) -> Result<T> {
    let folder = match path.parent() {
        Some(folder) if !folder.as_os_str().is_empty() => folder,
        _ => Path::new("."),
    };
    let mut builder = tempfile::Builder::new();
    let is_archive = path.extension().is_some_and(|extension| extension == "tar");
    let mode = if is_archive { 0o666 } else { 0o777 };
    builder.prefix(".tow-export-").permissions(std::fs::Permissions::from_mode(mode));
    make(&builder, folder).map_err(|error| cannot(path, error))
}

fn cannot(path: &Path, error: io::Error) -> Error {
    Error::io(format!("could not write `{}`", path.display()), error)
}

/// Writes on what is read.
struct Copying<'a, W> {
    from: &'a mut ArchiveReader,
    to: W,
    bytes: u64,
}

impl<W: Write> Read for Copying<'_, W> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let n = self.from.read(buffer)?;
        self.to.write_all(&buffer[..n])?;
        self.bytes += n as u64;
        Ok(n)
    }
}

impl<W: Write> Copying<'_, W> {
    /// Reads to the archive's end, beyond its last entry.
    fn finish(mut self) -> Result<u64> {
        let copied = io::copy(&mut self, &mut io::sink()).and_then(|_| self.to.flush());
        copied.map_err(|error| Error::io("could not copy the archive", error))?;
        Ok(self.bytes)
    }
}

/// Exports an image, called `name` in what is written; returns the archive's bytes.
pub async fn run(
    store: &impl Transport,
    digest: &str,
    name: &str,
    to: &Destination,
    progress: &impl Progress,
) -> Result<u64> {
    let open = v1::ImageExportOpen { digest: digest.to_owned(), name: name.to_owned() };
    let opened = store.open_stream(Kind::ImageExport(open)).await?;
    // The writer stays open to the end: the node ends the export when it closes.
    let (mut reader, _writer) = (opened.reader, opened.writer);
    let (pieces, mut archive) = archive_reader();
    let (to, digest) = (to.clone(), digest.to_owned());
    let taking = spawn_blocking(move || to.take(&mut archive, &digest));
    let ended = loop {
        let frame = match receive_within(&mut reader, "export", SILENCE_MAX).await {
            Ok(frame) => frame,
            Err(error) => break Err(error),
        };
        if frame.is(FrameKind::ImportProgress) {
            progress.image(&frame.decode()?);
        } else if frame.is(FrameKind::ExportData) {
            let last = frame.body.is_empty();
            // Who takes no more says why below.
            if pieces.send(frame.body).await.is_err() || last {
                break Ok(());
            }
        }
    };
    drop(pieces);
    let taken =
        taking.await.map_err(|error| Error::io("could not write the image", error.into()))?;
    // The node's reason is the cause of whatever the archive lacks.
    ended?;
    taken
}

/// Whether the node has the whole image. Starts an export and ends it at the first answer: a node checks that
/// it has every blob before it sends anything.
pub async fn probe(store: &impl Transport, digest: &str) -> Result<bool> {
    let open = v1::ImageExportOpen { digest: digest.to_owned(), name: String::new() };
    let mut opened = store.open_stream(Kind::ImageExport(open)).await?;
    match receive(&mut opened.reader, "export").await {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == ErrorKind::Stream(StreamErrorCode::NotFound) => Ok(false),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_named_says_what_is_written() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| Destination::at(&folder.path().join(name));
        assert!(matches!(at("x.tar").unwrap(), Destination::Archive(_)));
        assert!(matches!(at("x").unwrap(), Destination::Layout(_)));
        assert!(matches!(at("x.tar.d").unwrap(), Destination::Layout(_)));
        std::fs::create_dir(folder.path().join("empty")).unwrap();
        assert!(matches!(at("empty").unwrap(), Destination::Layout(_)));
        std::fs::write(folder.path().join("file"), b"").unwrap();
        assert!(at("file").unwrap_err().to_string().contains("is not a folder"));
        let full = Destination::at(folder.path()).unwrap_err().to_string();
        assert!(full.contains("is not empty"), "{full}");
    }
}
