//! The `sftp-server` program: version 3 of the protocol, with OpenSSH's common extensions.
//!
//! The process serves one client, one request at a time, so its file operations block.

mod attributes;
mod extensions;

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, OpenOptions, ReadDir};
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use russh_sftp::protocol::{
    self, Attrs, Data, FileAttributes, Handle, Name, OpenFlags, Packet, SftpHandle, Status,
    StatusCode, Version,
};
use russh_sftp::server::{Config, Handler, StatusReply};
use tokio::net::unix::pipe;
use tokio::sync::oneshot;

/// Maximum size of a request.
const PACKET_MAX: u32 = 256 << 10;
/// Maximum size of one read or write, which leaves room for the rest of a packet.
const DATA_MAX: u32 = PACKET_MAX - 1024;
/// Maximum number of open files and directories.
const HANDLES_MAX: usize = 1024;
/// Maximum number of directory entries in one response.
const ENTRIES_MAX: usize = 100;

pub(super) fn run(_: &[OsString]) -> io::Result<()> {
    if let Some(home) = std::env::var_os("HOME") {
        // A user without a home directory stays in the working directory.
        let _ = std::env::set_current_dir(home);
    }

    tokio::runtime::Builder::new_current_thread().enable_io().build()?.block_on(async {
        let input = pipe::Receiver::from_owned_fd(io::stdin().as_fd().try_clone_to_owned()?)?;
        let output = pipe::Sender::from_owned_fd(io::stdout().as_fd().try_clone_to_owned()?)?;

        let (alive, ended) = oneshot::channel();
        let server = Server { handles: BTreeMap::new(), last_handle: 0, _alive: alive };
        let config = Config { max_client_packet_len: PACKET_MAX };
        russh_sftp::server::run_with_config(tokio::io::join(input, output), server, config).await;
        let _ = ended.await;
        Ok(())
    })
}

/// The state of one client.
struct Server {
    handles: BTreeMap<SftpHandle, Open>,
    last_handle: u64,
    /// Dropped with the server, at the end of the input.
    _alive: oneshot::Sender<()>,
}

enum Open {
    File(File),
    Directory(ReadDir),
}

/// The status of a failed request.
struct Failed(StatusReply);

type Reply<T> = Result<T, Failed>;

impl From<Failed> for StatusReply {
    fn from(failed: Failed) -> Self {
        failed.0
    }
}

impl From<io::Error> for Failed {
    fn from(error: io::Error) -> Self {
        let code = match error.kind() {
            ErrorKind::NotFound | ErrorKind::NotADirectory => StatusCode::NoSuchFile,
            ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => {
                StatusCode::PermissionDenied
            }
            _ => StatusCode::Failure,
        };
        Self(code.with_message(error.to_string()))
    }
}

fn failure(message: &str) -> Failed {
    Failed(StatusCode::Failure.with_message(message))
}

fn ok(id: u32) -> Status {
    let error_message = "Success".to_owned();
    let language_tag = "en".to_owned();
    Status { id, status_code: StatusCode::Ok, error_message, language_tag }
}

fn one_name(id: u32, path: &Path) -> Name {
    let filename = path.to_string_lossy().into_owned();
    let attrs = FileAttributes::default();
    Name { id, files: vec![protocol::File { longname: filename.clone(), filename, attrs }] }
}

/// Refuses a path that was not UTF-8: the library has replaced its bytes, so it names another file.
fn exact(path: &str) -> Reply<&Path> {
    if path.contains(char::REPLACEMENT_CHARACTER) && fs::symlink_metadata(path).is_err() {
        return Err(failure("the name is not UTF-8"));
    }
    Ok(Path::new(if path.is_empty() { "." } else { path }))
}

/// Resolves a path whose last component may be missing, as OpenSSH does.
fn resolve(path: &Path) -> io::Result<PathBuf> {
    let path = std::path::absolute(path)?;
    fs::canonicalize(&path).or_else(|error| match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) if error.kind() == ErrorKind::NotFound => {
            Ok(fs::canonicalize(parent)?.join(name))
        }
        _ => Err(error),
    })
}

impl Server {
    fn insert(&mut self, id: u32, open: impl FnOnce() -> io::Result<Open>) -> Reply<Handle> {
        if self.handles.len() >= HANDLES_MAX {
            return Err(failure("too many open files"));
        }
        self.last_handle += 1;
        let handle = SftpHandle::from(self.last_handle.to_string());
        self.handles.insert(handle.clone(), open()?);
        Ok(Handle { id, handle })
    }

    fn file(&self, handle: &SftpHandle) -> Reply<&File> {
        match self.handles.get(handle) {
            Some(Open::File(file)) => Ok(file),
            Some(Open::Directory(_)) | None => Err(failure("not an open file")),
        }
    }
}

impl Handler for Server {
    type Error = Failed;

    fn unimplemented(&self) -> Failed {
        Failed(StatusCode::OpUnsupported.into())
    }

    async fn init(&mut self, _: u32, _: HashMap<String, String>) -> Reply<Version> {
        Ok(Version { extensions: extensions::supported(), ..Version::new() })
    }

