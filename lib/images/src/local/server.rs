//! Answers a guest's FUSE requests from a manifest and the host's files.
//!
//! The guest is untrusted, so a request can be arbitrary bytes. Node ids are indexes into the
//! manifest: nothing outside the manifest can be addressed, and the server has no state that a
//! restart could lose. Only [`Files`] accesses the host, and only to read files in the manifest.
//! For the image of another machine, content comes from that machine instead (see `remote.rs`).

use std::collections::{BTreeSet, VecDeque};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::io::Errno;

use super::files::{Files, ReadError};
use super::fuse::{self, Attributes, ReadIn, Reply, Request, op};
use super::manifest::{Entry, Kind, Manifest};

/// Time for which the guest's kernel may cache entries and attributes. An image is immutable.
const VALID_S: u64 = 86_400;

/// Maximum size of a READ. The guest agent negotiates no more than this.
pub const READ_MAX: usize = 1 << 20;

/// Maximum number of queued user messages. Further changed files almost always have the same cause.
const MESSAGES_MAX: usize = 64;

/// The message for a file that has changed. It follows the file's name.
pub(super) const CHANGED_NOTICE: &str = "changed on your machine since the sandbox started: after `tow restart`, the sandbox has the new one";

/// Serves one local image to one guest. Requests may be handled by several threads at once.
#[derive(Debug)]
pub struct Server {
    manifest: Arc<Manifest>,
    /// The host's files, or `None` if they are on another machine.
    files: Option<Files>,
    /// The time at which a reused manifest was validated, in Unix nanoseconds.
    cutoff_ns: Option<i64>,
    messages: Mutex<Messages>,
}

#[derive(Debug, Default)]
struct Messages {
    reported: BTreeSet<u32>,
    queue: VecDeque<String>,
}

/// The range of a READ request, clamped to the file's size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadRange {
    pub(super) unique: u64,
    pub(super) index: u32,
    pub(super) offset: u64,
    pub(super) len: usize,
}

impl Server {
    /// Creates a server for a manifest of the system under the directory descriptor `root`.
    pub fn new(manifest: Arc<Manifest>, root: OwnedFd) -> Server {
        Server { files: Some(Files::new(root)), ..Server::without_files(manifest) }
    }

    /// Serves each file that was modified in place before this time, in Unix nanoseconds, as it was
    /// then. A reused manifest is thus revalidated file by file, when the guest uses one.
    pub fn with_cutoff(self, cutoff_ns: i64) -> Server {
        Server { cutoff_ns: Some(cutoff_ns), ..self }
    }

    /// Creates a server for a manifest of another machine. The caller must pass each request to
    /// [`Self::read_range`] first, and fetch any content from that machine.
    pub fn without_files(manifest: Arc<Manifest>) -> Server {
        Server { manifest, files: None, cutoff_ns: None, messages: Mutex::default() }
    }

    /// Returns the image that is served.
    pub fn manifest(&self) -> &Arc<Manifest> {
        &self.manifest
    }

    /// Handles one FUSE request and returns the reply to write to the guest's `/dev/fuse`. Returns
    /// `None` if the operation has no reply (FORGET) or the header is incomplete.
    pub fn handle(&self, request: &[u8]) -> Option<Vec<u8>> {
        let request = Request::parse(request)?;
        if matches!(request.opcode, op::FORGET | op::BATCH_FORGET | op::INTERRUPT) {
            return None;
        }
        let reply = self.reply(&request);
        Some(reply.unwrap_or_else(|error| Reply::error(request.unique, error)))
    }

    /// Returns whether [`Self::handle`] answers a request quickly and from the manifest alone.
    pub fn is_immediate(&self, request: &[u8]) -> bool {
        let Some(request) = Request::parse(request) else { return true };
        let index = u32::try_from(request.node.wrapping_sub(1)).ok();
        let Some(node) = index.and_then(|index| self.manifest.entry(index)) else { return true };

        let subject = match (request.opcode, request.body) {
            (op::LOOKUP, [name @ .., 0]) if node.kind == Kind::Folder => {
                self.manifest.child(&node, name).and_then(|index| self.manifest.entry(index))
            }
            (op::GETATTR | op::READLINK, _) => Some(node),
            _ => return false,
        };

        // With a cutoff, a file's attributes are checked against the host, which can block. Other
        // entries never are.
        self.cutoff_ns.is_none() || subject.is_none_or(|entry| entry.kind != Kind::File)
    }

    /// Returns the user messages queued since the last call.
    pub fn take_messages(&self) -> Vec<String> {
        let mut messages = self.messages.lock();
        messages.queue.drain(..).collect()
    }

