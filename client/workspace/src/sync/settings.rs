//! Sync settings for a sandbox's volumes and dependency directories.
//!
//! A `towline.toml` may come from a stranger, so it cannot sync a folder outside the project until
//! the user has passed that volume as a flag once.

use std::fs;
use std::path::{Path, PathBuf};

use towline_proto::v1;
use towline_sdk::config::write_private;
use towline_sdk::human;

use super::volumes::{self, Origin, Surroundings, Volume};
use crate::error::{Context as _, Failure, Result};
use crate::folder::{FILE, FolderConfig, ProjectFolder};
use crate::{sandbox, spec, state, toolchains, user};

/// The marker in the state directory of a sandbox that was given `--no-dependencies`.
pub(super) const NO_DEPENDENCIES: &str = "no-dependencies";

/// Maximum number of volumes that are remembered for a folder.
const KNOWN_MAX: usize = 256;

/// The user's choice of what is synced.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct SyncOptions {
    /// Further folders to sync, each as `HOST:GUEST[:ro]`.
    pub volumes: Vec<String>,
    /// Whether git-ignored dependency directories stay on this machine.
    pub no_dependencies: bool,
}

/// The validated options, merged with the folder's configuration.
#[derive(Debug)]
pub struct Settings {
    folder: PathBuf,
    around: Surroundings,
    volumes: Vec<Volume>,
    no_dependencies: bool,
    file_allows_dependencies: bool,
}

impl SyncOptions {
    /// Validates the flags and the folder's configuration.
    pub fn resolve(&self, folder: &ProjectFolder, config: &FolderConfig) -> Result<Settings> {
        let around = Surroundings::of_user(Some(folder.path.clone()));

        let mut all: Vec<Volume> = Vec::new();
        for text in &self.volumes {
            let volume = Volume::parse(text, Origin::Flag, &std::env::current_dir()?, &around)?;
            volume.check(&around, &all)?;
            all.push(volume);
        }

        // A flag for the same mount point overrides the file's volume. If both are the same, the
        // volume counts as the file's.
        let from_flags = all.len();
        for text in &config.volumes {
            let volume = Volume::parse(text, Origin::File, &folder.path, &around);
            let volume = volume.with_context(|| config_file(folder))?;
            match all[..from_flags].iter().position(|flag| flag.guest == volume.guest) {
                Some(at) if all[at].is_same(&volume) => all[at] = volume,
                Some(_) => {}
                None => {
                    volume.check(&around, &all).with_context(|| config_file(folder))?;
                    require_consent(&folder.path, &volume)?;
                    all.push(volume);
                }
            }
        }

        Ok(Settings {
            folder: folder.path.clone(),
            around,
            volumes: all,
            no_dependencies: self.no_dependencies,
            file_allows_dependencies: config.dependencies != Some(false),
        })
    }
}

fn config_file(folder: &ProjectFolder) -> String {
    format!("`{}`", folder.path.join(FILE).display())
}

fn write_failed(directory: &Path) -> String {
    format!("could not write to `{}`", directory.display())
}

/// Returns the error for a change of volumes that an existing sandbox cannot follow.
fn refusal(text: String) -> Failure {
    Failure::new(text).hint("`tow run --new` creates a sandbox with these volumes")
}

impl Settings {
    /// Records the settings for a sandbox, which gets them with its next barrier. Volumes can be
    /// added, but not changed or removed.
    pub fn apply(&self, sandbox: &v1::Sandbox) -> Result<()> {
        let state = state::directory(&sandbox.id)?;
        if self.no_dependencies {
            write_private(&state.join(NO_DEPENDENCIES), b"")
                .with_context(|| write_failed(&state))?;
        }

        // What the image serves need not be uploaded, so the image learns of it first.
        if spec::host::is_local(sandbox) {
            toolchains::activation::publish(Some(&self.folder));
        }

        let dependencies = spec::host::is_local(sandbox)
            && self.file_allows_dependencies
            && !state.join(NO_DEPENDENCIES).exists();
        towline_sync::upload_dependencies(&state, dependencies)
            .with_context(|| write_failed(&state))?;

        let before = volumes::of_sandbox(&sandbox.id)?;
        let mut all = self.added_to(&before, sandbox)?;

        // An activated installation is a convenience. One that cannot be a volume is left out without
        // an error.
        if dependencies && !state::is_detached(sandbox) {
            for (variable, root) in toolchains::activated() {
                if let Some(volume) = activated_volume(variable, root)
                    && volume.check(&self.around, &all).is_ok()
                {
                    all.push(volume);
                }
            }
        }

        if all != before {
            volumes::store(&state.join(volumes::RECORD), all)?;
        }
        remember(&self.folder, &self.volumes)
    }

