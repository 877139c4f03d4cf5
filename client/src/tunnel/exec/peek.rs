//! Copies input from a file or a pipe without removing it, so that the bytes which a command never
//! reads stay there for the next program.
//!
//! The input thread peeks, and the driver consumes as much as the guest reports as read.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use parking_lot::Mutex;
use rustix::fs::{FileType, SeekFrom};
use towline_proto::limits::DATA_CHUNK_MAX;

/// The capacity to which a busy pipe is enlarged, which is the most that Linux grants by default.
///
/// Peeking cannot get further ahead than this, so it would slow a long pipe down. Once a command has
/// read this much, the rest of the pipe is therefore read in the ordinary way.
const PIPE_WINDOW: u64 = 1 << 20;

/// A file or a pipe whose bytes can be copied before they are consumed.
#[derive(Debug)]
pub(super) struct Peeker {
    source: OwnedFd,
    kind: Kind,
    offsets: Mutex<Offsets>,
}

#[derive(Debug)]
enum Kind {
    /// A regular file, with its position before the command.
    File { start: u64 },
    #[cfg(target_os = "linux")]
    Pipe(pipe::Tap),
}

/// The numbers of bytes that were copied, and that were removed from the source.
#[derive(Debug, Default)]
struct Offsets {
    peeked: u64,
    consumed: u64,
}

impl Peeker {
    /// Returns `None` if this system cannot peek at such a source.
    pub(super) fn new(source: impl AsFd) -> Option<Self> {
        let source = source.as_fd().try_clone_to_owned().ok()?;
        let kind = match FileType::from_raw_mode(rustix::fs::fstat(&source).ok()?.st_mode) {
            FileType::RegularFile => Kind::File { start: rustix::fs::tell(&source).ok()? },
            #[cfg(target_os = "linux")]
            FileType::Fifo if towline_system::Calls::selected() == towline_system::Calls::Linux => {
                Kind::Pipe(pipe::Tap::new(&source).ok()?)
            }
            _ => return None,
        };
        Some(Self { source, kind, offsets: Mutex::default() })
    }

    /// Waits for bytes that were not returned before. Returns none at the end of the input.
    pub(super) fn peek(&self) -> io::Result<Vec<u8>> {
        match &self.kind {
            Kind::File { start } => {
                let position = start + self.offsets.lock().peeked;
                let mut bytes = vec![0; DATA_CHUNK_MAX];
                let len = rustix::io::pread(&self.source, &mut bytes[..], position)?;
                bytes.truncate(len);
                self.offsets.lock().peeked += len as u64;
                Ok(bytes)
            }
            #[cfg(target_os = "linux")]
            Kind::Pipe(tap) => loop {
                let mut offsets = self.offsets.lock();
                if let Some(bytes) = tap.copy(&self.source, offsets.peeked - offsets.consumed)? {
                    offsets.peeked += bytes.len() as u64;
                    return Ok(bytes);
                }
                drop(offsets);
                tap.wait()?;
            },
        }
    }

    /// Removes the bytes before `offset` from the source, but none that were not peeked at.
    pub(super) fn consume_to(&self, offset: u64) -> io::Result<()> {
        let mut offsets = self.offsets.lock();
        let len = offset.min(offsets.peeked).saturating_sub(offsets.consumed);
        if len == 0 {
            return Ok(());
        }
        offsets.consumed += len;

        match &self.kind {
            Kind::File { start } => {
                rustix::fs::seek(&self.source, SeekFrom::Start(start + offsets.consumed))?;
            }
            #[cfg(target_os = "linux")]
            Kind::Pipe(_) => drop(pipe::take(&self.source, len)?),
        }
        Ok(())
    }

    /// Whether this is a pipe of which the command has read so much that peeking should end.
    pub(super) fn is_long_pipe(&self) -> bool {
        !matches!(self.kind, Kind::File { .. }) && self.offsets.lock().consumed >= PIPE_WINDOW
    }
}