    fn reply(&self, request: &Request<'_>) -> Result<Vec<u8>, Errno> {
        match request.opcode {
            op::LOOKUP => self.lookup(request),
            op::GETATTR => {
                let (index, entry) = self.node(request.node)?;
                let mut reply = Reply::new(request.unique, 104);
                reply.attr(&self.attributes(index, &entry), VALID_S);
                Ok(reply.finish())
            }
            op::READLINK => self.read_link(request),
            op::READ => self.read(request),
            op::READDIR => self.read_dir(request, false),
            op::READDIRPLUS => self.read_dir(request, true),
            op::STATFS => {
                let mut reply = Reply::new(request.unique, 80);
                reply.statfs(u64::from(self.manifest.count()));
                Ok(reply.finish())
            }
            opcode if op::WRITES.contains(&opcode) => Err(Errno::ROFS),
            _ => Err(Errno::NOSYS),
        }
    }

    fn node(&self, node: u64) -> Result<(u32, Entry), Errno> {
        let index = node.checked_sub(1).and_then(|index| u32::try_from(index).ok());
        let index = index.ok_or(Errno::NOENT)?;
        Ok((index, self.entry(index).ok_or(Errno::NOENT)?))
    }

    pub(super) fn entry(&self, index: u32) -> Option<Entry> {
        let entry = self.manifest.entry(index)?;
        match (&self.files, self.cutoff_ns) {
            (Some(files), Some(cutoff_ns)) if entry.kind == Kind::File => {
                files.revalidate(&self.manifest.path(index), entry, cutoff_ns)
            }
            _ => Some(entry),
        }
    }

    fn dir(&self, node: u64) -> Result<(u32, Entry), Errno> {
        let (index, entry) = self.node(node)?;
        if entry.kind == Kind::Folder { Ok((index, entry)) } else { Err(Errno::NOTDIR) }
    }

    fn lookup(&self, request: &Request<'_>) -> Result<Vec<u8>, Errno> {
        let (_, dir) = self.dir(request.node)?;
        let name = request.body.strip_suffix(&[0]).ok_or(Errno::INVAL)?;
        if name.len() > 255 {
            return Err(Errno::NAMETOOLONG);
        }

        let mut reply = Reply::new(request.unique, 128);
        // A missing name is answered with a negative entry, which the guest caches, not with ENOENT.
        let child = self.manifest.child(&dir, name);
        let child = child.and_then(|index| Some((index, self.entry(index)?)));
        let attributes = child.map(|(index, entry)| self.attributes(index, &entry));
        reply.entry(attributes.as_ref(), VALID_S);
        Ok(reply.finish())
    }

    fn read_link(&self, request: &Request<'_>) -> Result<Vec<u8>, Errno> {
        let (_, entry) = self.node(request.node)?;
        if entry.kind != Kind::Symlink {
            return Err(Errno::INVAL);
        }
        let target = self.manifest.target(&entry);
        let mut reply = Reply::new(request.unique, target.len());
        reply.bytes(target);
        Ok(reply.finish())
    }

    fn read(&self, request: &Request<'_>) -> Result<Vec<u8>, Errno> {
        let ReadRange { unique, index, offset, len } = self.parse_read(request)?;
        let mut reply = Reply::new(unique, len);
        if len > 0 {
            let read = self.content(index, offset, reply.space(len));
            read.map_err(|error| self.report_read_error(index, error))?;
        }
        Ok(reply.finish())
    }

    /// Fills a buffer from a local file.
    pub(super) fn content(
        &self,
        index: u32,
        offset: u64,
        buffer: &mut [u8],
    ) -> Result<(), ReadError> {
        let entry = self.entry(index).ok_or(ReadError::Changed)?;
        let files = self.files.as_ref().ok_or(ReadError::Os(Errno::IO))?;
        let read = files.read(&self.manifest, index, &entry.identity, offset, buffer)?;
        // The size matched the manifest, so a short read means that the file was truncated
        // meanwhile.
        if read == buffer.len() { Ok(()) } else { Err(ReadError::Changed) }
    }

    /// Returns the entry that a request reads, without any access to the host.
    #[doc(hidden)] // internal
    pub fn entry_read_by(&self, request: &[u8]) -> Option<u32> {
        let request = Request::parse(request).filter(|request| request.opcode == op::READ)?;
        let index = u32::try_from(request.node.checked_sub(1)?).ok()?;
        (index < self.manifest.count()).then_some(index)
    }

