//! Gives a sandbox the settings of the user's tools, and names whatever it does not get.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use futures_util::future::try_join_all;
use towline_proto::v1;
use towline_sdk::small_file;

use super::sources::{self, Located};
use super::verdicts::Verdicts;
use super::{copies, formats, warnings};
use crate::error::Result;
use crate::folder::ProjectFolder;
use crate::frontend::Reporter;
use crate::guest::Guest;
use crate::spec::host;
use crate::{local_image, reported, state, user};

/// The topic of the warnings.
const TOPIC: &str = "tool-settings";
/// The file, in a sandbox's state, with the digest of each copy by its path. It only saves transfers,
/// so one that cannot be read counts as empty.
const COPIED: &str = "tool-settings.json";

/// A copy that differs from the one that the sandbox got last.
struct Change {
    located: Located,
    text: String,
    digest: String,
    is_from_project: bool,
}

/// Copies the settings that have changed into a running sandbox, and warns once of those that it
/// does not get. A failure is a warning too, because the command may need none of them.
pub async fn deliver(guest: &Guest<'_>, running: &v1::Sandbox) {
    let Some(home) = user::home() else { return };
    let Some(spec) = &running.spec else { return };
    let folder = ProjectFolder::of_sandbox(spec).map(|folder| folder.path);

    let warnings = if !host::is_local(running) {
        folder.map(|folder| warnings::of_another_image(&home, &folder)).unwrap_or_default()
    } else {
        // The box keeps the transfer out of the future of every command.
        let copied = Box::pin(copy(guest, running, &home, folder.as_deref())).await;
        copied.unwrap_or_else(|error| {
            vec![format!("settings stayed here: those of your tools ({error:#})")]
        })
    };
    reported::warn_once(running, TOPIC, warnings, guest.reporter());
}

/// Names the registries that a build of the folder's packages does not use, before it begins.
pub(crate) fn warn_of_build(folder: &Path, reporter: &dyn Reporter) {
    let Some(home) = user::home() else { return };
    for warning in warnings::of_another_image(&home, folder) {
        reporter.warning(warning);
    }
}

/// Copies the settings, and returns the warnings.
async fn copy(
    guest: &Guest<'_>,
    running: &v1::Sandbox,
    home: &Path,
    folder: Option<&Path>,
) -> Result<Vec<String>> {
    // A hostile cluster could claim that any sandbox has the local image. Settings are therefore sent
    // only if this machine's own state shows that the user chose that image.
    let state = state::directory(&running.id)?;
    let cluster = guest.cluster().await?;
    let has_consent = local_image::follows_this_machine(cluster, running)
        || state.join(local_image::CONSENT_MARKER).exists();
    if !has_consent {
        return Ok(Vec::new());
    }

    let ignored = match folder {
        Some(folder) => sources::ignored_in(folder).await,
        None => Vec::new(),
    };
    let mut verdicts = Verdicts::load(&state);
    let mut warnings = warnings::of_variables(running, home);
    warnings.extend(warnings::of_other_files(home, folder, &ignored, &mut verdicts));

    let record = small_file::read_config(&state.join(COPIED)).unwrap_or_default();
    let mut copied: BTreeMap<PathBuf, String> = serde_json::from_str(&record).unwrap_or_default();
    let changes = changes(running, home, &ignored, &copied, &mut verdicts, &mut warnings);
    verdicts.store();
    if changes.is_empty() {
        return Ok(warnings);
    }

    let policy = running.spec.as_ref().map_or("", |spec| &spec.policy);
    let reads_project = changes.iter().any(|change| change.is_from_project);
    if reads_project && cluster.file_rules(&running.project, policy).await?.hides_any() {
        warnings.push("settings stayed here: those of your tools (the policy hides files)".into());
        return Ok(warnings);
    }

    copied.extend(apply(guest, home, changes, &mut warnings).await?);
    state::write_hint(&state.join(COPIED), &serde_json::to_vec(&copied).unwrap_or_default())?;
    Ok(warnings)
}