    /// Returns a sandbox's volumes with the wanted ones added.
    fn added_to(&self, before: &[Volume], sandbox: &v1::Sandbox) -> Result<Vec<Volume>, Failure> {
        let name = sandbox::name(sandbox);
        let gone = before.iter().find(|volume| {
            volume.origin == Origin::File
                && !self.volumes.iter().any(|wanted| wanted.is_same(volume))
        });
        if let Some(gone) = gone {
            let gone = gone.text();
            return Err(refusal(format!(
                "sandbox {name} has the volume `{gone}`; `{FILE}` does not"
            )));
        }

        let mut all = before.to_vec();
        for volume in &self.volumes {
            match before.iter().find(|existing| existing.guest == volume.guest) {
                // A flag that overrode the file applies for the sandbox's life.
                Some(existing) if existing.is_same(volume) || volume.origin == Origin::File => {}
                Some(existing) => {
                    let existing = existing.text();
                    let wanted = volume.text();
                    let text =
                        format!("sandbox {name} has the volume `{existing}`; `{wanted}` requested");
                    return Err(refusal(text));
                }
                None if state::is_detached(sandbox) => {
                    let wanted = volume.text();
                    let text = format!(
                        "sandbox {name} is a private copy, and cannot get the volume `{wanted}`"
                    );
                    return Err(refusal(text));
                }
                None => {
                    volume.check(&self.around, &all)?;
                    all.push(volume.clone());
                }
            }
        }
        Ok(all)
    }
}

/// Returns an activated installation as a volume, unless the local image has it.
fn activated_volume(variable: &str, guest: PathBuf) -> Option<Volume> {
    let host = fs::canonicalize(&guest).ok()?;
    // A virtualenv changes often and is small, so one in the home is uploaded in any case.
    let home = if variable == spec::host::VIRTUAL_ENV { None } else { user::home() };
    let is_text = guest.to_str().and(host.to_str()).is_some();
    let may_have_credentials = toolchains::file_with_credentials(&host).is_some();
    if !is_text || may_have_credentials || spec::host::has_installation(&guest, home.as_deref()) {
        return None;
    }
    Some(Volume { host, guest, read_only: false, origin: Origin::Virtualenv })
}

fn known_record(folder: &Path) -> Result<PathBuf> {
    Ok(state::folder_mark(folder)?.with_extension("volumes"))
}

/// Returns the volumes that have been used with a workspace folder.
pub fn known_volumes(folder: &Path) -> Result<Vec<Volume>> {
    volumes::load(&known_record(folder)?)
}

fn remember(folder: &Path, used: &[Volume]) -> Result<()> {
    let mut known = if used.is_empty() { Vec::new() } else { known_volumes(folder)? };
    let mut new = used.to_vec();
    new.retain(|volume| !known.iter().any(|other| other.is_same(volume)));
    if new.is_empty() {
        return Ok(());
    }
    known.extend(new);
    volumes::store(&known_record(folder)?, known.split_off(known.len().saturating_sub(KNOWN_MAX)))
}

fn require_consent(folder: &Path, volume: &Volume) -> Result<()> {
    if volume.host.starts_with(folder) {
        return Ok(());
    }

    // The consent to a writable volume covers a read-only one too.
    let is_allowed = known_volumes(folder)?
        .iter()
        .any(|known| known.host == volume.host && (volume.read_only || !known.read_only));
    if is_allowed {
        return Ok(());
    }

    let host = human::printable(&volume.host.to_string_lossy());
    let text = format!("`{FILE}` asks to sync `{host}`, which is outside the workspace folder");
    let quoted = volume.text().replace('\'', r"'\''");
    let hint = format!("to allow it for this folder, pass `--volume '{quoted}'` to `tow run` once");
    Err(Failure::usage(text).hint(hint))
}
