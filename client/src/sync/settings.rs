//! Sync settings for a sandbox's volumes and dependency directories.
//!
//! A `towline.toml` may come from a stranger, so it cannot sync a folder outside the project until
//! the user has passed that volume as a flag once.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Args;
use towline_images::local::rules;
use towline_proto::v1;
use towline_sdk::config::write_private;
use towline_sdk::{env_vars, human};

use super::volumes::{self, Origin, Surroundings, Volume};
use crate::error::Failure;
use crate::folder::{FILE, FolderConfig, ProjectFolder};
use crate::{sandbox, spec, user};

/// The marker in the state directory of a sandbox that was given `--no-dependencies`.
pub(super) const NO_DEPENDENCIES: &str = "no-dependencies";

/// Maximum number of volumes that are remembered for a folder.
const KNOWN_MAX: usize = 256;

/// Flags that select what is synced.
#[derive(Debug, Clone, Default, Args)]
pub struct SyncFlags {
    /// Sync another folder to this path in the sandbox; `:ro` makes it read-only (repeatable)
    #[arg(long, value_name = "HOST:GUEST[:ro]", conflicts_with = "no_sync")]
    pub volume: Vec<String>,
    /// Do not upload git-ignored dependency directories, such as .venv and node_modules, to this
    /// sandbox
    #[arg(long)]
    pub no_dependencies: bool,
}

/// The validated flags, merged with the folder's configuration.
#[derive(Debug)]
pub(crate) struct Settings {
    around: Surroundings,
    volumes: Vec<Volume>,
    no_dependencies: bool,
    file_allows_dependencies: bool,
}

impl SyncFlags {
    /// Validates the flags and the folder's configuration.
    pub(crate) fn resolve(
        &self,
        folder: &ProjectFolder,
        config: &FolderConfig,
    ) -> anyhow::Result<Settings> {
        let real = |path: PathBuf| fs::canonicalize(&path).unwrap_or(path);
        let own = [env_vars::config_dir(), env_vars::data_dir(), env_vars::state_dir()];
        let around = Surroundings {
            folder: folder.path.clone(),
            home: user::home().map(real),
            own: own.into_iter().flatten().map(real).collect(),
        };
        let mut all: Vec<Volume> = Vec::new();
        for text in &self.volume {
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
    pub(crate) fn apply(&self, found: &v1::Sandbox) -> anyhow::Result<()> {
        let state = towline_sync::state_directory(&found.id)?;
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
            && !super::fork::is_detached(found)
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
        let is_wanted = |volume: &Volume| self.volumes.iter().any(|it| it.is_same(volume));
        if let Some(gone) = before.iter().find(|it| it.origin == Origin::File && !is_wanted(it)) {
            let gone = gone.text();
            return Err(refuse(format!(
                "sandbox {name} has the volume `{gone}`; `{FILE}` does not"
            )));
        }
        let mut all = before.to_vec();
        for volume in &self.volumes {
            match before.iter().find(|it| it.guest == volume.guest) {
                // A flag that overrode the file holds for the sandbox's life.
                Some(has) if has.is_same(volume) || volume.origin == Origin::File => {}
                Some(has) => {
                    let (has, wanted) = (has.text(), volume.text());
                    let text =
                        format!("sandbox {name} has the volume `{has}`; `{wanted}` requested");
                    return Err(refuse(text));
                }
                None if super::fork::is_detached(found) => {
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
    let is_system = rules::SYSTEM.iter().any(|it| guest.starts_with(Path::new("/").join(it.path)));
    let is_text = guest.to_str().and(host.to_str()).is_some();
    let is_usable = guest.is_absolute() && is_text && host.join("pyvenv.cfg").is_file();
    (is_usable && !is_system).then_some(Volume {
        host,
        guest,
        read_only: false,
        origin: Origin::Virtualenv,
    })
}

fn known_record(folder: &Path) -> anyhow::Result<PathBuf> {
    Ok(super::mark(folder)?.with_extension("volumes"))
}

/// Returns the volumes that have been used with a project folder.
pub(crate) fn known_volumes(folder: &Path) -> anyhow::Result<Vec<Volume>> {
    volumes::load(&known_record(folder)?)
}

fn remember(folder: &Path, used: &[Volume]) -> anyhow::Result<()> {
    let mut known = if used.is_empty() { Vec::new() } else { known_volumes(folder)? };
    let is_new = |volume: &&Volume| !known.iter().any(|it| it.is_same(volume));
    let new: Vec<Volume> = used.iter().filter(is_new).cloned().collect();
    if new.is_empty() {
        return Ok(());
    }
    known.extend(new);
    volumes::store(&known_record(folder)?, known.split_off(known.len().saturating_sub(KNOWN_MAX)))
}

fn require_consent(folder: &Path, volume: &Volume) -> anyhow::Result<()> {
    let allows =
        |known: &Volume| known.host == volume.host && (volume.read_only || !known.read_only);
    if volume.host.starts_with(folder) || known_volumes(folder)?.iter().any(allows) {
        return Ok(());
    }
    let host = human::printable(&volume.host.to_string_lossy());
    let text = format!("`{FILE}` asks to sync `{host}`, which is outside the project folder");
    let quoted = volume.text().replace('\'', r"'\''");
    let hint = format!("to allow it for this folder, pass `--volume '{quoted}'` to `tow run` once");
    Err(Failure::usage(text).hint(hint).into())
}

/// Returns the advice for a word that looks like the value of Docker's `-v`.
pub(crate) fn volume_advice(word: &OsStr) -> Option<String> {
    let bytes = word.as_bytes();
    let at = bytes.iter().position(|byte| *byte == b':').filter(|at| *at > 0)?;
    let is_volume = bytes[at..].starts_with(b":/") && !bytes[at..].starts_with(b"://");
    let word = human::printable(&word.to_string_lossy());
    is_volume.then(|| format!("`-v` means `--verbose`; to sync a folder, use `--volume {word}`"))
}

/// Replaces the error for a command line that is invalid because it has Docker's `-v HOST:GUEST`.
pub(crate) fn explain_short_flag(args: &[OsString], error: clap::Error) -> clap::Error {
    let flags: Vec<&OsString> = args.iter().take_while(|word| *word != "--").collect();
    let takes_volumes = flags.iter().any(|word| *word == "run" || *word == "create");
    let mut values = flags.windows(2).filter(|pair| pair[0] == "-v").map(|pair| pair[1]);
    match values.find_map(|word| volume_advice(word)) {
        Some(advice) if takes_volumes && error.use_stderr() => {
            clap::Error::raw(error.kind(), advice + "\n")
        }
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_volume_gets_advice() {
        let advice = |word: &str| volume_advice(word.as_ref());
        assert!(advice("./a:/b:ro").unwrap().ends_with("`--volume ./a:/b:ro`"));
        assert_eq!([advice("make"), advice("https://a"), advice("test:unit")], [None, None, None]);
    }
}
