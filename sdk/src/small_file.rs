//! Reads small files into memory, with limits on size and time.
//!
//! The path may name a pipe (`--env-file <(command)`), a FIFO or a device. The size is therefore
//! checked while reading, and the file is opened in non-blocking mode.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::{FileTypeExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use towline_system::descriptors::{self, Operation};

use crate::human;

/// Maximum size in bytes of `towline.toml`, `config.toml` and the files of a context.
pub const CONFIG_MAX: u64 = 1 << 20;
/// Timeout for a writer to open a FIFO.
const WRITER_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the whole read. The writer may be a password manager that prompts the user.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Reads a UTF-8 or UTF-16 text file of at most [`CONFIG_MAX`] bytes.
pub fn read_config(path: &Path) -> io::Result<String> {
    Ok(towline_proto::text::decode(&read(path, CONFIG_MAX)?)?)
}

/// Reads a file of at most `max` bytes.
///
/// Fails with [`io::ErrorKind::FileTooLarge`] if the file is larger, and with
/// [`io::ErrorKind::TimedOut`] if a pipe has no writer or is not closed in time.
pub fn read(path: &Path, max: u64) -> io::Result<Vec<u8>> {
    let flags = libc::O_NONBLOCK | libc::O_NOCTTY;
    let file = File::options().read(true).custom_flags(flags).open(path)?;
    let began = Instant::now();
    // A FIFO without a writer reads as empty.
    let mut may_lack_writer =
        file.metadata()?.file_type().is_fifo() && !has_writer(&file, began + WRITER_TIMEOUT)?;

    let mut bytes = Vec::new();
    let mut limited = (&file).take(max + 1);
    while let Err(error) = limited.read_to_end(&mut bytes) {
        if error.kind() != io::ErrorKind::WouldBlock {
            return Err(error);
        }
        may_lack_writer = false;
        let remaining = READ_TIMEOUT.saturating_sub(began.elapsed());
        if remaining.is_zero() || !descriptors::wait(&file, Operation::Read, Some(remaining))? {
            let text = format!("it did not end within {}", human::duration(READ_TIMEOUT));
            return Err(io::Error::new(io::ErrorKind::TimedOut, text));
        }
    }

    if may_lack_writer && bytes.is_empty() {
        return Err(io::Error::new(io::ErrorKind::TimedOut, "it is a FIFO without a writer"));
    }
    if limited.limit() == 0 {
        let text = format!("it is larger than the limit of {}", human::bytes(max));
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, text));
    }
    Ok(bytes)
}

/// Waits until a FIFO has been written to. Returns `false` if the deadline passes first.
///
/// This uses `poll`, because the `select` of macOS finds a FIFO without a writer readable.
fn has_writer(file: &File, deadline: Instant) -> io::Result<bool> {
    while let Some(remaining) = deadline.checked_duration_since(Instant::now()) {
        let remaining = Timespec::try_from(remaining).map_err(io::Error::other)?;
        match poll(&mut [PollFd::new(file, PollFlags::IN)], Some(&remaining)) {
            Err(Errno::INTR) => {}
            ready => return Ok(ready? > 0),
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use rustix::fs::{CWD, FileType, Mode, mknodat};

    use super::*;

    #[test]
    fn files_and_devices_are_read_up_to_the_limit() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "1234").unwrap();
        assert_eq!(read(file.path(), 4).unwrap(), b"1234");
        assert_eq!(read(Path::new("/dev/null"), 4).unwrap(), b"");
        for path in [file.path(), Path::new("/dev/zero")] {
            assert_eq!(read(path, 3).unwrap_err().kind(), io::ErrorKind::FileTooLarge);
        }
    }

    #[test]
    fn a_fifo_is_read_if_it_has_a_writer() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("fifo");
        mknodat(CWD, &path, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).unwrap();
        assert!(read(&path, 4).unwrap_err().to_string().contains("without a writer"));
        let writer = std::thread::spawn({
            let path = path.clone();
            move || std::fs::write(path, "A=1")
        });
        assert_eq!(read(&path, 4).unwrap(), b"A=1");
        writer.join().unwrap().unwrap();
    }
}
