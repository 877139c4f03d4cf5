//! The store that a folder's `node_modules` was installed from. pnpm refuses to change that directory
//! with any other store.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

/// The store that the guest agent configures, relative to the home.
const DEFAULT_STORE: &str = ".local/share/pnpm/store";

/// Maximum number of bytes that are read of pnpm's record.
const RECORD_BYTES_MAX: u64 = 16 << 20;

/// Returns the variable that selects the folder's store, if that is not the default one. A store
/// outside the home is left out, because the sandbox's user could not create it.
pub(super) fn store_variable(folder: &Path, home: &Path) -> Option<Vec<u8>> {
    let record = folder.join("node_modules/.modules.yaml");
    if !record.is_file() {
        return None;
    }

    let record = File::open(record).ok()?;
    let mut lines = BufReader::new(record.take(RECORD_BYTES_MAX)).lines().map_while(Result::ok);
    let store = lines.find_map(|line| store_in(&line))?;
    let is_needed = store.starts_with(home) && store != home.join(DEFAULT_STORE);
    is_needed.then(|| [b"pnpm_config_store_dir=", store.as_os_str().as_bytes()].concat())
}

/// Reads the store from its line in the record, which is YAML, or JSON in recent versions.
fn store_in(line: &str) -> Option<PathBuf> {
    let (key, value) = line.split_once(':')?;
    if key.trim().trim_matches('"') != "storeDir" {
        return None;
    }

    let versioned = Path::new(value.trim().trim_end_matches(',').trim_matches(['"', '\'']));
    // pnpm appends the version of the store's format to the setting.
    versioned.parent().map(Path::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_store_in_the_home_needs_a_variable() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::create_dir(folder.path().join("node_modules")).unwrap();
        let custom = Some("pnpm_config_store_dir=/home/dev/my store");
        for (record, expected) in [
            ("layoutVersion: 5\nstoreDir: /home/dev/my store/v3\n", custom),
            ("{\n  \"storeDir\": \"/home/dev/my store/v10\",\n}", custom),
            ("storeDir: /home/dev/.local/share/pnpm/store/v10\n", None),
            ("storeDir: /mnt/.pnpm-store/v10\n", None),
            ("virtualStoreDir: /home/dev/app/node_modules/.pnpm\n", None),
        ] {
            std::fs::write(folder.path().join("node_modules/.modules.yaml"), record).unwrap();
            let variable = store_variable(folder.path(), Path::new("/home/dev"));
            assert_eq!(variable.as_deref(), expected.map(str::as_bytes), "{record}");
        }
    }
}
