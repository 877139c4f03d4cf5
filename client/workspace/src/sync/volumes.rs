//! Volumes: further folders that sync with a sandbox, each like the workspace folder.
//!
//! A sandbox's volumes are recorded in its state directory, so no cluster and no sandbox can name
//! one.

use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};
use towline_filesync::{TreePath, guard};
use towline_proto::limits::VOLUMES_MAX;
use towline_proto::v1;
use towline_sdk::config::write_private;
use towline_sdk::{env_vars, human};
use towline_system::Platform;

use crate::error::{Context as _, Failure, Result};
use crate::{state, user};

/// The record's name in a sandbox's state directory.
pub(crate) const RECORD: &str = "volumes.toml";
const VERSION: u32 = 1;

/// Maximum length of a volume's description.
const TEXT_MAX: usize = 4096;

/// Directories of the sandbox that the guest agent mounts.
const RESERVED: &[&str] = &["/proc", "/sys", "/dev", "/run", "/var/run"];
/// Directories of the sandbox that a volume must not hide.
const SYSTEM: &[&str] = &["/", "/etc", "/usr", "/bin", "/sbin", "/lib", "/lib64", "/var"];
/// Directories in the home whose files grant access or run code, whatever their names.
const SENSITIVE: &[&str] = &[".ssh", ".gnupg", ".config", ".local/bin", "bin"];
/// The same on macOS, and the folders in them that contain ordinary documents.
const SENSITIVE_ON_MACOS: &[&str] = &["Library", "Applications"];
const DOCUMENTS_ON_MACOS: &[&str] = &["Library/CloudStorage", "Library/Mobile Documents"];

/// A volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Volume {
    /// The canonical path on this machine.
    pub host: PathBuf,
    /// The mount point in the sandbox.
    pub(super) guest: PathBuf,
    pub(super) read_only: bool,
    pub(super) origin: Origin,
}

/// The reason why a sandbox has a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Origin {
    /// `--volume`.
    Flag,
    /// `towline.toml`.
    File,
    /// It is an activated virtualenv outside the folder: writable, but upload-only.
    Virtualenv,
}

/// The directories on this machine against which a volume is checked. All are canonical.
#[derive(Debug)]
pub(super) struct Surroundings {
    /// The workspace folder, if the sandbox has one.
    pub(super) folder: Option<PathBuf>,
    pub(super) home: Option<PathBuf>,
    /// Towline's own, which contain keys and sync state.
    pub(super) own: Vec<PathBuf>,
}

impl Surroundings {
    /// Returns the current user's directories.
    pub(super) fn of_user(folder: Option<PathBuf>) -> Self {
        let own = [env_vars::config_dir(), env_vars::data_dir(), env_vars::state_dir()];
        let own = own.into_iter().flatten().map(real).collect();
        Self { folder, home: user::home().map(real), own }
    }
}

/// Resolves a path's links, if it exists.
fn real(path: PathBuf) -> PathBuf {
    fs::canonicalize(&path).unwrap_or(path)
}

#[derive(Debug, Serialize, Deserialize)]
struct Record {
    version: u32,
    #[serde(default)]
    volumes: Vec<Volume>,
}

