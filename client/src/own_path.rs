//! The path of `tow` that is written into the configuration of other programs.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

/// Returns a path of this program that is still right after an upgrade. Homebrew and Nix install each
/// version in a directory of its own, and move a link on the `PATH`.
pub(crate) fn lasting() -> io::Result<PathBuf> {
    let program = env::current_exe()?;
    let search_path = env::var_os("PATH").unwrap_or_default();
    let on_path = env::split_paths(&search_path).map(|directory| directory.join("tow"));
    let as_called = env::args_os().next().map(PathBuf::from);
    Ok(first_link_to(&program, on_path.chain(as_called)).unwrap_or(program))
}

fn first_link_to(program: &Path, candidates: impl Iterator<Item = PathBuf>) -> Option<PathBuf> {
    let program = fs::canonicalize(program).ok()?;
    // A path under /run ends with the session or the boot.
    let mut lasting =
        candidates.filter(|path| path.is_absolute() && !path.starts_with("/run/user"));
    lasting.find(|path| fs::canonicalize(path).is_ok_and(|target| target == program))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_link_to_this_version_is_preferred_and_another_tow_is_ignored() {
        let prefix = tempfile::tempdir().unwrap();
        let [program, other, link] = ["1.0", "other", "tow"].map(|name| prefix.path().join(name));
        fs::write(&program, "").unwrap();
        fs::write(&other, "").unwrap();
        std::os::unix::fs::symlink(&program, &link).unwrap();
        assert_eq!(first_link_to(&program, [other.clone()].into_iter()), None);
        assert_eq!(first_link_to(&program, [other, link.clone()].into_iter()), Some(link));
    }
}
