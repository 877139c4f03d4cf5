//! Computes added, removed and replaced packages from the dpkg and apk databases.
//!
//! The workload controls these files, so reads are limited and malformed entries are skipped.

use std::collections::BTreeMap;
use std::io;

use crate::credentials::RootFiles;

/// Maximum bytes read from a database.
const LIST_MAX: u64 = 32 << 20;
/// Maximum number of packages, and maximum length of a name or version.
const PACKAGES_MAX: usize = 100_000;
const TEXT_MAX: usize = 256;

/// A package manager's database path and field names.
struct Manager {
    name: &'static str,
    list: &'static str,
    package: &'static [u8],
    version: &'static [u8],
    architecture: &'static [u8],
    /// The status field, and its suffix for an installed package.
    status: Option<(&'static [u8], &'static [u8])>,
}

const MANAGERS: [Manager; 2] = [
    Manager {
        name: "dpkg",
        list: "var/lib/dpkg/status",
        package: b"Package",
        version: b"Version",
        architecture: b"Architecture",
        status: Some((b"Status", b" installed")),
    },
    Manager {
        name: "apk",
        list: "lib/apk/db/installed",
        package: b"P",
        version: b"V",
        architecture: b"A",
        status: None,
    },
];

/// A changed package. A version is `None` where the package is not installed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PackageChange {
    pub(crate) manager: &'static str,
    pub(crate) name: String,
    pub(crate) architecture: String,
    pub(crate) before: Option<String>,
    pub(crate) now: Option<String>,
}

/// Returns the package changes between two roots, ordered by manager and name.
pub(crate) fn packages_changed(
    before: &RootFiles,
    now: &RootFiles,
) -> io::Result<Vec<PackageChange>> {
    let mut changed = Vec::new();
    for manager in &MANAGERS {
        let before = manager.packages(before)?;
        let now = manager.packages(now)?;
        changed.extend(differences(manager.name, before, now));
    }
    Ok(changed)
}

/// Versions by name and architecture.
type Packages = BTreeMap<(String, String), String>;

fn differences(
    manager: &'static str,
    mut before: Packages,
    now: Packages,
) -> impl Iterator<Item = PackageChange> {
    let mut all: BTreeMap<_, (Option<String>, Option<String>)> = BTreeMap::new();
    for (key, version) in now {
        let was = before.remove(&key);
        if was.as_ref() != Some(&version) {
            all.insert(key, (was, Some(version)));
        }
    }

    // The packages that remain in `before` have been removed.
    all.extend(before.into_iter().map(|(key, version)| (key, (Some(version), None))));
    all.into_iter().map(move |((name, architecture), (before, now))| PackageChange {
        manager,
        name,
        architecture,
        before,
        now,
    })
}

/// Returns a field's value, unless it is empty or too long.
fn field_text(value: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(value).into_owned();
    if text.is_empty() || text.len() > TEXT_MAX { None } else { Some(text) }
}

impl Manager {
    fn packages(&self, root: &RootFiles) -> io::Result<Packages> {
        Ok(self.parse(&root.read_up_to(self.list, LIST_MAX)?))
    }

    /// Parses paragraphs of `Field: value` lines separated by empty lines.
    fn parse(&self, list: &[u8]) -> Packages {
        let mut packages = Packages::new();
        let mut name = None;
        let mut version = None;
        let mut architecture = None;
        let mut installed = self.status.is_none();

        // An empty line ends a package's paragraph. The extra one ends the last paragraph.
        for line in list.split(|&byte| byte == b'\n').chain([&b""[..]]) {
            if line.is_empty() {
                let fields = (name.take(), version.take(), architecture.take());
                let was_installed = std::mem::replace(&mut installed, self.status.is_none());
                if let (Some(name), Some(version), architecture) = fields
                    && was_installed
                    && packages.len() < PACKAGES_MAX
                {
                    packages.insert((name, architecture.unwrap_or_default()), version);
                }
                continue;
            }

            let Some(colon) = line.iter().position(|&byte| byte == b':') else { continue };
            let field = &line[..colon];
            let value = line[colon + 1..].trim_ascii();
            if field == self.package {
                name = field_text(value);
            } else if field == self.version {
                version = field_text(value);
            } else if field == self.architecture {
                architecture = field_text(value);
            } else if let Some((status, end)) = self.status
                && field == status
            {
                installed = value.ends_with(end);
            }
        }
        packages
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STATUS: &str = "Package: curl\nStatus: install ok installed\nArchitecture: amd64\n\
        Version: 7.88\nDescription: gets\n Version: not a field\n\nPackage: gone\n\
        Status: deinstall ok config-files\nVersion: 1\nArchitecture: all\n\n\
        Package: libc6\nStatus: install ok installed\nArchitecture: amd64\nVersion: 2.36";

    #[test]
    fn parses_dpkg_and_apk_databases() {
        let [dpkg, apk] = &MANAGERS;
        let found = dpkg.parse(STATUS.as_bytes());
        let shown: Vec<_> = found.iter().map(|((n, a), v)| format!("{n}/{a} {v}")).collect();
        assert_eq!(shown, ["curl/amd64 7.88", "libc6/amd64 2.36"]);
        let found = apk.parse(b"C:Q1\nP:musl\nV:1.2\nA:x86_64\nF:lib\n\nP:broken\n\n");
        assert_eq!(found, Packages::from([(("musl".into(), "x86_64".into()), "1.2".into())]));
    }

    #[test]
    fn malformed_entries_are_skipped() {
        for text in ["", "\n\n", ":", "Package:", "Package: a\nStatus: x installed\nVersion:\n\n"] {
            assert!(MANAGERS[0].parse(text.as_bytes()).is_empty(), "{text:?}");
        }
        let long = format!("P:{}\nV:1\n", "x".repeat(TEXT_MAX + 1));
        assert!(MANAGERS[1].parse(long.as_bytes()).is_empty());
    }

    #[test]
    fn changes_are_reported_in_order() {
        let list = |pairs: &[(&str, &str)]| -> Packages {
            pairs.iter().map(|(n, v)| (((*n).into(), "all".into()), (*v).into())).collect()
        };
        let before = list(&[("a", "1"), ("b", "1"), ("c", "1")]);
        let now = list(&[("b", "2"), ("c", "1"), ("d", "1")]);
        let changes: Vec<_> = differences("dpkg", before, now)
            .map(|change| (change.name, change.before.unwrap_or_default(), change.now))
            .collect();
        let text = |text: &str| Some(text.to_owned());
        assert_eq!(
            changes,
            [
                ("a".into(), "1".into(), None),
                ("b".into(), "1".into(), text("2")),
                ("d".into(), String::new(), text("1")),
            ]
        );
    }
}
