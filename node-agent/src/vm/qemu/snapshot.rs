//! Rewrites saved QEMU guests so that they restore sooner, or share their memory.
//!
//! A snapshot is one file with a migration stream. A shared one is a directory: the stream without
//! the guest's memory, and that memory as a sparse file, which each clone maps privately.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::stream;
use crate::vm::SHARED_BYTES_MAX;

const STATE: &str = "state";
const MEMORY: &str = "memory";
const BUFFER_BYTES: usize = 1 << 20;

/// Opens the migration stream of a snapshot, and returns the path of its memory if that is separate.
pub(super) fn open(saved: &Path) -> io::Result<(File, Option<PathBuf>)> {
    if !saved.is_dir() {
        return Ok((File::open(saved)?, None));
    }
    Ok((File::open(saved.join(STATE))?, Some(fs::canonicalize(saved.join(MEMORY))?)))
}

/// Durably replaces a snapshot by one without zero pages, each of which a restore would read.
pub(super) fn drop_zero_pages(saved: &Path) -> io::Result<()> {
    let new = tempfile::NamedTempFile::new_in(parent(saved))?;
    stream::filter(reader(saved)?, writer(new.as_file()), u64::MAX, |_, _| Ok(true))?;
    new.as_file().sync_all()?;
    Ok(new.persist(saved).map(drop)?)
}

/// Replaces a snapshot by a shared one.
pub(super) fn separate_memory(saved: &Path) -> io::Result<()> {
    let _space = towline_system::space::reserve(saved, fs::metadata(saved)?.len())??;
    let new = tempfile::tempdir_in(parent(saved))?;
    let mut options = File::options();
    options.write(true).create_new(true).mode(0o600);
    let state = options.open(new.path().join(STATE))?;
    let memory = options.open(new.path().join(MEMORY))?;

    // Move each page to its offset in the memory file. The zero pages remain holes.
    let mut pages = writer(&memory);
    let mut position = 0;
    let size = stream::filter(reader(saved)?, writer(&state), SHARED_BYTES_MAX, |offset, page| {
        if offset != position {
            pages.seek(SeekFrom::Start(offset))?;
        }
        position = offset + page.len() as u64;
        pages.write_all(page).map(|()| false)
    })?;
    pages.flush()?;
    memory.set_len(size)?;

    // A rename cannot replace a file with a directory, but it can exchange the two.
    renameat_with(CWD, new.path(), CWD, saved, RenameFlags::EXCHANGE)?;
    // The old form is useless but harmless.
    let _ = fs::remove_file(new.keep());
    Ok(())
}

fn parent(saved: &Path) -> &Path {
    saved.parent().unwrap_or(Path::new("."))
}

fn reader(saved: &Path) -> io::Result<BufReader<File>> {
    Ok(BufReader::with_capacity(BUFFER_BYTES, File::open(saved)?))
}

fn writer(file: &File) -> BufWriter<&File> {
    BufWriter::with_capacity(BUFFER_BYTES, file)
}