impl Volume {
    /// Parses `HOST:GUEST[:ro|rw]` and resolves `HOST`, relative to `base`.
    pub(super) fn parse(
        text: &str,
        origin: Origin,
        base: &Path,
        around: &Surroundings,
    ) -> Result<Self, Failure> {
        if text.len() > TEXT_MAX {
            return Err(Failure::usage(format!("a volume is longer than {TEXT_MAX} bytes")));
        }

        let (host, guest, read_only) = match text.split(':').collect::<Vec<_>>()[..] {
            [host, guest] | [host, guest, "rw"] if !host.is_empty() => (host, guest, false),
            [host, guest, "ro"] if !host.is_empty() => (host, guest, true),
            _ => {
                return Err(invalid(
                    text,
                    "expected HOST:GUEST or HOST:GUEST:ro, such as ../data:/data",
                ));
            }
        };

        let guest: PathBuf = Path::new(guest).components().collect();
        if !guest.is_absolute()
            || guest.components().any(|component| component == Component::ParentDir)
        {
            return Err(invalid(text, "the path in the sandbox must be absolute, without `..`"));
        }

        let typed = match (Path::new(host).strip_prefix("~"), &around.home) {
            (Ok(rest), Some(home)) => home.join(rest),
            _ => base.join(host),
        };
        let host = fs::canonicalize(&typed).map_err(|error| {
            let failure =
                invalid(text, &format!("cannot access `{}`", typed.display())).because(error);
            failure.hint("a volume is an existing folder on this machine; create it first")
        })?;
        if !host.is_dir() {
            return Err(
                invalid(text, "a volume must be a folder").hint("`tow cp` copies a single file")
            );
        }

        // A sandbox can create a link in the workspace folder. One that leads to a withheld directory
        // of that folder would get the directory synced.
        if let Some(folder) = &around.folder
            && host.starts_with(folder)
            && typed.ancestors().any(|path| path.starts_with(folder) && path.is_symlink())
        {
            let failure = invalid(text, "the path is a symbolic link within the workspace folder");
            return Err(failure.hint(format!("name its target, `{}`", host.display())));
        }
        Ok(Self { host, guest, read_only, origin })
    }

    /// Rejects a volume that is unsafe, or that overlaps the workspace folder or one of `others`.
    pub(super) fn check(&self, around: &Surroundings, others: &[Self]) -> Result<(), Failure> {
        let host = &self.host;
        let guest = &self.guest;
        let folder = around.folder.as_deref();
        if others.len() >= VOLUMES_MAX {
            return Err(self.refusal(&format!("a sandbox has at most {VOLUMES_MAX} volumes")));
        }

        // Check the path on this machine, and then that in the sandbox.
        if around.home.as_ref().is_some_and(|home| home.starts_with(host)) {
            let failure = self.refusal("your home directory and its parents are too broad to sync");
            return Err(failure.hint("name the folder that the command needs"));
        }
        if let Some(folder) = folder.filter(|folder| folder.starts_with(host)) {
            let hint = format!("the workspace folder is always synced, to `{}`", folder.display());
            return Err(self.refusal("it is or contains the workspace folder").hint(hint));
        }
        if let Some(own) = around.own.iter().find(|own| overlap(own, host)) {
            return Err(
                self.refusal(&format!("it overlaps Towline's own files in `{}`", own.display()))
            );
        }

        if !self.is_upload_only() && is_guarded(host, around.home.as_deref()) {
            let failure =
                self.refusal("a sandbox that writes there could run code on this machine");
            return Err(failure.hint("add `:ro`"));
        }

        if RESERVED.iter().any(|reserved| guest.starts_with(reserved))
            || SYSTEM.iter().any(|system| guest == Path::new(system))
        {
            let failure = self.refusal("the sandbox's system needs that directory");
            return Err(failure.hint("choose another, such as /data or /mnt/data"));
        }
        if let Some(folder) = folder.filter(|folder| overlap(guest, folder)) {
            let why =
                format!("it overlaps the workspace folder, `{}` in the sandbox", folder.display());
            return Err(self.refusal(&why).hint("choose a path outside it, such as /data"));
        }

        match others.iter().find(|other| self.clashes_with(other)) {
            Some(other) => Err(self.refusal(&format!("it overlaps the volume `{}`", other.text()))),
            None => Ok(()),
        }
    }

    /// Returns whether two volumes overlap. They may share files on this machine if neither syncs back.
    fn clashes_with(&self, other: &Self) -> bool {
        let are_inputs = self.is_upload_only() && other.is_upload_only();
        overlap(&self.guest, &other.guest) || overlap(&self.host, &other.host) && !are_inputs
    }

    fn refusal(&self, why: &str) -> Failure {
        Failure::usage(format!("volume `{}`: {why}", self.text()))
    }

