//! Makes a member's files private again. Kubernetes' `fsGroup` opens them to a group at each mount.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use crate::join::JOINING_DIR;

/// Takes the rights of the group and of others from the keys and the log, if this user owns them.
pub(crate) fn tighten(data_dir: &Path) {
    for name in ["ca", "log", JOINING_DIR] {
        let dir = data_dir.join(name);
        make_private(&dir);
        entries(&dir).for_each(|path| make_private(&path));
    }

    // The directory may also hold an operator's files.
    let keys = entries(data_dir).filter(|path| path.extension().is_some_and(|end| end == "key"));
    keys.for_each(|path| make_private(&path));
}

/// Lists a directory, and skips whatever cannot be read.
fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn make_private(path: &Path) {
    let Ok(metadata) = fs::symlink_metadata(path) else { return };
    let is_own = metadata.uid() == rustix::process::geteuid().as_raw();
    if is_own
        && !metadata.is_symlink()
        && metadata.mode() & 0o077 != 0
        && let Err(error) =
            fs::set_permissions(path, Permissions::from_mode(metadata.mode() & !0o077))
    {
        tracing::warn!(%error, path = %path.display(), "cannot make a file private");
    }
}
