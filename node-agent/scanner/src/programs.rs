//! The pinned versions of Syft and Grype, and the search for them.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fmt, fs};

use parking_lot::Mutex;

use crate::{ScanError, Settings};

/// The Conda environment in a node's cache directory that is searched before the `PATH`.
const ENVIRONMENT: &str = "tools";

/// One of the two programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Program {
    /// Lists the packages of an image.
    Syft,
    /// Matches packages against advisories.
    Grype,
}

impl Program {
    /// Returns the name of the executable.
    pub fn name(self) -> &'static str {
        match self {
            Self::Syft => "syft",
            Self::Grype => "grype",
        }
    }

    /// Returns the pinned version. tests/setup/supply-chain.sh installs the same.
    pub fn version(self) -> &'static str {
        match self {
            Self::Syft => "1.44.0",
            Self::Grype => "0.110.0",
        }
    }

    /// Returns instructions to install the program for a node with this cache directory.
    pub fn advice(self, cache_dir: &Path) -> String {
        let version = self.version();
        let prefix = cache_dir.join(ENVIRONMENT);
        let syft = Self::Syft.version();
        let grype = Self::Grype.version();
        let prefix = prefix.display();
        format!(
            "unpack `{self}` from {self}_{version}_linux_amd64.tar.gz \
             (https://github.com/anchore/{self}/releases/tag/v{version}) into `{prefix}/bin`, or run: \
             micromamba create -p '{prefix}' -c conda-forge syft={syft} grype={grype}"
        )
    }
}

impl fmt::Display for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A program that can be run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Installed {
    /// The program.
    pub program: Program,
    /// The executable.
    pub path: PathBuf,
    /// The version that it reports, which is safe in a file name.
    pub version: String,
}

/// The inode and change time of an executable.
type FileId = (u64, i64, i64);

/// The places to search. Each use searches again, so an installation needs no restart.
#[derive(Debug)]
pub(crate) struct Programs {
    syft: Option<PathBuf>,
    grype: Option<PathBuf>,
    search: Vec<PathBuf>,
    versions: Mutex<BTreeMap<Program, (FileId, String)>>,
}

impl Programs {
    pub(crate) fn new(settings: &Settings, cache_dir: &Path) -> Self {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let path = std::env::split_paths(&path).filter(|dir| dir.is_absolute());
        let search = [cache_dir.join(ENVIRONMENT).join("bin")].into_iter().chain(path).collect();
        let syft = settings.syft.clone();
        let grype = settings.grype.clone();
        Self { syft, grype, search, versions: Mutex::default() }
    }

    /// Finds a program. `ask` returns the output of an executable's `--version`.
    pub(crate) fn find(
        &self,
        program: Program,
        ask: impl FnOnce(&Path) -> Result<String, ScanError>,
    ) -> Result<Installed, ScanError> {
        let configured = match program {
            Program::Syft => &self.syft,
            Program::Grype => &self.grype,
        };
        let path = match configured {
            Some(path) if path.is_file() => path.clone(),
            Some(path) => return Err(ScanError::BadPath { program, path: path.clone() }),
            None => {
                let mut places = self.search.iter().map(|dir| dir.join(program.name()));
                places.find(|path| path.is_file()).ok_or(ScanError::NotInstalled { program })?
            }
        };
        // The program runs in another directory.
        let path = std::path::absolute(path).map_err(ScanError::io("find the scanner"))?;

        // The version is cached until the file changes, because asking for it runs the program.
        let meta = fs::metadata(&path).map_err(ScanError::io("find the scanner"))?;
        let id = (meta.ino(), meta.ctime(), meta.ctime_nsec());
        let known = self.versions.lock().get(&program).filter(|known| known.0 == id).cloned();
        let version = match known {
            Some((_, version)) => version,
            None => parse_version(program, &ask(&path)?)?,
        };
        self.versions.lock().insert(program, (id, version.clone()));

        if configured.is_none() && version != program.version() {
            return Err(ScanError::OtherVersion { program, path, found: version });
        }
        Ok(Installed { program, path, version })
    }
}

/// Returns whether a version is safe in a file name.
fn is_plain(version: &str) -> bool {
    (1..=64).contains(&version.len())
        && version.chars().all(|c| c.is_ascii_alphanumeric() || ".-+".contains(c))
}

/// Parses a line such as `syft 1.44.0`.
fn parse_version(program: Program, output: &str) -> Result<String, ScanError> {
    let version =
        output.strip_prefix(program.name()).map(str::trim).filter(|version| is_plain(version));
    let reason = "`--version` prints no version".to_owned();
    version.map(str::to_owned).ok_or(ScanError::BadOutput { program, reason })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_configured_program_may_have_another_version() {
        let cache = tempfile::tempdir().unwrap();
        let path = cache.path().join("tools/bin/syft");
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, "").unwrap();
        let find = |settings: &Settings| {
            Programs::new(settings, cache.path()).find(Program::Syft, |_| Ok("syft 9.0.0\n".into()))
        };
        assert!(matches!(find(&Settings::default()), Err(ScanError::OtherVersion { .. })));
        let configured = Settings { syft: Some(path), ..Settings::default() };
        assert_eq!(find(&configured).unwrap().version, "9.0.0");
    }

    #[test]
    fn a_version_cannot_name_a_path() {
        assert!(parse_version(Program::Syft, "syft ../../x").is_err());
        assert!(parse_version(Program::Syft, "grype 0.110.0").is_err());
    }

    #[test]
    fn the_tests_install_the_pinned_versions() {
        let script = include_str!("../../../tests/setup/supply-chain.sh");
        for program in [Program::Syft, Program::Grype] {
            assert!(script.contains(&format!("{program}={} ", program.version())));
        }
    }
}
