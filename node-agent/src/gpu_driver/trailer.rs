//! The last 4096 bytes of a driver disk: a JSON object, padded with spaces.

use std::fmt;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

const TRAILER_LEN: usize = 4096;
const FORMAT: &str = "towline-gpu-driver";
/// The version of the trailer and of the disk's layout. A new field does not change it.
const FORMAT_VERSION: u32 = 1;
const SQUASHFS_MAGIC: [u8; 4] = *b"hsqs";
const BUILD: &str = "`towline-node-agent gpu-driver build`";

/// The description of a driver disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriverDisk {
    /// `nvidia` or `amd`.
    pub vendor: String,
    /// The driver's version.
    pub version: String,
    /// `uname -r` of the kernel that the modules were built for.
    pub kernel_release: String,
}

/// The reason why guests cannot use a driver disk.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DriverDiskError {
    /// The file does not exist.
    #[error("there is no GPU driver disk at `{}`; build one with {BUILD}", .0.display())]
    Missing(PathBuf),
    /// The file could not be read.
    #[error(
        "could not read the GPU driver disk `{}`: {error}; make it readable for the node agent",
        path.display()
    )]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        error: io::Error,
    },
    /// The file is something else, or is cut short.
    #[error("`{}` is not a complete GPU driver disk; build one with {BUILD}", .0.display())]
    NotADriverDisk(PathBuf),
    /// A newer release built the disk.
    #[error(
        "the GPU driver disk `{}` has format {version}, and this release reads only format \
         {FORMAT_VERSION}; upgrade the node agent, or rebuild the disk with {BUILD}",
        path.display()
    )]
    NewerFormat {
        /// The file.
        path: PathBuf,
        /// The version of its format.
        version: u32,
    },
    /// The modules were built for another kernel.
    #[error(
        "the GPU driver disk `{}` is for Linux {found}, but guests run {expected}; rebuild it \
         with {BUILD}",
        path.display()
    )]
    OtherKernel {
        /// The file.
        path: PathBuf,
        /// The release that the disk is for.
        found: String,
        /// The guest kernel's release.
        expected: String,
    },
}

/// The fields that every version of the trailer has, and the rest.
#[derive(Serialize, Deserialize)]
struct Trailer<T> {
    format: String,
    format_version: u32,
    #[serde(flatten)]
    rest: T,
}

/// Returns the description of the driver disk at `path`, if guests with this kernel can use it.
/// It reads only the disk's first and last bytes.
pub fn check(path: &Path, kernel_release: &str) -> Result<DriverDisk, DriverDiskError> {
    let bytes = read(path).map_err(|error| match error.kind() {
        ErrorKind::NotFound => DriverDiskError::Missing(path.to_owned()),
        _ => DriverDiskError::Unreadable { path: path.to_owned(), error },
    })?;

    let trailer: Option<Trailer<serde_json::Value>> =
        bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok());
    let Some(trailer) = trailer.filter(|trailer| trailer.format == FORMAT) else {
        return Err(DriverDiskError::NotADriverDisk(path.to_owned()));
    };
    if trailer.format_version > FORMAT_VERSION {
        let version = trailer.format_version;
        return Err(DriverDiskError::NewerFormat { path: path.to_owned(), version });
    }

    let disk: DriverDisk = serde_json::from_value(trailer.rest)
        .map_err(|_| DriverDiskError::NotADriverDisk(path.to_owned()))?;
    if disk.kernel_release != kernel_release {
        let found = disk.kernel_release;
        let expected = kernel_release.to_owned();
        return Err(DriverDiskError::OtherKernel { path: path.to_owned(), found, expected });
    }
    Ok(disk)
}

/// Returns the last bytes of a file that starts as a squashfs.
fn read(path: &Path) -> io::Result<Option<Vec<u8>>> {
    // Opening a FIFO would block.
    if !fs::metadata(path)?.is_file() {
        return Ok(None);
    }

    let file = File::open(path)?;
    let Some(at) = file.metadata()?.len().checked_sub(TRAILER_LEN as u64) else { return Ok(None) };
    let mut magic = [0; 4];
    let mut bytes = vec![0; TRAILER_LEN];
    file.read_exact_at(&mut magic, 0)?;
    file.read_exact_at(&mut bytes, at)?;
    Ok((magic == SQUASHFS_MAGIC).then_some(bytes))
}

impl DriverDisk {
    /// Returns the bytes that end the disk.
    pub(super) fn trailer(&self) -> io::Result<Vec<u8>> {
        let trailer = Trailer { format: FORMAT.into(), format_version: FORMAT_VERSION, rest: self };
        let mut bytes = serde_json::to_vec(&trailer)?;
        if bytes.len() >= TRAILER_LEN {
            return Err(io::Error::other("the driver's version is too long"));
        }
        bytes.resize(TRAILER_LEN - 1, b' ');
        bytes.push(b'\n');
        Ok(bytes)
    }
}

impl fmt::Display for DriverDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} for Linux {}", self.vendor, self.version, self.kernel_release)
    }
}
