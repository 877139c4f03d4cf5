//! Names the settings that a sandbox does not get, so that it never uses a public registry silently.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use towline_proto::v1;
use towline_sdk::{human, small_file};
use towline_system::toolchains::{ALL, Place, Toolchain};

use super::clean::Cleaner;
use super::verdicts::Verdicts;
use super::{formats, sources};
use crate::spec::host;

/// Parts of a text that suggest that it chooses a registry.
const REGISTRY_WORDS: &[&str] = &["://", "channel", "registry", "mirror", "index", "repositor"];

/// Describes a file that a sandbox does not get at all.
pub(super) fn withheld(file: &Path, reason: &str) -> String {
    let file = printable(file);
    format!("settings stayed here: {file} ({reason}, so the sandbox may use a public registry)")
}

pub(super) fn printable(path: &Path) -> String {
    human::printable(&path.to_string_lossy())
}

/// Describes what a cleaner has left out of a file or a variable.
pub(super) fn losses(toolchain: &Toolchain, source: &str, cleaner: &Cleaner) -> Vec<String> {
    let mut lines = Vec::new();
    let secret = toolchain.secret;
    if cleaner.has_credentials && !cleaner.provided.iter().any(|name| name == secret) {
        let host = cleaner.locked_hosts.first().or(cleaner.hosts.first());
        let host = host.map_or("HOST", String::as_str);
        lines.push(format!(
            "credentials stayed here: {source} (to supply them, run `tow secret set {secret} --host \
             {host} --header 'Authorization: Bearer {{}}'`, and pass `--secret {secret}`)"
        ));
    }
    if !cleaner.unusable.is_empty() {
        let keys = Vec::from_iter(cleaner.unusable.iter().map(String::as_str)).join(", ");
        let keys = human::printable(&human::shortened(&keys, 200));
        lines.push(format!("settings stayed here: {source} ({keys})"));
    }
    lines
}

/// Describes what a sandbox of the local image lacks of this process's variables and environments.
pub(super) fn of_variables(running: &v1::Sandbox, home: &Path) -> Vec<String> {
    let mut warnings = Vec::new();
    for (toolchain, name, value) in super::set_variables() {
        let mut cleaner = host::cleaner(running);
        if !cleaner.provided.contains(&name) {
            cleaner.variable(&name, &value);
            warnings.extend(losses(toolchain, &name, &cleaner));
        }
    }

    for (_, root) in super::activated() {
        if !host::has_installation(&root, Some(home))
            && let Some(file) = super::file_with_credentials(&root)
        {
            let file = printable(&file);
            warnings.push(format!("credentials stayed here: {file} (and so did its environment)"));
        }
    }
    warnings
}

/// Names the files that are never copied, if they choose a registry and the local image lacks them.
pub(super) fn of_other_files(
    home: &Path,
    folder: Option<&Path>,
    ignored: &[PathBuf],
    verdicts: &mut Verdicts,
) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut seen = BTreeSet::new();
    for toolchain in ALL {
        for &place in toolchain.other_settings {
            let reason = match place {
                Place::Project(_) => "git ignores it",
                // Tools write these files themselves, with their public registry.
                Place::Home(_) if folder.is_some_and(|it| !is_used_in(toolchain, it)) => continue,
                Place::Home(_) => "it cannot be checked for credentials",
                _ => "it is private or may have credentials",
            };

            for file in sources::files_at(place, home, ignored) {
                let Ok(real) = file.canonicalize() else { continue };
                let is_synced = folder.is_some_and(|folder| real.starts_with(folder))
                    && !matches!(place, Place::Project(_));
                if !is_synced
                    && may_choose_registry(&real)
                    && !sources::is_served_whole(&real, home, verdicts)
                    && seen.insert(real)
                {
                    warnings.push(withheld(&file, reason));
                }
            }
        }
    }
    warnings
}

fn may_choose_registry(file: &Path) -> bool {
    // A file that the user cannot read does not apply to the user's tools either.
    let bytes = small_file::read(file, small_file::CONFIG_MAX).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes).replace('\0', "").to_ascii_lowercase();
    REGISTRY_WORDS.iter().any(|word| text.contains(word))
}

/// Names the registries of a folder's toolchains, which a sandbox of another image does not use.
pub(super) fn of_another_image(home: &Path, folder: &Path) -> Vec<String> {
    let mut cleaned = Vec::new();
    for located in sources::locate(home, &[]) {
        if located.source.is_file()
            && is_used_in(located.toolchain, folder)
            && let Ok(text) = small_file::read_config(&located.source)
        {
            let mut cleaner = Cleaner::default();
            formats::clean(located.file, &text, &mut cleaner);
            cleaned.push((printable(&located.source), cleaner));
        }
    }
    for (toolchain, name, value) in super::set_variables() {
        if is_used_in(toolchain, folder) {
            let mut cleaner = Cleaner::default();
            cleaner.variable(&name, &value);
            cleaned.push((name, cleaner));
        }
    }

    let mut warnings = Vec::new();
    for (source, cleaner) in cleaned {
        let Some(host) = cleaner.hosts.first() else { continue };
        warnings.push(format!(
            "settings stayed here: {source} (only the local image gets them; to use {host}, set it \
             in the project or under `[env]`)"
        ));
    }
    warnings
}

fn is_used_in(toolchain: &Toolchain, folder: &Path) -> bool {
    toolchain.projects.iter().any(|name| folder.join(name).exists())
}
