//! Watches a directory with inotify, and sends its events at once or keeps them for the next poll.

use std::collections::{BTreeMap, VecDeque};
use std::ffi::OsStr;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::Errno;
use serde_json::json;

use super::entries::{Entries, children, file_name};
use super::socket::{Socket, cannot};
use super::upload::STAGING_PREFIX;
use crate::envd::envelope::CHUNK;
use crate::envd::error::{Error, Result};
use crate::envd::job::{MESSAGE_MAX, Places, Watch};

/// Maximum directories of one watcher.
const DIRECTORIES_MAX: usize = 65_536;
/// Maximum bytes of events that wait for a poll.
const QUEUE_MAX: usize = 16 << 20;
/// The magic numbers of NFS, SMB, CIFS, SMB 2 and FUSE, where inotify misses remote changes.
const NETWORK_FILE_SYSTEMS: [u32; 5] = [0x6969, 0x517b, 0xff53_4d42, 0xfe53_4d42, 0x6573_5546];

const APPEARED: ReadFlags = ReadFlags::CREATE.union(ReadFlags::MOVED_TO);
/// The protocol's event types, and whether the file may still exist after each.
const TYPES: [(ReadFlags, &str, bool); 5] = [
    (APPEARED, "EVENT_TYPE_CREATE", true),
    (ReadFlags::MODIFY, "EVENT_TYPE_WRITE", true),
    (ReadFlags::ATTRIB, "EVENT_TYPE_CHMOD", true),
    (ReadFlags::DELETE.union(ReadFlags::DELETE_SELF), "EVENT_TYPE_REMOVE", false),
    (ReadFlags::MOVED_FROM.union(ReadFlags::MOVE_SELF), "EVENT_TYPE_RENAME", false),
];

struct Watcher {
    inotify: OwnedFd,
    root: PathBuf,
    is_recursive: bool,
    /// Present if events include their entries.
    entries: Option<Entries>,
    /// The watched directories, by watch descriptor.
    directories: BTreeMap<i32, PathBuf>,
    /// Events as JSON, and their total size.
    queue: VecDeque<String>,
    queued: usize,
}

