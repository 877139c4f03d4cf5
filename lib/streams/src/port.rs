//! A guest's virtio-serial port as an async pipe.
//!
//! The kernel reports hang-up while no node is connected, and tokio caches a hang-up permanently,
//! so the port is then registered again. A read of zero bytes means that no node is connected, not
//! EOF.
#![expect(unsafe_code, reason = "registering a descriptor with tokio is unsafe")]

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

/// Linux's O_NONBLOCK, the same on all 64-bit architectures with virtio-serial ports.
const O_NONBLOCK: i32 = 0o4000;
/// Largest write that the kernel driver accepts.
const WRITE_MAX: usize = 32 << 10;
/// Largest read that the driver returns. Zeroing more of the buffer would cost more than the read.
const READ_MAX: usize = 4 << 10;
/// Delay before a writer retries after a hang-up.
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// An open virtio-serial port. A port can be open only once at a time.
#[derive(Debug)]
pub struct Port {
    /// `None` only inside `reregister`.
    file: Option<AsyncFd<File>>,
    pause: Option<Pin<Box<Sleep>>>,
}

impl Port {
    /// Opens the port's device. Must be called within a tokio runtime with IO and time.
    pub fn open(device: &Path) -> io::Result<Self> {
        let file =
            OpenOptions::new().read(true).write(true).custom_flags(O_NONBLOCK).open(device)?;
        Ok(Self { file: Some(register(file)?), pause: None })
    }

    /// Looks up the device of the port called `name` in /sys.
    pub fn find(name: &str) -> io::Result<std::path::PathBuf> {
        for entry in std::fs::read_dir("/sys/class/virtio-ports")? {
            let entry = entry?;
            let port_name = std::fs::read_to_string(entry.path().join("name"));
            if port_name.is_ok_and(|port_name| port_name.trim_end() == name) {
                return Ok(Path::new("/dev").join(entry.file_name()));
            }
        }
        Err(io::Error::new(io::ErrorKind::NotFound, format!("no virtio port is named `{name}`")))
    }

    fn file(&self) -> io::Result<&AsyncFd<File>> {
        self.file.as_ref().ok_or_else(|| io::Error::other("the port could not be registered again"))
    }

    /// Registers the port again, which clears a cached hang-up.
    fn reregister(&mut self) -> io::Result<()> {
        if let Some(old) = self.file.take() {
            self.file = Some(register(old.into_inner())?);
        }
        Ok(())
    }

    fn poll_pause(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(pause) = &mut self.pause {
            ready!(pause.as_mut().poll(cx));
            self.pause = None;
        }
        Poll::Ready(())
    }
}

fn register(file: File) -> io::Result<AsyncFd<File>> {
    // SAFETY: a `File` owns one descriptor, which stays the same and open until it is dropped.
    unsafe { Ok(AsyncFd::register(file)?) }
}

impl AsyncRead for Port {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            let mut guard = ready!(self.file()?.poll_read_ready(cx))?;
            let hung_up = guard.ready().is_read_closed();

            let space = into.initialize_unfilled_to(into.remaining().min(READ_MAX));
            let result = guard.try_io(|file| file.get_ref().read(space));
            match result {
                Ok(Ok(0)) => {
                    self.reregister()?;
                    return Poll::Ready(Ok(()));
                }
                Ok(Ok(len)) => {
                    into.advance(len);
                    return Poll::Ready(Ok(()));
                }
                Ok(Err(error)) if error.kind() == io::ErrorKind::Interrupted => {}
                Ok(Err(error)) => return Poll::Ready(Err(error)),
                // The node has reconnected, but tokio still reports the old hang-up.
                Err(_) if hung_up => self.reregister()?,
                Err(_) => {}
            }
        }
    }
}

impl AsyncWrite for Port {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_pause(cx));
        loop {
            let mut guard = ready!(self.file()?.poll_write_ready(cx))?;
            let hung_up = guard.ready().is_write_closed();

            let piece = &bytes[..bytes.len().min(WRITE_MAX)];
            match guard.try_io(|file| file.get_ref().write(piece)) {
                Ok(Err(error)) if error.kind() == io::ErrorKind::Interrupted => {}
                Ok(result) => return Poll::Ready(result),
                Err(_) if hung_up => {
                    // No node is connected. Retry later; the reader detects the reconnect.
                    self.reregister()?;
                    self.pause = Some(Box::pin(sleep(RETRY_DELAY)));
                    ready!(self.poll_pause(cx));
                }
                Err(_) => {}
            }
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
