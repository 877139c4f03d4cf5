//! Gives a sandbox the settings of the user's tools, and names whatever it does not get.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;
use towline_proto::v1::{self, CopyDirection};
use towline_sdk::files::{self, ArchiveWriter, Totals};
use towline_sdk::{env_vars, human, small_file};
use towline_system::time::unix_time;

use super::clean::Cleaner;
use super::formats::Format;
use super::{ALL, SettingsFile, Toolchain};
use crate::error::Result;
use crate::folder::ProjectFolder;
use crate::guest::Guest;
use crate::spec::host;
use crate::{local_image, reported, state, user};

/// The directory, in a sandbox's state, that has the digest of each file that the sandbox got.
const COPIED: &str = "tool-settings";
/// Time for git to say whether it ignores a file.
const GIT_TIMEOUT: Duration = Duration::from_secs(2);
/// The guest agent gives uv this setting, in the file that the user's replaces.
const UV_DEFAULT: (&str, &str) = (".config/uv/uv.toml", "link-mode");

/// Copies the settings that have changed into a running sandbox, and warns once of those that it
/// does not get. A failure is a warning too, because the command may need none of them.
pub async fn deliver(guest: &Guest<'_>, running: &v1::Sandbox) {
    let Some(home) = user::home() else { return };
    let Some(spec) = &running.spec else { return };
    let folder = ProjectFolder::of_sandbox(spec).map(|folder| folder.path);

    let warnings = if !host::is_local(running) {
        folder.map(|folder| unused_registries(&home, &folder)).unwrap_or_default()
    } else {
        // The box keeps the transfer out of the future of every command.
        let copied = Box::pin(copy(guest, running, &home, folder.as_deref())).await;
        copied.unwrap_or_else(|error| {
            vec![format!("settings stayed here: those of your tools ({error:#})")]
        })
    };
    reported::warn_once(running, COPIED, warnings, guest.reporter());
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

    let mut warnings = Vec::new();
    for (toolchain, name, value) in super::set_variables() {
        let mut cleaner = host::cleaner(running);
        cleaner.entry(&["*"], &name, &value);
        warnings.extend(losses(toolchain, &name, &cleaner));
    }

    for (_, root) in super::activated() {
        if !host::is_served(&root, Some(home))
            && let Some(file) = super::file_with_credentials(&root)
        {
            let file = human::printable(&file.to_string_lossy());
            warnings.push(format!("credentials stayed here: {file} (and so did its environment)"));
        }
    }

    // A restored disk may lack a file, so the digests cover the time of the last restore.
    let restored = running.storage.as_ref().and_then(|storage| storage.restored.as_ref());
    let restored_ms = restored.map_or(0, |restored| restored.restored_ms);
    let mut changed = BTreeMap::new();
    let mut records = Vec::new();
    let mut reads_project = false;
    for toolchain in ALL {
        for file in toolchain.settings {
            let record = state.join(COPIED).join(file.path.replace('/', "_"));
            let mut sources = Vec::from_iter(file.source(home));
            if !record.exists() && sources.iter().any(|path| is_served_whole(path, home)) {
                continue;
            }
            let in_project = file.ignored_in(folder).await;
            let has_project_file = in_project.is_some();
            sources.extend(in_project);
            if sources.is_empty() && !record.exists() {
                continue;
            }

            let text = file.for_sandbox(&sources, toolchain, running, &mut warnings);
            let digest = blake3::hash(format!("{restored_ms} {text}").as_bytes()).to_hex();
            if std::fs::read(&record).ok().as_deref() != Some(digest.as_bytes()) {
                reads_project |= has_project_file;
                changed.insert(file.path, text);
                records.push((record, digest));
            }
        }
    }
    if changed.is_empty() {
        return Ok(warnings);
    }

    let policy = running.spec.as_ref().map_or("", |spec| &spec.policy);
    if reads_project && cluster.file_rules(&running.project, policy).await?.hides_any() {
        warnings.push("settings stayed here: those of your tools (the policy hides files)".into());
        return Ok(warnings);
    }

    write(guest, home, changed).await?;
    for (record, digest) in records {
        state::write_hint(&record, digest.as_bytes())?;
    }
    Ok(warnings)
}

async fn write(
    guest: &Guest<'_>,
    home: &Path,
    texts: BTreeMap<&'static str, String>,
) -> Result<()> {
    let now = unix_time();
    let pack = move |archive: &mut ArchiveWriter| {
        let mut builder = tar::Builder::new(archive);
        for (path, text) in texts {
            let mut header = tar::Header::new_gnu();
            header.set_mode(0o644);
            header.set_mtime(now.as_secs());
            header.set_size(text.len() as u64);
            builder.append_data(&mut header, path, text.as_bytes())?;
        }
        builder.finish()?;
        Ok(Totals::default())
    };
    let open = files::request(CopyDirection::ToSandbox, home, None);
    files::send_archive(guest, open, pack, &()).await?;
    Ok(())
}