/// Returns the copies that differ from those that were `copied`.
fn changes(
    running: &v1::Sandbox,
    home: &Path,
    ignored: &[PathBuf],
    copied: &BTreeMap<PathBuf, String>,
    verdicts: &mut Verdicts,
    warnings: &mut Vec<String>,
) -> Vec<Change> {
    // A restored disk may lack a file, so the digests cover the time of the last restore.
    let restored = running.storage.as_ref().and_then(|storage| storage.restored.as_ref());
    let restored_ms = restored.map_or(0, |restored| restored.restored_ms);

    let mut changes = Vec::new();
    for located in sources::locate(home, &Vec::from_iter(copied.keys().cloned())) {
        let destination = located.destination();
        let previous = copied.get(&destination);
        let is_in_image =
            located.source == destination && sources::is_served_whole(&destination, home, verdicts);
        if previous.is_none() && is_in_image {
            continue;
        }

        let mut files = Vec::new();
        if located.source.is_file() {
            files.push(located.source.as_path());
        }
        let in_project = ignored.iter().find(|path| path.ends_with(located.file.path));
        let is_from_project = located.file.is_in_projects && in_project.is_some();
        if is_from_project {
            files.extend(in_project.map(PathBuf::as_path));
        }

        let text = merged(&located, &files, running, warnings);
        if previous.is_none() && text.is_empty() {
            continue;
        }

        let format = located.file.format;
        let defaults = located.file.defaults_for(&home.to_string_lossy());
        let with_defaults = defaults.and_then(|it| formats::overridden(format, &text, &it));
        let text = copies::sealed(format, &with_defaults.unwrap_or(text));

        let digest = blake3::hash(format!("{restored_ms} {text}").as_bytes()).to_string();
        if previous != Some(&digest) {
            changes.push(Change { located, text, digest, is_from_project });
        }
    }
    changes
}

/// Returns the settings of some files without their credentials. Those of a later file override
/// earlier ones.
fn merged(
    located: &Located,
    files: &[&Path],
    running: &v1::Sandbox,
    warnings: &mut Vec<String>,
) -> String {
    let mut merged = String::new();
    for file in files {
        let mut cleaner = host::cleaner(running);
        let text = small_file::read_config(file).ok();
        let Some(clean) = text.and_then(|it| formats::clean(located.file, &it, &mut cleaner))
        else {
            warnings
                .push(warnings::withheld(file, "it may have credentials that cannot be removed"));
            continue;
        };
        warnings.extend(warnings::losses(located.toolchain, &warnings::printable(file), &cleaner));

        merged = if merged.is_empty() {
            clean
        } else {
            formats::overridden(located.file.format, &merged, &clean).unwrap_or(merged)
        };
    }
    merged
}

/// Writes the copies that replace nothing of the sandbox's own. Returns their digests by path.
async fn apply(
    guest: &Guest<'_>,
    home: &Path,
    changes: Vec<Change>,
    warnings: &mut Vec<String>,
) -> Result<Vec<(PathBuf, String)>> {
    let destinations: Vec<PathBuf> = changes.iter().map(|it| it.located.destination()).collect();
    let existing = try_join_all(destinations.iter().map(|path| copies::read(guest, path))).await?;

    let mut digests = Vec::new();
    let mut by_directory: BTreeMap<PathBuf, Vec<(PathBuf, String)>> = BTreeMap::new();
    for (change, existing) in changes.into_iter().zip(existing) {
        let Change { located, text, digest, is_from_project } = change;
        let destination = located.destination();
        if existing.is_replaceable(located.file, home) {
            by_directory.entry(located.base).or_default().push((located.path, text));
        } else if located.source.is_file() || is_from_project {
            // Without a digest, each command looks again whether the sandbox's file has gone.
            let file = warnings::printable(&destination);
            warnings.push(format!(
                "settings stayed here: {file} (the sandbox has a version of its own; remove that one \
                 to get this machine's)"
            ));
            continue;
        }
        digests.push((destination, digest));
    }

    for (directory, texts) in by_directory {
        copies::write(guest, &directory, texts).await?;
    }
    Ok(digests)
}