/// Watches until the guest agent closes the socket.
pub(super) fn serve(
    places: &Places,
    request: &Watch,
    socket: Socket<'_>,
    is_polled: bool,
) -> Result<()> {
    let mut watcher = Watcher::new(places.resolve(&request.path)?, request)?;
    socket.send(if is_polled { b"" } else { br#"{"start":{}}"# })?;

    loop {
        let mut ready =
            [PollFd::new(socket.0, PollFlags::IN), PollFd::new(&watcher.inotify, PollFlags::IN)];
        match poll(&mut ready, None) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(cannot("watch", &watcher.root, &error.into())),
        }

        let is_asked = !ready[0].revents().is_empty();
        if is_asked && socket.receive().is_err() {
            return Ok(());
        }

        // A poll gets the events of all changes that were made before it.
        while watcher.read()? && is_asked && watcher.queued < MESSAGE_MAX {}
        if is_asked {
            socket.send(watcher.batch().as_bytes())?;
        }
        while !is_polled && let Some(event) = watcher.pop() {
            socket.send(format!(r#"{{"filesystem":{event}}}"#).as_bytes())?;
        }
    }
}

impl Watcher {
    fn new(root: PathBuf, request: &Watch) -> Result<Self> {
        let stats =
            rustix::fs::statfs(&root).map_err(|error| cannot("watch", &root, &error.into()))?;
        let kind = u32::try_from(stats.f_type).unwrap_or(0);
        if NETWORK_FILE_SYSTEMS.contains(&kind) && !request.allow_network_mounts {
            let root = root.display();
            let message = format!("`{root}` is on a network file system: allow network mounts");
            return Err(Error::invalid(message));
        }

        let mut watcher = Self {
            inotify: inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)
                .map_err(|error| cannot("watch", &root, &error.into()))?,
            root: root.clone(),
            is_recursive: request.recursive,
            entries: request.include_entry.then(Entries::new),
            directories: BTreeMap::new(),
            queue: VecDeque::new(),
            queued: 0,
        };
        watcher.add(root, false)?;
        Ok(watcher)
    }

    /// Watches a directory, and if recursive those below it that the user can read. The content of
    /// a new one is reported, because it may be older than the watch.
    fn add(&mut self, top: PathBuf, is_new: bool) -> Result<()> {
        let types = TYPES.iter().fold(0, |all, (flags, ..)| all | flags.bits());
        let flags =
            WatchFlags::from_bits_retain(types) | WatchFlags::ONLYDIR | WatchFlags::EXCL_UNLINK;

        let mut pending = vec![top];
        while let Some(path) = pending.pop() {
            // The root may be a symlink, but no link below it is followed.
            let is_root = path == self.root;
            let flags = if is_root { flags } else { flags | WatchFlags::DONT_FOLLOW };
            match inotify::add_watch(&self.inotify, &path, flags) {
                Ok(watch) if self.directories.len() < DIRECTORIES_MAX => {
                    self.directories.insert(watch, path.clone());
                }
                Ok(_) | Err(Errno::NOSPC) => {
                    return Err(Error::limit(
                        "there are too many directories: watch a smaller tree",
                    ));
                }
                Err(error) if is_root => return Err(cannot("watch", &path, &error.into())),
                // A directory below the root may be unreadable, or gone already.
                Err(_) => continue,
            }

            let inner =
                if self.is_recursive { children(&path).unwrap_or_default() } else { vec![] };
            for (child, is_directory) in inner {
                if is_new {
                    self.report(&child, APPEARED)?;
                }
                if is_directory {
                    pending.push(child);
                }
            }
        }
        Ok(())
    }

    /// Handles one buffer of events. Returns false if there were none.
    fn read(&mut self) -> Result<bool> {
        let mut buffer = vec![MaybeUninit::uninit(); CHUNK];
        let mut reader = inotify::Reader::new(&self.inotify, &mut buffer);
        let mut events = Vec::new();
        while events.is_empty() || !reader.is_buffer_empty() {
            let event = match reader.next() {
                Ok(event) => event,
                Err(Errno::AGAIN) => return Ok(false),
                Err(error) => return Err(cannot("watch", &self.root, &io::Error::from(error))),
            };
            let name = event.file_name().map(|name| OsStr::from_bytes(name.to_bytes()).to_owned());
            events.push((event.wd(), event.events(), name));
        }

        for (watch, flags, name) in events {
            self.handle(watch, flags, name.as_deref())?;
        }
        Ok(true)
    }

    fn handle(&mut self, watch: i32, flags: ReadFlags, name: Option<&OsStr>) -> Result<()> {
        if flags.contains(ReadFlags::QUEUE_OVERFLOW) {
            return Err(overflow());
        }
        if flags.contains(ReadFlags::IGNORED) {
            self.directories.remove(&watch);
        }

        let path = match (self.directories.get(&watch), name) {
            (Some(directory), Some(name)) => directory.join(name),
            // The parent of any other directory reports its changes.
            (Some(directory), None) if *directory == self.root => directory.clone(),
            _ => return Ok(()),
        };
        self.report(&path, flags)?;

        // In a recursive watch, the set of watched directories follows the tree.
        if !self.is_recursive || !flags.contains(ReadFlags::ISDIR) {
            return Ok(());
        }
        if flags.contains(ReadFlags::MOVED_FROM) {
            for (watch, _) in
                self.directories.extract_if(.., |_, directory| directory.starts_with(&path))
            {
                let _ = inotify::remove_watch(&self.inotify, watch);
            }
        }
        if flags.intersects(APPEARED) {
            self.add(path, flags.contains(ReadFlags::CREATE))?;
        }
        Ok(())
    }

    fn report(&mut self, path: &Path, flags: ReadFlags) -> Result<()> {
        let kind = TYPES.iter().find(|(causes, ..)| flags.intersects(*causes));
        let Some((_, kind, exists)) = kind else { return Ok(()) };
        if file_name(path).starts_with(STAGING_PREFIX) {
            return Ok(());
        }

        let name = path.strip_prefix(&self.root).unwrap_or(path).to_string_lossy();
        let mut event = json!({ "name": if name.is_empty() { "." } else { &name }, "type": kind });
        if *exists
            && let Some(entries) = &self.entries
            && let Ok(entry) = entries.describe(path)
        {
            event["entry"] = entry;
        }

        let event = event.to_string();
        self.queued += event.len();
        self.queue.push_back(event);
        if self.queued > QUEUE_MAX { Err(overflow()) } else { Ok(()) }
    }

    fn pop(&mut self) -> Option<String> {
        self.queue.pop_front().inspect(|event| self.queued -= event.len())
    }

    /// Returns the answer to a poll, with the oldest events that fit in a message.
    fn batch(&mut self) -> String {
        let mut answer = r#"{"events":["#.to_owned();
        while self.queue.front().is_some_and(|event| answer.len() + event.len() + 3 <= MESSAGE_MAX)
        {
            if !answer.ends_with('[') {
                answer.push(',');
            }
            answer.extend(self.pop());
        }
        answer + "]}"
    }
}

fn overflow() -> Error {
    Error::limit("events were lost because they were not read in time: create a new watcher")
}