#[cfg(target_os = "linux")]
mod pipe {
    use std::io;
    use std::mem::MaybeUninit;
    use std::os::fd::OwnedFd;

    use rustix::event::{PollFd, PollFlags, Timespec, epoll, poll};
    use rustix::io::{Errno, ioctl_fionread};
    use rustix::pipe::{PipeFlags, SpliceFlags, fcntl_setpipe_size, pipe_with, tee};

    use super::PIPE_WINDOW;

    /// A pipe with this many bytes is enlarged. Others are not, because each user has a quota.
    const BUSY_BYTES: u64 = 32 << 10;
    /// Some older kernels do not announce a write to a pipe that has data, so a wait ends after this.
    const WAIT_MAX: Timespec = Timespec { tv_sec: 0, tv_nsec: 200_000_000 };

    /// A second pipe into which `tee` copies the source, and a way to wait for each write to it.
    #[derive(Debug)]
    pub(super) struct Tap {
        reader: OwnedFd,
        writer: OwnedFd,
        writes: OwnedFd,
    }

    impl Tap {
        pub(super) fn new(source: &OwnedFd) -> io::Result<Self> {
            let (reader, writer) = pipe_with(PipeFlags::CLOEXEC)?;

            // The source stays readable while it has bytes that were copied, so wait for edges.
            let writes = epoll::create(epoll::CreateFlags::CLOEXEC)?;
            let flags = epoll::EventFlags::IN | epoll::EventFlags::ET;
            epoll::add(&writes, source, epoll::EventData::new_u64(0), flags)?;
            Ok(Self { reader, writer, writes })
        }

        /// Copies the bytes after the first `skip`. Returns `None` if more have yet to be written.
        pub(super) fn copy(&self, source: &OwnedFd, skip: u64) -> io::Result<Option<Vec<u8>>> {
            // Check for the end first. The count below is then final.
            let mut polled = [PollFd::new(source, PollFlags::IN)];
            rustix::io::retry_on_intr(|| poll(&mut polled, Some(&Timespec::default())))?;
            let has_ended = polled[0].revents().contains(PollFlags::HUP);

            let available = ioctl_fionread(source)?;
            if available <= skip {
                return Ok(if has_ended { Some(Vec::new()) } else { None });
            }

            let window = usize::try_from(PIPE_WINDOW).unwrap_or(usize::MAX);
            if available >= BUSY_BYTES && fcntl_setpipe_size(&self.writer, window).is_ok() {
                // A failure only makes the transfer slower.
                let _ = fcntl_setpipe_size(source, window);
            }

            let copied = match tee(source, &self.writer, window, SpliceFlags::NONBLOCK) {
                Err(Errno::AGAIN | Errno::INTR) => return Ok(None),
                copied => copied?,
            };
            let bytes = take(&self.reader, copied as u64)?;
            let new = bytes.get(usize::try_from(skip).unwrap_or(usize::MAX)..).unwrap_or_default();
            Ok(if new.is_empty() { None } else { Some(new.to_vec()) })
        }

        /// Waits until the source may have changed.
        pub(super) fn wait(&self) -> io::Result<()> {
            let mut events = [MaybeUninit::<epoll::Event>::uninit()];
            match epoll::wait(&self.writes, &mut events, Some(&WAIT_MAX)) {
                Ok(_) | Err(Errno::INTR) => Ok(()),
                Err(error) => Err(error.into()),
            }
        }
    }

    /// Reads up to `len` bytes that are in a pipe already.
    pub(super) fn take(pipe: &OwnedFd, len: u64) -> io::Result<Vec<u8>> {
        let len = len.min(ioctl_fionread(pipe)?);
        let mut bytes = vec![0; usize::try_from(len).map_err(io::Error::other)?];
        let read = rustix::io::retry_on_intr(|| rustix::io::read(pipe, &mut bytes[..]))?;
        bytes.truncate(read);
        Ok(bytes)
    }
}