    /// Returns the range that a request reads, or `None` unless it is a valid, non-empty READ.
    pub fn read_range(&self, request: &[u8]) -> Option<ReadRange> {
        let request = Request::parse(request).filter(|request| request.opcode == op::READ)?;
        self.parse_read(&request).ok().filter(|range| range.len > 0)
    }

    fn parse_read(&self, request: &Request<'_>) -> Result<ReadRange, Errno> {
        let (index, entry) = self.node(request.node)?;
        match entry.kind {
            Kind::Folder => return Err(Errno::ISDIR),
            Kind::Symlink => return Err(Errno::INVAL),
            Kind::File => {}
        }

        let args = ReadIn::parse(request.body).ok_or(Errno::INVAL)?;
        // Reject an oversized read, because the kernel would treat a short reply as end of file.
        let size = usize::try_from(args.size).ok().filter(|size| *size <= READ_MAX);
        let size = size.ok_or(Errno::INVAL)?;
        let remaining = entry.identity.size.saturating_sub(args.offset);
        let len = usize::try_from(remaining).unwrap_or(usize::MAX).min(size);
        Ok(ReadRange { unique: request.unique, index, offset: args.offset, len })
    }

    fn read_dir(&self, request: &Request<'_>, plus: bool) -> Result<Vec<u8>, Errno> {
        let (index, dir) = self.dir(request.node)?;
        let args = ReadIn::parse(request.body).ok_or(Errno::INVAL)?;
        let size = usize::try_from(args.size).unwrap_or(usize::MAX).min(READ_MAX);
        let mut reply = Reply::new(request.unique, size.min(64 << 10));

        let mut position = args.offset;
        loop {
            // Offsets count entries: `.`, `..`, then the children.
            let (name, index, entry) = match position {
                0 => (&b"."[..], index, dir),
                1 => {
                    let parent = self.manifest.entry(dir.parent).ok_or(Errno::IO)?;
                    (&b".."[..], dir.parent, parent)
                }
                _ => {
                    let child = u32::try_from(position - 2).ok().filter(|n| *n < dir.children);
                    let Some(child) = child else { break };
                    let child = dir.first_child + child;
                    let Some(entry) = self.entry(child) else {
                        // The file has become private since the manifest was built.
                        position += 1;
                        continue;
                    };
                    (self.child_name(child), child, entry)
                }
            };

            if reply.payload_len() + fuse::dirent_len(name, plus) > size {
                break;
            }

            let attributes = self.attributes(index, &entry);
            if plus {
                // The kernel takes no reference to `.` and `..`, so they are sent as node 0.
                let child_attributes = if position > 1 { Some(&attributes) } else { None };
                reply.entry(child_attributes, VALID_S);
            }
            position += 1;
            reply.dirent(attributes.node, position, entry.kind, name);
        }
        Ok(reply.finish())
    }

    fn child_name(&self, index: u32) -> &[u8] {
        self.manifest.entry(index).map(|entry| self.manifest.name(&entry)).unwrap_or_default()
    }

    fn attributes(&self, index: u32, entry: &Entry) -> Attributes {
        // Hard links share a node id, so the guest sees one inode with several names.
        let node = if entry.kind == Kind::File { entry.canonical } else { index };
        Attributes {
            node: u64::from(node) + 1,
            kind: entry.kind,
            permissions: entry.permissions,
            size: match entry.kind {
                Kind::Folder => 4096,
                Kind::File => entry.identity.size,
                Kind::Symlink => self.manifest.target(entry).len() as u64,
            },
            mtime_ns: entry.identity.mtime_ns,
            ctime_ns: entry.identity.ctime_ns,
            links: if entry.kind == Kind::Folder { 2 } else { entry.names },
            uid: entry.uid,
            gid: entry.gid,
        }
    }

    fn report_read_error(&self, index: u32, error: ReadError) -> Errno {
        match error {
            ReadError::Changed => {
                self.notify(index, CHANGED_NOTICE);
                Errno::STALE
            }
            ReadError::Os(_) => {
                self.notify(index, &error.to_string());
                Errno::IO
            }
        }
    }

    /// Queues a message for the user, at most once per file.
    pub(super) fn notify(&self, index: u32, message: &str) {
        let mut messages = self.messages.lock();
        if messages.queue.len() >= MESSAGES_MAX
            || messages.reported.len() >= 16 * MESSAGES_MAX
            || !messages.reported.insert(index)
        {
            return;
        }
        let path = String::from_utf8_lossy(&self.manifest.path(index)).into_owned();
        messages.queue.push_back(format!("/{path} {message}"));
    }
}