/// Returns whether the local image has a settings file itself. It leaves out one that may have a
/// credential, by a test that is no stricter than this one.
fn is_served_whole(path: &Path, home: &Path) -> bool {
    if !host::is_served(path, Some(home)) {
        return false;
    }
    let text = small_file::read_config(path).unwrap_or_default().to_ascii_lowercase();
    let is_readable = path.metadata().is_ok_and(|metadata| metadata.mode() & 0o004 != 0);
    is_readable && !["token", "secret", "passw", "key", "@"].iter().any(|word| text.contains(word))
}

impl SettingsFile {
    /// Returns the file that the tool reads on this machine, if there is one.
    fn source(&self, home: &Path) -> Option<PathBuf> {
        let config_home = env_vars::get(env_vars::XDG_CONFIG_HOME).map(PathBuf::from);
        let default = match (self.path.strip_prefix(".config/"), config_home) {
            (Some(rest), Some(config_home)) => config_home.join(rest),
            _ => home.join(self.path),
        };
        let path = self.moved_by.and_then(env_vars::get).map_or(default, PathBuf::from);
        Some(path).filter(|path| path.is_file())
    }

    /// Returns the folder's own file if git ignores it, so that sync does not upload it.
    async fn ignored_in(&self, folder: Option<&Path>) -> Option<PathBuf> {
        let path = folder?.join(self.path);
        // A link could lead to any file of this machine.
        if !self.is_in_projects || !path.is_file() || path.canonicalize().ok()? != path {
            return None;
        }

        let mut git = Command::new("git");
        git.args(["-c", "core.fsmonitor=false", "check-ignore", "--quiet", self.path]);
        git.current_dir(folder?).stdin(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
        let status = tokio::time::timeout(GIT_TIMEOUT, git.status()).await.ok()?.ok()?;
        status.success().then_some(path)
    }

    fn read(&self, source: &Path, cleaner: &mut Cleaner) -> Option<String> {
        self.format.clean(&small_file::read_config(source).ok()?, self.keys, cleaner)
    }

    /// Returns the sandbox's version of the file. The settings of a later source override earlier ones.
    fn for_sandbox(
        &self,
        sources: &[PathBuf],
        toolchain: &Toolchain,
        running: &v1::Sandbox,
        warnings: &mut Vec<String>,
    ) -> String {
        let mut text = String::new();
        for source in sources {
            let name = human::printable(&source.to_string_lossy());
            let mut cleaner = host::cleaner(running);
            let Some(clean) = self.read(source, &mut cleaner) else {
                warnings.push(format!(
                    "settings stayed here: {name} (it cannot be checked for credentials, so the \
                     sandbox may use a public registry)"
                ));
                continue;
            };
            text += if text.is_empty() { &clean } else { clean.trim_start_matches("---\n") };
            warnings.extend(losses(toolchain, &name, &cleaner));
        }

        if self.path == UV_DEFAULT.0 && !text.contains(UV_DEFAULT.1) {
            text.insert_str(0, "link-mode = \"copy\"\n");
        }
        if self.format == Format::Xml && text.is_empty() {
            text += "<settings/>\n";
        }
        text
    }
}

/// Describes what a cleaner has left out of a file or a variable.
fn losses(toolchain: &Toolchain, source: &str, cleaner: &Cleaner) -> Vec<String> {
    let mut lines = Vec::new();
    let secret = format!("{}_TOKEN", toolchain.name);
    if cleaner.has_credentials && !cleaner.provided.contains(&secret) {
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

/// Names the registries of a folder's toolchains, which a sandbox of another image does not use.
fn unused_registries(home: &Path, folder: &Path) -> Vec<String> {
    let mut cleaned = Vec::new();
    for toolchain in ALL.iter().filter(|toolchain| toolchain.is_used_in(folder)) {
        for file in toolchain.settings {
            let Some(source) = file.source(home) else { continue };
            let mut cleaner = Cleaner::default();
            file.read(&source, &mut cleaner);
            cleaned.push((human::printable(&source.to_string_lossy()), cleaner));
        }
    }
    for (toolchain, name, value) in super::set_variables() {
        if toolchain.is_used_in(folder) {
            let mut cleaner = Cleaner::default();
            cleaner.entry(&["*"], &name, &value);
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

impl Toolchain {
    fn is_used_in(&self, folder: &Path) -> bool {
        self.projects.iter().any(|name| folder.join(name).exists())
    }
}
