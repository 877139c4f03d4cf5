//! File systems that ignore case, mounted by `tests/support/file_systems.py`.

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/file_systems.py");

/// A file system that ignores case.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileSystem {
    /// Like APFS: it keeps spellings, and also ignores Unicode normalisation.
    Folding,
    /// It lists every name in lower case, and stores times in steps of 100 ns.
    Ntfs,
    /// It has no modes or links, and stores times in whole seconds.
    Exfat,
}

/// An empty file system that is unmounted on drop, or when the process ends.
#[derive(Debug)]
pub struct Mount {
    script: Child,
    path: PathBuf,
}

impl Mount {
    /// Mounts a file system. Prints a `SKIPPED` line and returns `None` without root or FUSE.
    #[expect(clippy::print_stderr, reason = "skips are collected from the test output")]
    pub fn new(file_system: FileSystem) -> Option<Self> {
        let is_root = Path::new("/proc/self").metadata().is_ok_and(|found| found.uid() == 0);
        let has_disks =
            file_system == FileSystem::Folding || File::open("/dev/loop-control").is_ok();
        if !is_root || !has_disks || File::open("/dev/fuse").is_err() {
            eprintln!("SKIPPED: mounting a file system needs root, FUSE and loop devices");
            return None;
        }
        let mut command = Command::new("/usr/bin/python3");
        command.arg(SCRIPT).arg(format!("{file_system:?}").to_lowercase());
        let mut script = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let line = BufReader::new(script.stdout.take().unwrap()).lines().next();
        let mount = Self { script, path: line.and_then(Result::ok).unwrap_or_default().into() };
        assert!(
            mount.path.is_dir(),
            "{file_system:?} was not mounted; `make test` installs its tools"
        );
        Some(mount)
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // Waiting closes the script's standard input.
        let _ = self.script.wait();
    }
}
