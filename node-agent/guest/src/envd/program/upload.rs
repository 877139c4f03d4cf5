//! Stores the files of an upload.
//!
//! An existing file is rewritten in place, which keeps its links, owner, mode and watchers. That
//! happens only once all of its new content has arrived and has room, so a failed upload leaves the
//! old file. A new file is removed again if its upload fails.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufWriter, ErrorKind, Read, Seek as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use flate2::read::MultiGzDecoder;
use futures_util::stream;
use rustix::fs::{FallocateFlags, XattrFlags};
use rustix::io::Errno;
use rustix::rand::{GetRandomFlags, getrandom};
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::download::regular;
use super::entries::{self, file_name};
use super::socket::{Joined, cannot};
use crate::envd::envelope::CHUNK;
use crate::envd::error::{Error, Result};
use crate::envd::job::{METADATA_PREFIX, Metadata, Places, Upload};

/// The start of a staging file's name, which exists only for an instant.
pub(super) const STAGING_PREFIX: &str = ".towline-upload-";
/// Maximum size of a replacement that is staged in memory.
const IN_MEMORY_MAX: usize = 4 << 20;
/// Maximum files in one form.
const FILES_MAX: usize = 10_000;
/// Maximum bytes of a form's preamble, or of a part's headers.
const PART_HEAD_MAX: usize = 256 << 10;

/// Stores all files, and returns their descriptions.
pub(super) fn receive(places: &Places, upload: &Upload, input: impl Read) -> Result<Value> {
    let mut input: Box<dyn Read> =
        if upload.gzip { Box::new(MultiGzDecoder::new(input)) } else { Box::new(input) };

    // Without a boundary, the body is the content of one file instead of a form.
    let Some(boundary) = &upload.boundary else {
        let path = places.resolve(upload.path.as_deref().unwrap_or_default())?;
        return Ok(json!([store(&path, &mut input, &upload.metadata)?]));
    };

    let mut entries = Vec::new();
    let mut paths = BTreeSet::new();
    read_form(&mut input, boundary, &mut |name, content| {
        let name = upload.path.as_deref().or(name);
        let name =
            name.ok_or_else(|| Error::invalid("a file has no name, and there is no `path`"))?;
        let path = places.resolve(name)?;

        if paths.len() == FILES_MAX {
            return Err(Error::invalid(format!("only the first {FILES_MAX} files were uploaded")));
        }
        if !paths.insert(path.clone()) {
            let path = path.display();
            let message = format!("the upload has `{path}` twice, and ended after the first");
            return Err(Error::invalid(message));
        }

        entries.push(store(&path, content, &upload.metadata)?);
        Ok(())
    })?;
    Ok(Value::Array(entries))
}

/// The consumer of a file's name and content.
type Each<'a> = &'a mut dyn FnMut(Option<&str>, &mut dyn Read) -> Result<()>;

