//! Finds out whether a process has a file open for writing.
//!
//! Linux grants a read lease only if no descriptor or shared mapping is open for writing. macOS
//! reserves leases for Apple's programs, so the portable calls list the descriptors of the user's
//! processes, as `lsof` does. That misses other users' processes, and mappings without a descriptor.

#[cfg_attr(target_os = "linux", path = "writers/linux.rs")]
#[cfg_attr(target_os = "macos", path = "writers/macos.rs")]
mod processes;

use std::collections::{HashMap, HashSet};

#[cfg(target_os = "linux")]
pub use processes::take_read_lease;
use processes::{descriptors, user_processes, written_file};
use rustix::fs::{Dev, Stat};

/// Maximum number of times that one listing looks for new processes.
const PASSES_MAX: usize = 4;

/// A file's device and inode.
type FileId = (Dev, u64);

/// The files that were open for writing at some time, each with one such process and descriptor.
#[derive(Debug)]
pub struct Writers(HashMap<FileId, (i32, i32)>);

impl Writers {
    /// Lists the files that the user's processes have open for writing.
    pub fn list() -> Self {
        let mut files = HashMap::new();
        let mut examined = HashSet::new();

        // A process may hand a descriptor to a new child, and close its own, during a pass. So repeat
        // the search until a pass finds no new process.
        for _ in 0..PASSES_MAX {
            let count_before = examined.len();
            for process in user_processes() {
                if !examined.insert(process) {
                    continue;
                }
                for fd in descriptors(process) {
                    if let Some(file) = written_file(process, fd) {
                        files.insert(file, (process, fd));
                    }
                }
            }
            if examined.len() == count_before {
                break;
            }
        }
        Self(files)
    }

    /// Returns whether a file was open for writing.
    pub fn contains(&self, file: &Stat) -> bool {
        self.0.contains_key(&(file.st_dev, file.st_ino))
    }

    /// Returns whether the descriptor that was listed for a file has been closed since.
    pub fn is_outdated_for(&self, file: &Stat) -> bool {
        let file = (file.st_dev, file.st_ino);
        self.0.get(&file).is_some_and(|(process, fd)| written_file(*process, *fd) != Some(file))
    }
}
