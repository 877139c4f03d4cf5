//! Exports an image from a node's image store to an archive, a directory or standard output.
//!
//! For every destination, the client validates the entry names and the digest of each blob. A file
//! or directory is written under a temporary name and renamed once it is complete.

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

/// Timeout between frames from the node, which may queue this export behind others.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// The destination of an export.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Destination {
    /// A tar archive on standard output.
    Stdout,
    /// A tar archive. An existing file is replaced.
    Archive(PathBuf),
    /// An OCI image layout in a new or empty directory.
    Layout(PathBuf),
}

impl Destination {
    /// Chooses the destination for a path: standard output for `-`, an archive for a name ending in
    /// `.tar`, and an image layout otherwise.
    ///
    /// Fails if the archive would go to a terminal, or if the layout's path exists and is not an
    /// empty directory.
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

        match std::fs::read_dir(path).map(|mut entries| entries.next().is_some()) {
            Ok(true) => Err(already_exists(path, "is not empty")),
            Err(error) if error.kind() == io::ErrorKind::NotADirectory => {
                Err(already_exists(path, "is not a folder"))
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(write_error(path, error)),
            Ok(false) | Err(_) => Ok(Self::Layout(path.to_owned())),
        }
    }

    /// Validates and writes the archive, which must contain the image `digest`. Blocks the thread.
    fn write(&self, archive: &mut ArchiveReader, digest: &str) -> Result<u64> {
        match self {
            Self::Stdout => {
                let mut out = Tee { from: archive, to: io::stdout().lock(), bytes: 0 };
                layout::check(&mut out, digest, None)?;
                out.finish()
            }
            Self::Archive(path) => {
                let temp = create_temp(path, |builder, folder| builder.tempfile_in(folder))?;
                let mut out = Tee { from: archive, to: temp.as_file(), bytes: 0 };
                layout::check(&mut out, digest, None)?;
                let bytes = out.finish()?;
                temp.as_file().sync_all().map_err(|e| write_error(path, e))?;
                temp.persist(path).map_err(|e| write_error(path, e.error))?;
                Ok(bytes)
            }
            Self::Layout(path) => {
                let temp = create_temp(path, |builder, folder| builder.tempdir_in(folder))?;
                let mut out = Tee { from: archive, to: io::sink(), bytes: 0 };
                layout::check(&mut out, digest, Some(temp.path()))?;
                let bytes = out.finish()?;
                // `rename` can replace only an empty directory.
                std::fs::rename(temp.path(), path).map_err(|e| write_error(path, e))?;
                // The temporary path no longer exists, so disable its cleanup.
                let _ = temp.keep();
                Ok(bytes)
            }
        }
    }
}

/// Creates a temporary file or directory next to `path`, with the default mode for the umask.
fn create_temp<T>(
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
    make(&builder, folder).map_err(|error| write_error(path, error))
}

fn already_exists(path: &Path, problem: &str) -> Error {
    let message = format!(
        "`{}` already exists and {problem}: name a new folder or a .tar file",
        path.display()
    );
    Error::new(ErrorKind::Io, message)
}

fn write_error(path: &Path, error: io::Error) -> Error {
    Error::io(format!("could not write `{}`", path.display()), error)
}

/// A reader that copies everything it reads to a writer.
struct Tee<'a, W> {
    from: &'a mut ArchiveReader,
    to: W,
    bytes: u64,
}

impl<W: Write> Read for Tee<'_, W> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let n = self.from.read(buffer)?;
        self.to.write_all(&buffer[..n])?;
        self.bytes += n as u64;
        Ok(n)
    }
}

impl<W: Write> Tee<'_, W> {
    /// Copies the padding after the last entry and returns the total number of bytes.
    fn finish(mut self) -> Result<u64> {
        let copied = io::copy(&mut self, &mut io::sink()).and_then(|_| self.to.flush());
        copied.map_err(|error| Error::io("could not copy the archive", error))?;
        Ok(self.bytes)
    }
}

/// Exports the image `digest` under the name `name`. Returns the size of the archive in bytes.
pub async fn run(
    store: &impl Transport,
    digest: &str,
    name: &str,
    to: &Destination,
    progress: &impl Progress,
) -> Result<u64> {
    let open = v1::ImageExportOpen {
        digest: digest.to_owned(),
        name: name.to_owned(),
        ..Default::default()
    };
    write(store, open, to, progress).await
}

/// Like [`run`], and includes the image's attestations.
pub async fn run_with_attestations(
    store: &impl Transport,
    digest: &str,
    name: &str,
    to: &Destination,
    progress: &impl Progress,
) -> Result<u64> {
    let digest = digest.to_owned();
    let name = name.to_owned();
    let open = v1::ImageExportOpen { digest, name, attestations: true, artifact: false };
    write(store, open, to, progress).await
}

async fn write(
    store: &impl Transport,
    open: v1::ImageExportOpen,
    to: &Destination,
    progress: &impl Progress,
) -> Result<u64> {
    let to = to.clone();
    let digest = open.digest.clone();
    consume(store, open, progress, move |archive| to.write(archive, &digest)).await
}

/// Passes an export's archive to `read`, which may block, and may return before the archive's end.
pub(super) async fn consume<T: Send + 'static>(
    store: &impl Transport,
    open: v1::ImageExportOpen,
    progress: &impl Progress,
    read: impl FnOnce(&mut ArchiveReader) -> Result<T> + Send + 'static,
) -> Result<T> {
    let opened = store.open_stream(Kind::ImageExport(open)).await?;
    // Keep the writer open: the node cancels the export when it closes.
    let mut reader = opened.reader;
    let _writer = opened.writer;

    let (chunks, mut archive) = archive_reader();
    let writing = spawn_blocking(move || read(&mut archive));

    let ended = loop {
        let frame = match receive_within(&mut reader, "export", IDLE_TIMEOUT).await {
            Ok(frame) => frame,
            Err(error) => break Err(error),
        };
        if frame.is(FrameKind::ImportProgress) {
            progress.image(&frame.decode()?);
        } else if frame.is(FrameKind::ExportData) {
            let is_last = frame.body.is_empty();
            // If the writing task has failed, its error is returned below.
            if chunks.send(frame.body).await.is_err() || is_last {
                break Ok(());
            }
        }
    };

    drop(chunks);
    let result =
        writing.await.map_err(|error| Error::io("could not write the image", error.into()))?;
    // Prefer the stream's error, since it explains a truncated archive.
    ended?;
    result
}

/// Returns whether the node has the complete image.
///
/// Starts an export and cancels it after the first frame. A node checks that it has every blob
/// before it sends anything.
pub async fn probe(store: &impl Transport, digest: &str) -> Result<bool> {
    let open = v1::ImageExportOpen {
        digest: digest.to_owned(),
        name: String::new(),
        ..Default::default()
    };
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
    fn the_path_selects_the_destination() {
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