/// Passes on each file of a multipart form.
pub(in crate::envd) fn read_form(
    input: &mut dyn Read,
    boundary: &str,
    each: Each<'_>,
) -> Result<()> {
    let (sender, mut receiver) = mpsc::unbounded_channel::<io::Result<Vec<u8>>>();
    let pieces = stream::poll_fn(move |context| receiver.poll_recv(context));
    let mut form = multer::Multipart::new(pieces, boundary);
    let mut feeder = Feeder { input, sender: Some(sender) };

    while let Some(mut part) =
        feeder.run(form.next_field()).map_err(|error| unreadable_form(&error))?
    {
        if part.name() != Some("file") {
            return Err(Error::invalid("each part of the form must have the name `file`"));
        }
        let name = part.file_name().map(|name| name.replace(r"\\", r"\"));
        let mut content = Joined::new(|| Ok(feeder.run(part.chunk())?.map(Vec::from)));
        each(name.as_deref(), &mut content)?;
    }

    io::copy(feeder.input, &mut io::sink()).map(drop).map_err(|error| unreadable_form(&error))
}

fn unreadable_form(error: &io::Error) -> Error {
    Error::io("cannot read the form", error)
}

/// Gives the asynchronous form parser more input only when it needs some. Otherwise it would buffer
/// all that is available.
struct Feeder<'a> {
    input: &'a mut dyn Read,
    sender: Option<mpsc::UnboundedSender<io::Result<Vec<u8>>>>,
}

impl Feeder<'_> {
    fn run<T>(&mut self, step: impl Future<Output = multer::Result<T>>) -> io::Result<T> {
        let mut step = pin!(step);
        let mut fed_bytes = 0;
        loop {
            if let Poll::Ready(result) = step.as_mut().poll(&mut Context::from_waker(Waker::noop()))
            {
                return result.map_err(|error| io::Error::new(ErrorKind::InvalidData, error));
            }

            if fed_bytes > PART_HEAD_MAX {
                let message = format!("a part's head exceeds {PART_HEAD_MAX} bytes");
                return Err(io::Error::new(ErrorKind::InvalidData, message));
            }

            let sender = self.sender.as_ref().ok_or(ErrorKind::UnexpectedEof)?;
            let mut piece = vec![0; CHUNK];
            let len = self.input.read(&mut piece)?;
            piece.truncate(len);
            fed_bytes += len;
            if len == 0 || sender.send(Ok(piece)).is_err() {
                self.sender = None;
            }
        }
    }
}

fn store(path: &Path, content: &mut dyn Read, metadata: &Metadata) -> Result<Value> {
    let result = match fs::metadata(path) {
        Ok(existing) => {
            regular(path, &existing)?;
            replace(path, content, metadata)
        }
        Err(error) if error.kind() == ErrorKind::NotFound => create(path, content, metadata),
        Err(error) => Err(error),
    };
    result.map_err(|error| cannot("write", path, &error))?;

    let mut entry =
        json!({ "name": file_name(path), "type": "file", "path": path.to_string_lossy() });
    if !metadata.is_empty() {
        entry["metadata"] = json!(metadata);
    }
    Ok(entry)
}

fn create(path: &Path, content: &mut dyn Read, metadata: &Metadata) -> io::Result<()> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent)?;
    }
    let file = File::create(path)?;
    // This changes nothing, but E2B's watchers report a new file as created, changed and written.
    let _ = rustix::fs::fchown(&file, Some(rustix::process::geteuid()), None);

    let written = set_metadata(&file, path, metadata).and_then(|()| copy(content, &file));
    if written.is_err() {
        let _ = fs::canonicalize(path).and_then(fs::remove_file);
    }
    written.map(drop)
}

fn replace(path: &Path, content: &mut dyn Read, metadata: &Metadata) -> io::Result<()> {
    let mut file = File::options().write(true).open(path)?;

    // Receive all of the content before touching the file: its start in memory, and any rest in a
    // staging file.
    let mut first = Vec::new();
    let mut size = (&mut *content).take(IN_MEMORY_MAX as u64).read_to_end(&mut first)? as u64;
    let mut rest = None;
    if first.len() == IN_MEMORY_MAX {
        let directory = path.parent().unwrap_or(path);
        let staged =
            rest.insert(staging_file(directory).or_else(|_| staging_file(Path::new("/tmp")))?);
        size += copy(content, staged)?;
        staged.rewind()?;
    }

    // Reserve the space, so that a full disk fails the upload before the old content is overwritten.
    let allocated = rustix::fs::fallocate(&file, FallocateFlags::KEEP_SIZE, 0, size);
    if let Err(error @ (Errno::NOSPC | Errno::DQUOT)) = allocated {
        // Release the blocks that were allocated.
        file.set_len(file.metadata()?.len())?;
        return Err(error.into());
    }

    set_metadata(&file, path, metadata)?;
    file.write_all(&first)?;
    if let Some(mut rest) = rest {
        io::copy(&mut rest, &mut file)?;
    }
    file.set_len(size)
}

