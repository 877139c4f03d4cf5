//! QEMU's version, which decides how it saves and restores. A system update can replace the program
//! while the node agent runs.

use std::fmt;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use parking_lot::Mutex;

use super::INSTALL;
use crate::vm::HypervisorError;

/// The major and the minor version. Releases of one series restore each other's snapshots.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Series(pub(super) u64, pub(super) u64);

impl Series {
    /// Parses a version such as `7.2.19 (Debian 1:7.2+dfsg-7)`. A missing number counts as 0.
    pub(super) fn parse(version: &str) -> Self {
        let mut numbers = version.split(['.', ' ']).map(|number| number.parse().unwrap_or(0));
        let major = numbers.next().unwrap_or(0);
        let minor = numbers.next().unwrap_or(0);
        Self(major, minor)
    }

    /// Returns whether a file is migrated to and from with `file:`. QEMU 9.1 deprecated `fd:` for
    /// files, and QEMU 11 refuses it.
    pub(super) fn has_file_migration(self) -> bool {
        self >= Self(9, 1)
    }
}

impl fmt::Display for Series {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}

/// The inode and the change time of a program.
type FileVersion = Option<(u64, i64)>;

/// The series of the QEMU that the next VM runs.
#[derive(Debug)]
pub(super) struct Installed {
    program: PathBuf,
    known: Mutex<(FileVersion, Series)>,
}

impl Installed {
    pub(super) fn new(program: &Path, series: Series) -> Self {
        Self { program: program.to_owned(), known: Mutex::new((file_version(program), series)) }
    }

    /// Returns the series, and asks the program again if it has been replaced.
    pub(super) fn series(&self) -> Series {
        let mut known = self.known.lock();
        let now = file_version(&self.program);
        if now != known.0
            && let Ok(version) = ask(&self.program)
        {
            *known = (now, Series::parse(&version));
        }
        known.1
    }
}

fn file_version(program: &Path) -> FileVersion {
    fs::metadata(program).map(|metadata| (metadata.ino(), metadata.ctime())).ok()
}

/// Runs the program to learn its version.
pub(super) fn ask(program: &Path) -> Result<String, HypervisorError> {
    let output = Command::new(program)
        .arg("--version")
        .stdin(Stdio::null())
        .output()
        .map_err(|error| missing(program, error.to_string()))?;

    let text = String::from_utf8_lossy(&output.stdout);
    match text.lines().next().and_then(|line| line.strip_prefix("QEMU emulator version ")) {
        Some(version) => Ok(version.to_owned()),
        None => {
            Err(missing(program, format!("it does not report its version ({})", output.status)))
        }
    }
}

fn missing(program: &Path, problem: String) -> HypervisorError {
    HypervisorError::Missing { program: program.display().to_string(), problem, hint: INSTALL }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_by_number() {
        for (version, has_file_migration) in [
            ("7.2.19 (Debian 1:7.2+dfsg-7+deb12u16)", false),
            ("8.2.2 (Debian 1:8.2.2+ds-0ubuntu1.4)", false),
            ("9.0.4", false),
            ("9.1.0", true),
            ("10.0.3 (qemu-10.0.3-1.fc43)", true),
            ("11.1.3", true),
        ] {
            assert_eq!(
                Series::parse(version).has_file_migration(),
                has_file_migration,
                "{version}"
            );
        }
    }
}
