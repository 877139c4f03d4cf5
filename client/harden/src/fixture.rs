//! Trees for tests.

use std::path::Path;

use towline_images::rootfs::{Entry, Files, Kind};

/// Returns `base` with these files. A content of `-> TARGET` is a symlink, and `-` deletes the path.
pub(crate) fn tree(base: &Files, changes: &[(&str, &str)]) -> Files {
    let mut files = base.clone();
    for (path, content) in changes {
        let kind = match content.strip_prefix("-> ") {
            Some(target) => Kind::Symlink(target.into()),
            None => Kind::File((*content).into()),
        };
        match *content {
            "-" => files.remove(Path::new(path)),
            _ => files.insert(Path::new(path), Entry::new(kind, 0o755)),
        }
    }
    files
}

/// Returns a dpkg status file with these names and versions.
pub(crate) fn status(packages: &[(&str, &str)]) -> String {
    let record = |(name, version): &(&str, &str)| {
        format!("Package: {name}\nStatus: install ok installed\nVersion: {version}\n\n")
    };
    packages.iter().map(record).collect()
}