    /// Returns the volume as `--volume` takes it.
    pub(super) fn text(&self) -> String {
        let mode = if self.read_only { ":ro" } else { "" };
        human::printable(&format!("{}:{}{mode}", self.host.display(), self.guest.display()))
    }

    pub(super) fn is_upload_only(&self) -> bool {
        self.read_only || self.origin == Origin::Virtualenv
    }

    /// Returns whether both describe the same mount.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        (&self.host, &self.guest, self.read_only) == (&other.host, &other.guest, other.read_only)
    }

    fn id(&self) -> Vec<u8> {
        blake3::hash(self.guest.as_os_str().as_bytes()).as_bytes()[..16].to_vec()
    }

    /// Returns the volume's state directory, given its sandbox's.
    pub(super) fn state(&self, sandbox_state: &Path) -> PathBuf {
        towline_sync::volume_state(sandbox_state, &self.id())
    }

    pub(super) fn to_proto(&self) -> v1::SyncVolume {
        let mount = v1::Volume {
            id: self.id(),
            path: self.guest.as_os_str().as_bytes().to_vec(),
            read_only: self.read_only,
            upload_only: self.is_upload_only(),
        };
        v1::SyncVolume { folder: self.host.as_os_str().as_bytes().to_vec(), mount: Some(mount) }
    }
}

fn invalid(text: &str, why: &str) -> Failure {
    Failure::usage(format!("volume `{}`: {why}", human::printable(text)))
}

fn overlap(a: &Path, b: &Path) -> bool {
    a.starts_with(b) || b.starts_with(a)
}

/// Returns whether sync would guard the files in a directory because of that directory's own path, as
/// in `.git`. The guards of a volume see only the names below its root, and would miss that.
fn is_guarded(host: &Path, home: Option<&Path>) -> bool {
    let in_home = home.and_then(|home| host.strip_prefix(home).ok());
    let config = host.strip_prefix("/").unwrap_or(host).join("config");
    in_home.is_some_and(|path| is_sensitive(path, Platform::current()))
        || TreePath::from_bytes(config.as_os_str().as_bytes())
            .ok()
            .is_none_or(|path| guard::guarded(&path, |_| false).is_some())
}

/// Returns whether the system runs or trusts the files of a directory, given relative to the home.
fn is_sensitive(path: &Path, platform: Platform) -> bool {
    is_below_any(path, SENSITIVE)
        || platform == Platform::MacOs
            && is_below_any(path, SENSITIVE_ON_MACOS)
            && !is_below_any(path, DOCUMENTS_ON_MACOS)
}

fn is_below_any(path: &Path, directories: &[&str]) -> bool {
    directories.iter().any(|directory| path.starts_with(directory))
}

/// Returns the volumes of a sandbox.
pub(super) fn of_sandbox(sandbox_id: &[u8]) -> Result<Vec<Volume>> {
    load(&state::directory(sandbox_id)?.join(RECORD))
}

/// Gives new paths to the volumes of a record that have moved with a folder, inside it or beside it.
pub(crate) fn follow_move(record: &Path, old: &Path, new: &Path) -> Result<()> {
    let before = load(record)?;
    let mut all = before.clone();
    for volume in &mut all {
        // A volume inside the folder has certainly moved. One beside it has moved only if it is now at
        // the new place, and no longer at the old one.
        let Some(host) = moved(&volume.host, old, new) else { continue };
        let has_moved = volume.host.starts_with(old) || host.is_dir() && !volume.host.exists();
        if !has_moved {
            continue;
        }

        // Commands expect such a volume at the same relative path as on this machine.
        if volume.guest == volume.host {
            volume.guest.clone_from(&host);
        }
        volume.host = host;
    }
    if all == before { Ok(()) } else { store(record, all) }
}

/// Returns the path that relates to `new` as `path` does to `old`.
fn moved(path: &Path, old: &Path, new: &Path) -> Option<PathBuf> {
    let mut pairs = old.ancestors().zip(new.ancestors());
    pairs.find_map(|(old, new)| Some(new.join(path.strip_prefix(old).ok()?)))
}

