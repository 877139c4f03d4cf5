//! Sync settings for a sandbox's volumes and dependency directories.
//!
//! A `towline.toml` may come from a stranger, so it cannot sync a folder outside the project until
//! the user has passed that volume as a flag once.

use std::fs;
use std::path::{Path, PathBuf};

use towline_images::local::rules;
use towline_proto::v1;
use towline_sdk::config::write_private;
use towline_sdk::{env_vars, human};

use super::volumes::{self, Origin, Surroundings, Volume};
use crate::error::{Context as _, Failure, Result};
use crate::folder::{FILE, FolderConfig, ProjectFolder};
use crate::{sandbox, spec, state, user};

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
    around: Surroundings,
    volumes: Vec<Volume>,
    no_dependencies: bool,
    file_allows_dependencies: bool,
}

impl SyncOptions {
    /// Validates the flags and the folder's configuration.
    pub fn resolve(&self, folder: &ProjectFolder, config: &FolderConfig) -> Result<Settings> {
        let real = |path: PathBuf| fs::canonicalize(&path).unwrap_or(path);
        let own = [env_vars::config_dir(), env_vars::data_dir(), env_vars::state_dir()];
        let around = Surroundings {
            folder: folder.path.clone(),
            home: user::home().map(real),
            own: own.into_iter().flatten().map(real).collect(),
        };
        let mut all: Vec<Volume> = Vec::new();
        for text in &self.volumes {
            let volume = Volume::parse(text, Origin::Flag, &std::env::current_dir()?, &around)?;
            volume.check(&around, &all)?;
            all.push(volume);
        }
        let from_flags = all.len();
        for text in &config.volumes {
            let in_file = || format!("`{}`", folder.path.join(FILE).display());
            let volume = Volume::parse(text, Origin::File, &folder.path, &around);
            let volume = volume.with_context(in_file)?;
            match all[..from_flags].iter().position(|flag| flag.guest == volume.guest) {
                Some(at) if all[at].is_same(&volume) => all[at] = volume,
                Some(_) => {}
                None => {
                    volume.check(&around, &all).with_context(in_file)?;
                    require_consent(&folder.path, &volume)?;
                    all.push(volume);
                }
            }
        }
        Ok(Settings {
            around,
            volumes: all,
            no_dependencies: self.no_dependencies,
            file_allows_dependencies: config.dependencies != Some(false),
        })
    }
}

impl Settings {
    /// Records the settings for a sandbox, which gets them with its next barrier. Volumes can be
    /// added, but not changed or removed.
    pub fn apply(&self, found: &v1::Sandbox) -> Result<()> {
        let state = state::directory(&found.id)?;
        let failed = || format!("could not write to `{}`", state.display());
        if self.no_dependencies {
            write_private(&state.join(NO_DEPENDENCIES), b"").with_context(failed)?;
        }
        let dependencies = spec::host::is_local(found)
            && self.file_allows_dependencies
            && !state.join(NO_DEPENDENCIES).exists();
        towline_sync::upload_dependencies(&state, dependencies).with_context(failed)?;

        let before = volumes::of_sandbox(&found.id)?;
        let mut all = self.added_to(&before, found)?;
        if dependencies
            && !state::is_detached(found)
            && let Some(virtualenv) = activated_virtualenv()
            && virtualenv.check(&self.around, &all).is_ok()
        {
            all.push(virtualenv);
        }
        if all != before {
            volumes::store(&state.join(volumes::RECORD), all)?;
        }
        remember(&self.around.folder, &self.volumes)
    }

    /// Returns a sandbox's volumes with the wanted ones added.
    fn added_to(&self, before: &[Volume], found: &v1::Sandbox) -> Result<Vec<Volume>, Failure> {
        let name = sandbox::name(found);
        let refuse = |text: String| {
            Failure::new(text).hint("`tow run --new` creates a sandbox with these volumes")
        };
        let is_wanted = |volume: &Volume| self.volumes.iter().any(|wanted| wanted.is_same(volume));
        if let Some(gone) =
            before.iter().find(|volume| volume.origin == Origin::File && !is_wanted(volume))
        {
            let gone = gone.text();
            return Err(refuse(format!(
                "sandbox {name} has the volume `{gone}`; `{FILE}` does not"
            )));
        }
        let mut all = before.to_vec();
        for volume in &self.volumes {
            match before.iter().find(|has| has.guest == volume.guest) {
                // A flag that overrode the file holds for the sandbox's life.
                Some(has) if has.is_same(volume) || volume.origin == Origin::File => {}
                Some(has) => {
                    let has = has.text();
                    let wanted = volume.text();
                    let text =
                        format!("sandbox {name} has the volume `{has}`; `{wanted}` requested");
                    return Err(refuse(text));
                }
                None if state::is_detached(found) => {
                    let wanted = volume.text();
                    let text = format!(
                        "sandbox {name} is a private copy, and cannot get the volume `{wanted}`"
                    );
                    return Err(refuse(text));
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

/// Returns the activated virtualenv as a volume, unless it is part of the system.
fn activated_virtualenv() -> Option<Volume> {
    let guest: PathBuf = Path::new(&env_vars::get(spec::host::VIRTUAL_ENV)?).components().collect();
    let host = fs::canonicalize(&guest).ok()?;
    let is_system =
        rules::SYSTEM.iter().any(|allowed| guest.starts_with(Path::new("/").join(allowed.path)));
    let is_text = guest.to_str().and(host.to_str()).is_some();
    let is_usable = guest.is_absolute() && is_text && host.join("pyvenv.cfg").is_file();
    (is_usable && !is_system).then_some(Volume {
        host,
        guest,
        read_only: false,
        origin: Origin::Virtualenv,
    })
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
    let is_new = |volume: &&Volume| !known.iter().any(|other| other.is_same(volume));
    let new: Vec<Volume> = used.iter().filter(is_new).cloned().collect();
    if new.is_empty() {
        return Ok(());
    }
    known.extend(new);
    volumes::store(&known_record(folder)?, known.split_off(known.len().saturating_sub(KNOWN_MAX)))
}

fn require_consent(folder: &Path, volume: &Volume) -> Result<()> {
    let allows =
        |known: &Volume| known.host == volume.host && (volume.read_only || !known.read_only);
    if volume.host.starts_with(folder) || known_volumes(folder)?.iter().any(allows) {
        return Ok(());
    }
    let host = human::printable(&volume.host.to_string_lossy());
    let text = format!("`{FILE}` asks to sync `{host}`, which is outside the workspace folder");
    let quoted = volume.text().replace('\'', r"'\''");
    let hint = format!("to allow it for this folder, pass `--volume '{quoted}'` to `tow run` once");
    Err(Failure::usage(text).hint(hint))
}
