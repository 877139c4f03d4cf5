//! The directory that becomes the driver disk. Its permissions do not depend on the umask.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use super::error::{BuildError, failed};
use crate::vm::kernel::elf;

/// The files of a driver disk.
#[derive(Debug)]
pub(super) struct Stage {
    root: PathBuf,
    /// The text of `modules/order`.
    order: String,
}

impl Stage {
    pub(super) fn create(root: PathBuf) -> Result<Self, BuildError> {
        for dir in ["modules", "firmware", "lib", "bin"] {
            create_dir(&root.join(dir)).map_err(failed("create", &root))?;
        }
        Ok(Self { root, order: String::new() })
    }

    /// Adds a module that is loaded after those added before. It must be built for `release`.
    pub(super) fn module(
        &mut self,
        name: &str,
        bytes: &[u8],
        release: &str,
    ) -> Result<(), BuildError> {
        let built_for = elf::modinfo(bytes, "vermagic").and_then(|magic| magic.split(' ').next());
        if built_for != Some(release) {
            return Err(BuildError::OtherKernel {
                module: name.into(),
                found: built_for.unwrap_or("of an unknown release").into(),
                expected: release.into(),
            });
        }
        self.order += &format!("{name}.ko\n");
        self.file(&format!("modules/{name}.ko"), bytes)
    }

    /// Adds a file. Those in `bin` are executable.
    pub(super) fn file(&self, name: &str, bytes: &[u8]) -> Result<(), BuildError> {
        let path = self.root.join(name);
        let mode = if name.starts_with("bin/") { 0o755 } else { 0o644 };
        create_dir(path.parent().unwrap_or(&self.root)).map_err(failed("write", &path))?;
        fs::write(&path, bytes).map_err(failed("write", &path))?;
        fs::set_permissions(&path, Permissions::from_mode(mode)).map_err(failed("write", &path))
    }

    /// Adds a link to a library.
    pub(super) fn library_link(&self, name: &str, target: &str) -> Result<(), BuildError> {
        let path = self.root.join("lib").join(name);
        symlink(target, &path).map_err(failed("create", &path))
    }

    /// Completes the directory and returns it.
    pub(super) fn finish(self) -> Result<PathBuf, BuildError> {
        self.file("modules/order", self.order.as_bytes())?;
        Ok(self.root)
    }
}

fn create_dir(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    dir.parent().map_or(Ok(()), create_dir)?;
    fs::create_dir(dir)?;
    fs::set_permissions(dir, Permissions::from_mode(0o755))
}
