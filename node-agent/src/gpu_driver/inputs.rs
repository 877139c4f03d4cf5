//! Unpacks the operator's inputs and lists their files.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::error::{BuildError, failed};
use crate::vm::kernel::{archive, package};

/// Maximum files and directories in all inputs. A kernel's headers have about 25,000.
const ENTRIES_MAX: usize = 500_000;
/// Bytes from the start of a file by which its kind is recognised.
const START_LEN: u64 = 4096;
const EXTRACT_TIMEOUT: Duration = Duration::from_secs(900);

/// The files of the inputs, in the inputs' order.
#[derive(Debug, Default)]
pub(super) struct Files {
    pub(super) regular: Vec<PathBuf>,
    pub(super) links: Vec<PathBuf>,
}

impl Files {
    /// Unpacks packages and installers under `work`, and lists their files and those of directories.
    pub(super) fn unpack(
        inputs: &[PathBuf],
        work: &Path,
        progress: &dyn Fn(&str),
    ) -> Result<Self, BuildError> {
        let mut roots = Vec::new();
        let mut archives = Vec::new();
        for input in inputs {
            let input = fs::canonicalize(input).map_err(failed("read", input))?;
            if input.is_dir() {
                let files = entries(&input)?.into_iter();
                archives.extend(files.filter(|path| {
                    path.extension().is_some_and(|ext| ext == "deb" || ext == "run")
                }));
                roots.push(input);
            } else {
                archives.push(input);
            }
        }

        // Recognise all inputs before the slow unpacking begins.
        let kinds =
            archives.iter().map(|path| InputKind::of(path)).collect::<Result<Vec<_>, _>>()?;
        fs::create_dir_all(work).map_err(failed("create", work))?;
        for (number, (path, kind)) in archives.iter().zip(kinds).enumerate() {
            progress(&format!("unpacking {} ({} of {})", name(path), number + 1, archives.len()));
            match kind {
                // Packages share a root, because the links of one lead into another.
                InputKind::Package => archive::unpack_package(path, &work.join("packages"))
                    .map_err(failed("unpack", path))?,
                InputKind::Installer => {
                    let mut extract = Command::new("sh");
                    extract.arg(path).args(["--extract-only", "--target"]);
                    extract.arg(work.join(format!("installer-{number}"))).current_dir(work);
                    package::run("unpacking NVIDIA's installer", extract, EXTRACT_TIMEOUT)?;
                }
            }
        }

        roots.push(work.to_owned());
        Self::list(roots)
    }

    /// Lists the files under directories, without following links.
    fn list(mut pending: Vec<PathBuf>) -> Result<Self, BuildError> {
        let mut files = Self::default();
        let mut count = 0;
        pending.reverse();
        while let Some(dir) = pending.pop() {
            for path in entries(&dir)? {
                count += 1;
                if count > ENTRIES_MAX {
                    return Err(BuildError::TooManyFiles(ENTRIES_MAX));
                }
                let kind = path.symlink_metadata().map_err(failed("read", &path))?.file_type();
                if kind.is_dir() {
                    pending.push(path);
                } else if kind.is_file() {
                    files.regular.push(path);
                } else if kind.is_symlink() {
                    files.links.push(path);
                }
            }
        }
        Ok(files)
    }
}

/// The kind of an input file.
enum InputKind {
    Package,
    Installer,
}

impl InputKind {
    fn of(path: &Path) -> Result<Self, BuildError> {
        let start = if path.is_file() { start(path)? } else { Vec::new() };
        if start.starts_with(archive::AR_MAGIC) {
            Ok(Self::Package)
        } else if start.starts_with(b"#!") && contains(&start, "NVIDIA") {
            Ok(Self::Installer)
        } else {
            Err(BuildError::UnknownInput(path.to_owned()))
        }
    }
}

/// Returns a directory's entries, sorted.
fn entries(dir: &Path) -> Result<Vec<PathBuf>, BuildError> {
    let mut entries = Vec::new();
    for entry in fs::read_dir(dir).map_err(failed("read", dir))? {
        entries.push(entry.map_err(failed("read", dir))?.path());
    }
    entries.sort();
    Ok(entries)
}

/// Returns the first bytes of a file.
pub(super) fn start(path: &Path) -> Result<Vec<u8>, BuildError> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(START_LEN).read_to_end(&mut bytes));
    read.map_err(failed("read", path))?;
    Ok(bytes)
}

/// Returns a file's content, decompressed.
pub(super) fn read(path: &Path) -> Result<Vec<u8>, BuildError> {
    crate::vm::kernel::compression::read_file(path).map_err(failed("read", path))
}

/// Returns a file's name, or nothing if it is not UTF-8.
pub(super) fn name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

/// Returns the name of a firmware file without the suffix of its compression.
pub(super) fn firmware_name(path: &Path) -> &str {
    name(path).trim_end_matches(".xz").trim_end_matches(".zst")
}

pub(super) fn contains(bytes: &[u8], text: &str) -> bool {
    memchr::memmem::find(bytes, text.as_bytes()).is_some()
}
