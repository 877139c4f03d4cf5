//! Unpacks tar archives and Debian packages without the host's tools, so that both work on any
//! distribution. Files are written only beneath the destination.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Seek};
use std::path::{Component, Path};

use super::compression;

/// The start of an `ar` archive, which is the container of a Debian package.
pub(crate) const AR_MAGIC: &[u8] = b"!<arch>\n";
/// Maximum unpacked size of an archive.
const UNPACKED_MAX: u64 = 4 << 30;
/// Maximum entries of an archive.
const ENTRIES_MAX: usize = 100_000;

/// The entries of an archive that are written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Keep {
    RegularFiles,
    /// Links and permissions too.
    Everything,
}

/// Unpacks a Debian package with its links and permissions, so that its programs can run.
pub(crate) fn unpack_package(deb: &Path, into: &Path) -> io::Result<()> {
    fs::create_dir_all(into)?;
    unpack_tar(ar_member(BufReader::new(File::open(deb)?), "data.tar")?, into, Keep::Everything)
}

/// Unpacks the regular files of a tar archive, compressed or not, or of a Debian package.
pub(super) fn unpack(path: &Path, into: &Path) -> io::Result<()> {
    let mut file = BufReader::new(File::open(path)?);
    if file.fill_buf()?.starts_with(AR_MAGIC) {
        return unpack_tar(ar_member(file, "data.tar")?, into, Keep::RegularFiles);
    }
    unpack_tar(file, into, Keep::RegularFiles)
}

/// Returns the control file of a Debian package.
pub(super) fn control(deb: &Path) -> io::Result<String> {
    let member = ar_member(BufReader::new(File::open(deb)?), "control.tar")?;
    for entry in tar::Archive::new(compression::reader(member)?.take(UNPACKED_MAX)).entries()? {
        let entry = entry?;
        if entry.path()?.ends_with("control") {
            return Ok(String::from_utf8_lossy(&compression::read_all(entry)?).into_owned());
        }
    }
    Err(io::ErrorKind::NotFound.into())
}

/// Returns the first member of an `ar` archive whose name starts with `name`.
fn ar_member(mut file: BufReader<File>, name: &str) -> io::Result<io::Take<BufReader<File>>> {
    let mut magic = [0; AR_MAGIC.len()];
    file.read_exact(&mut magic)?;
    if magic != AR_MAGIC {
        return Err(io::Error::other("it is not a Debian package"));
    }

    loop {
        let mut header = [0; 60];
        file.read_exact(&mut header)?;
        let size = String::from_utf8_lossy(&header[48..58]).trim().parse::<u32>();
        let size = size.map_err(|_| io::Error::other("a member has an invalid size"))?;
        if header.starts_with(name.as_bytes()) {
            return Ok(file.take(size.into()));
        }
        // Members are aligned to two bytes. Seeking also refills the buffer for the next one.
        file.seek(io::SeekFrom::Current(i64::from(size) + i64::from(size % 2)))?;
    }
}

fn unpack_tar(input: impl BufRead, into: &Path, keep: Keep) -> io::Result<()> {
    let mut archive = tar::Archive::new(compression::reader(input)?.take(UNPACKED_MAX));
    let mut total = 0_u64;
    for (number, entry) in archive.entries()?.enumerate() {
        // The crate's message quotes the header, which in any other kind of file is binary data.
        let mut entry = entry.map_err(|_| io::Error::other("a header is invalid or cut short"))?;
        total = total.saturating_add(entry.size());
        if number >= ENTRIES_MAX || total >= UNPACKED_MAX {
            let limits = format!("{ENTRIES_MAX} files or {} GiB", UNPACKED_MAX >> 30);
            return Err(io::Error::other(format!("it holds more than {limits}")));
        }

        if keep == Keep::Everything {
            // The crate writes nothing outside the destination, also not through a link.
            entry.unpack_in(into)?;
            continue;
        }
        if !entry.header().entry_type().is_file() {
            continue;
        }

        // Only regular files are written, so no link can redirect a path that passes this check.
        let name = entry.path()?.into_owned();
        if !name.components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir)) {
            return Err(io::Error::other(format!("the path {name:?} leads outside it")));
        }
        let path = into.join(name);
        fs::create_dir_all(path.parent().unwrap_or(into))?;
        if io::copy(&mut entry, &mut File::create(path)?)? != entry.size() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }

    // The checksum of the compression is verified only at the end of its stream.
    io::copy(&mut archive.into_inner(), &mut io::sink()).map(drop)
}