/// Creates a file without a name.
fn staging_file(directory: &Path) -> io::Result<File> {
    let mut id = [0; 8];
    getrandom(&mut id, GetRandomFlags::INSECURE)?;
    let path = directory.join(format!("{STAGING_PREFIX}{}", hex::encode(id)));
    let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    fs::remove_file(&path).map(|()| file)
}

fn copy(content: &mut dyn Read, file: &File) -> io::Result<u64> {
    let mut writer = BufWriter::with_capacity(4 * CHUNK, file);
    let size = io::copy(content, &mut writer)?;
    writer.flush().map(|()| size)
}

/// Replaces all of a file's metadata.
fn set_metadata(file: &File, path: &Path, metadata: &Metadata) -> io::Result<()> {
    for key in entries::metadata(path).keys() {
        rustix::fs::fremovexattr(file, format!("{METADATA_PREFIX}{key}"))?;
    }
    for (key, value) in metadata {
        let name = format!("{METADATA_PREFIX}{key}");
        rustix::fs::fsetxattr(file, name, value.as_bytes(), XattrFlags::empty())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    type Files = Vec<(String, Vec<u8>)>;

    fn form(files: &Files) -> Vec<u8> {
        let head = "--BB\r\nContent-Disposition: form-data; name=\"file\"; filename=";
        let part = |(name, content): &(String, Vec<u8>)| {
            [format!("{head}\"{name}\"\r\n\r\n").as_bytes(), content, b"\r\n"].concat()
        };
        files.iter().flat_map(part).chain(*b"--BB--\r\n").collect()
    }

    fn read(form: &[u8], step: usize) -> (Files, Result<()>) {
        let mut pieces = form.chunks(step);
        let mut files = Files::new();
        let mut input = Joined::new(|| Ok(pieces.next().map(Vec::from)));
        let result = read_form(&mut input, "BB", &mut |name, content| {
            let mut bytes = Vec::new();
            content.read_to_end(&mut bytes).map_err(|error| Error::io("", &error))?;
            files.push((name.unwrap_or_default().to_owned(), bytes));
            Ok(())
        });
        (files, result)
    }

    fn files() -> impl Strategy<Value = Files> {
        let content = "(\r\n--Bx|\r\n--|\r|\n|-|x|é){0,12}".prop_map(String::into_bytes);
        vec(("[a-z/ ;=é]{1,8}", content), 0..4)
    }

    proptest! {
        #[test]
        fn a_form_survives_any_split(files in files(), step in 1..200usize) {
            prop_assert_eq!(read(&form(&files), step), (files, Ok(())));
        }

        #[test]
        fn a_cut_form_fails_and_yields_only_whole_files(
            files in files(),
            cut: prop::sample::Index,
            step in 1..200usize,
        ) {
            let form = form(&files);
            let (read, result) = read(&form[..cut.index(form.len() - 2)], step);
            prop_assert!(files.starts_with(&read) && result.is_err(), "{read:?} {result:?}");
        }
    }

    #[test]
    fn an_endless_head_is_refused() {
        let error = read_form(&mut io::repeat(b'x'), "BB", &mut |_, _| Ok(())).unwrap_err();
        assert_eq!(error.status(), 400);
    }

    #[test]
    fn a_failed_upload_changes_nothing_and_a_complete_one_keeps_the_inode() {
        let directory = tempfile::tempdir().unwrap();
        let [old, link, new] = ["old", "link", "new"].map(|name| directory.path().join(name));
        for size in [0, 10, IN_MEMORY_MAX, IN_MEMORY_MAX + 10] {
            fs::write(&old, "the old content").unwrap();
            let _ = fs::hard_link(&old, &link);
            let content: Vec<u8> = (0..251).cycle().take(size).collect();
            for path in [&old, &new] {
                let mut broken =
                    content.chain(Joined::new(|| Err(ErrorKind::UnexpectedEof.into())));
                assert!(store(path, &mut broken, &Metadata::new()).is_err());
            }
            assert_eq!(fs::read(&old).unwrap(), b"the old content");
            store(&old, &mut &content[..], &Metadata::new()).unwrap();
            assert!(fs::read(&link).unwrap() == content);
            assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 2);
        }
    }
}
