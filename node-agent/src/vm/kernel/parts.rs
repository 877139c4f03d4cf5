//! Finds the packages among which a kernel is split.
//!
//! Debian 12's `linux-image-RELEASE` holds a whole kernel. A newer one is empty, and depends on
//! `linux-binary-RELEASE`, `linux-modules-RELEASE` and `linux-base-RELEASE`.

use std::path::{Path, PathBuf};

use super::archive;

const PREFIXES: [&str; 3] = ["linux-base-", "linux-binary-", "linux-modules-"];

/// The dependencies of a kernel's package that hold parts of that kernel.
#[derive(Debug, Default)]
pub(super) struct Parts {
    /// The files of those that are in the package's directory.
    pub(super) files: Vec<PathBuf>,
    /// The others, as arguments for `apt-get download`.
    pub(super) missing: Vec<String>,
}

impl Parts {
    /// Looks beside a package for its parts, under the file names that apt gives them. Any other
    /// kind of file has no parts.
    pub(super) fn beside(deb: &Path) -> Self {
        let control = archive::control(deb).unwrap_or_default();
        let architecture = field(&control, "Architecture").unwrap_or_default();
        let mut parts = Self::default();
        for dependency in field(&control, "Depends").unwrap_or_default().split(',') {
            let (name, version) = name_and_version(dependency);
            let Some(version) = version.or_else(|| field(&control, "Version")) else { continue };
            if !is_part(name) {
                continue;
            }

            let file = format!("{name}_{}_{architecture}.deb", version.replace(':', "%3a"));
            let path = deb.with_file_name(&file);
            if !file.contains('/') && path.is_file() {
                parts.files.push(path);
            } else {
                parts.missing.push(format!("{name}={version}"));
            }
        }
        parts
    }
}

/// Returns whether a package holds a part of one kernel. A metapackage has no release in its name.
pub(super) fn is_part(name: &str) -> bool {
    PREFIXES.iter().any(|prefix| name.starts_with(prefix)) && name.contains('.')
}

/// Returns a field of a package's control file.
pub(super) fn field<'a>(control: &'a str, key: &str) -> Option<&'a str> {
    control.lines().find_map(|line| Some(line.strip_prefix(key)?.strip_prefix(':')?.trim()))
}

/// Splits a reference to a package: `NAME`, `NAME (VERSION)` or `NAME (= VERSION)`.
pub(super) fn name_and_version(reference: &str) -> (&str, Option<&str>) {
    let (name, rest) = reference.split_once('(').unwrap_or((reference, ""));
    let version = rest.split_once(')').map(|(version, _)| version.trim_matches(['=', ' ']));
    (name.trim(), version.filter(|version| !version.starts_with(['<', '>'])))
}