/// Reads a record. An unreadable one is an error, because `--rm` must not overlook a volume.
pub(super) fn load(path: &Path) -> Result<Vec<Volume>> {
    let text = match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        text => text.with_context(|| failed("read", path))?,
    };
    let record: Record = toml::from_str(&text).with_context(|| failed("read", path))?;
    if record.version != VERSION {
        return Err(Failure::new(format!("{}: a newer `tow` wrote it", failed("read", path))));
    }
    Ok(record.volumes)
}

pub(super) fn store(path: &Path, volumes: Vec<Volume>) -> Result<()> {
    let text = toml::to_string(&Record { version: VERSION, volumes })
        .with_context(|| failed("write", path))?;
    write_private(path, text.as_bytes()).with_context(|| failed("write", path))
}

fn failed(action: &str, path: &Path) -> String {
    format!("could not {action} `{}`", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_library_of_macos_is_sensitive_except_for_cloud_drives() {
        for path in ["Library", "Library/LaunchAgents", "Library/Application Support/Code/User"] {
            assert!(is_sensitive(Path::new(path), Platform::MacOs), "{path}");
            assert!(!is_sensitive(Path::new(path), Platform::Linux), "{path}");
        }
        assert!(!is_sensitive(Path::new("Library/CloudStorage/Dropbox/data"), Platform::MacOs));
    }

    #[test]
    fn unsafe_and_overlapping_volumes_are_refused() {
        let scratch = tempfile::tempdir().unwrap();
        let home = scratch.path().canonicalize().unwrap();
        for path in ["p/data", "p/.git/hooks", "data/sub", "other", ".ssh", ".state/towline"] {
            fs::create_dir_all(home.join(path)).unwrap();
        }
        fs::write(home.join("file"), "").unwrap();
        std::os::unix::fs::symlink("data", home.join("p/link")).unwrap();
        let folder = home.join("p");
        let own = vec![home.join(".state/towline")];
        let around = Surroundings { folder: Some(folder.clone()), home: Some(home.clone()), own };
        let parse = |text: &str| Volume::parse(text, Origin::Flag, &folder, &around);
        let first = [parse("../data:/data/").unwrap()];
        assert_eq!(first[0].text(), format!("{}/data:/data", home.display()));
        let check = |text: &str| parse(text).and_then(|volume| volume.check(&around, &first));
        for text in ["~/other:/mnt/o:rw", "data:/d", "~/.ssh:/keys:ro", ".git/hooks:/h:ro"] {
            assert!(check(text).is_ok(), "{text}");
        }
        let in_folder = format!("../other:{}/x", folder.display());
        for (text, why) in [
            ("../other", "expected HOST:GUEST"),
            (":/x", "expected HOST:GUEST"),
            ("../other:/x:z", "expected HOST:GUEST"),
            ("../other:x", "must be absolute"),
            ("../other:/a/../proc", "must be absolute"),
            ("absent:/x", "cannot access"),
            ("../file:/x", "must be a folder"),
            ("link:/x", "symbolic link"),
            ("~:/x", "too broad"),
            (".:/app", "workspace folder"),
            ("~/.state:/x:ro", "Towline's own"),
            ("~/.ssh:/x", "could run code"),
            (".git/hooks:/x", "could run code"),
            ("../other:/", "system needs"),
            ("../other:/proc/x", "system needs"),
            (in_folder.as_str(), "overlaps the workspace folder"),
            ("../other:/data/x", "overlaps the volume"),
            ("../data/sub:/x:ro", "overlaps the volume"),
        ] {
            let error = check(text).unwrap_err().to_string();
            assert!(error.contains(why), "{text}: {error}");
        }
    }

    #[test]
    fn version_1_is_read_and_written_unchanged() {
        let golden = include_str!("../../tests/golden/volumes-1.toml");
        let record: Record = toml::from_str(golden).unwrap();
        assert_eq!(record.volumes[0].text(), "/home/ann/data:/data:ro");
        assert_eq!(toml::to_string(&record).unwrap(), golden);
    }
}