    async fn open(
        &mut self,
        id: u32,
        path: String,
        flags: OpenFlags,
        attrs: FileAttributes,
    ) -> Reply<Handle> {
        let path = exact(&path)?;
        let mut options = OpenOptions::from(flags);
        // The standard library refuses to truncate a file that it opens for appending.
        if flags.contains(OpenFlags::APPEND | OpenFlags::TRUNCATE) {
            options.truncate(false).custom_flags(libc::O_TRUNC);
        }
        options.mode(attrs.permissions.unwrap_or(0o666) & 0o7777);
        self.insert(id, || options.open(path).map(Open::File))
    }

    async fn close(&mut self, id: u32, handle: SftpHandle) -> Reply<Status> {
        self.handles.remove(&handle).map(|_| ok(id)).ok_or_else(|| failure("not an open file"))
    }

    async fn read(&mut self, id: u32, handle: SftpHandle, offset: u64, length: u32) -> Reply<Data> {
        let mut data = vec![0; length.min(DATA_MAX) as usize];
        let read = self.file(&handle)?.read_at(&mut data, offset)?;
        if read == 0 && length > 0 {
            return Err(Failed(StatusCode::Eof.into()));
        }
        data.truncate(read);
        Ok(Data { id, data })
    }

    async fn write(
        &mut self,
        id: u32,
        handle: SftpHandle,
        at: u64,
        data: Vec<u8>,
    ) -> Reply<Status> {
        self.file(&handle)?.write_all_at(&data, at)?;
        Ok(ok(id))
    }

    async fn stat(&mut self, id: u32, path: String) -> Reply<Attrs> {
        Ok(Attrs { id, attrs: attributes::of(&fs::metadata(exact(&path)?)?) })
    }

    async fn lstat(&mut self, id: u32, path: String) -> Reply<Attrs> {
        Ok(Attrs { id, attrs: attributes::of(&fs::symlink_metadata(exact(&path)?)?) })
    }

    async fn fstat(&mut self, id: u32, handle: SftpHandle) -> Reply<Attrs> {
        Ok(Attrs { id, attrs: attributes::of(&self.file(&handle)?.metadata()?) })
    }

    async fn setstat(&mut self, id: u32, path: String, attrs: FileAttributes) -> Reply<Status> {
        let path = exact(&path)?;
        if let Some(size) = attrs.size {
            OpenOptions::new().write(true).open(path)?.set_len(size)?;
        }
        attributes::set(path, &attrs)?;
        Ok(ok(id))
    }

    async fn fsetstat(
        &mut self,
        id: u32,
        handle: SftpHandle,
        attrs: FileAttributes,
    ) -> Reply<Status> {
        let file = self.file(&handle)?;
        if let Some(size) = attrs.size {
            file.set_len(size)?;
        }
        attributes::set(Path::new(&format!("/proc/self/fd/{}", file.as_raw_fd())), &attrs)?;
        Ok(ok(id))
    }

    async fn opendir(&mut self, id: u32, path: String) -> Reply<Handle> {
        let path = exact(&path)?;
        self.insert(id, || fs::read_dir(path).map(Open::Directory))
    }

    async fn readdir(&mut self, id: u32, handle: SftpHandle) -> Reply<Name> {
        let Some(Open::Directory(entries)) = self.handles.get_mut(&handle) else {
            return Err(failure("not an open directory"));
        };

        let mut files = Vec::new();
        while files.len() < ENTRIES_MAX
            && let Some(entry) = entries.next().transpose()?
        {
            // An entry may have been removed since it was listed.
            if let Ok(metadata) = entry.metadata() {
                files.push(attributes::entry(&entry.file_name(), &metadata));
            }
        }
        if files.is_empty() { Err(Failed(StatusCode::Eof.into())) } else { Ok(Name { id, files }) }
    }

    async fn remove(&mut self, id: u32, path: String) -> Reply<Status> {
        fs::remove_file(exact(&path)?)?;
        Ok(ok(id))
    }

    async fn mkdir(&mut self, id: u32, path: String, attrs: FileAttributes) -> Reply<Status> {
        DirBuilder::new()
            .mode(attrs.permissions.unwrap_or(0o777) & 0o7777)
            .create(exact(&path)?)?;
        Ok(ok(id))
    }

    async fn rmdir(&mut self, id: u32, path: String) -> Reply<Status> {
        fs::remove_dir(exact(&path)?)?;
        Ok(ok(id))
    }

    async fn realpath(&mut self, id: u32, path: String) -> Reply<Name> {
        Ok(one_name(id, &resolve(exact(&path)?)?))
    }

    async fn rename(&mut self, id: u32, from: String, to: String) -> Reply<Status> {
        // Only the `posix-rename` extension replaces a file.
        if fs::symlink_metadata(&to).is_ok() {
            return Err(failure("the new name exists"));
        }
        fs::rename(exact(&from)?, exact(&to)?)?;
        Ok(ok(id))
    }

    async fn readlink(&mut self, id: u32, path: String) -> Reply<Name> {
        Ok(one_name(id, &fs::read_link(exact(&path)?)?))
    }

    /// Takes the target first, as OpenSSH does, although the specification has it second.
    async fn symlink(&mut self, id: u32, target: String, link: String) -> Reply<Status> {
        std::os::unix::fs::symlink(exact(&target)?, exact(&link)?)?;
        Ok(ok(id))
    }

    async fn extended(&mut self, id: u32, request: String, data: Vec<u8>) -> Reply<Packet> {
        extensions::serve(self, id, &request, data.into())
    }
}
