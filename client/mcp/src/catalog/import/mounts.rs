//! Converts the volumes and the local paths of an imported server into disks and requests for folders.
//!
//! An import never grants a folder. The path that the file had only appears in the command that the
//! user is shown.

use std::collections::BTreeMap;
use std::path::Path;

use towline_sdk::human;

use super::Note;
use super::draft::Draft;
use crate::catalog::entry::{DESCRIPTION_MAX, is_config_character};
use crate::catalog::launch::reference;
use crate::catalog::{Definition, Folder, grant_command};

/// The directories in which people keep their own files.
const HOMES: [&str; 3] = ["/home/", "/Users/", "/root/"];
/// The names of files and directories of credentials, which sync never uploads.
const CREDENTIAL_NAMES: &[&str] =
    &[".aws", ".azure", ".gnupg", ".kube", ".ssh", "gcloud", "kubeconfig"];
/// The directories of a sandbox in which no volume can be mounted.
const RESERVED: [&str; 5] = ["/proc", "/sys", "/dev", "/run", "/var/run"];

pub(super) fn is_path(text: &str) -> bool {
    has_drive(text) || text == "." || ["/", "~", "./", "../"].iter().any(|it| text.starts_with(it))
}

/// Returns whether a text starts like `C:\`.
fn has_drive(text: &str) -> bool {
    matches!(text.as_bytes(), [letter, b':', b'\\' | b'/', ..] if letter.is_ascii_alphabetic())
}

/// Returns whether a text names files of the user. Another absolute path may be part of a URL, or a
/// program that the server's image has too.
fn is_users_path(text: &str) -> bool {
    if !text.starts_with('/') {
        return is_path(text);
    }
    HOMES.iter().any(|home| text.starts_with(home)) || (text != "/" && Path::new(text).is_dir())
}

/// Returns whether a path is that of a file. If this machine does not have it, its name decides.
fn is_file(path: &str) -> bool {
    let home = towline_workspace::user::home().unwrap_or_default();
    let real = Path::new(path).strip_prefix("~").map_or_else(|_| path.into(), |it| home.join(it));
    match real.metadata() {
        Ok(metadata) => !metadata.is_dir(),
        Err(_) => real.extension().is_some(),
    }
}

fn has_credentials(path: &str) -> bool {
    path.split(['/', '\\']).any(|name| CREDENTIAL_NAMES.contains(&name))
}

/// Returns whether a granted folder can appear at this path of a sandbox.
pub(super) fn is_folder_target(target: &str) -> bool {
    let path = Path::new(target);
    let is_reserved = RESERVED.iter().any(|reserved| path.starts_with(reserved));
    let is_plain = target.starts_with('/') && target != "/" && !target.contains("{{");
    is_plain && !is_reserved && !has_credentials(target) && path.extension().is_none()
}

/// Splits a volume in the syntax of `docker run -v` into its source, its target and whether it is
/// read-only. Its other options only concern a mount on Docker's own machine.
pub(super) fn split_volume(volume: &str) -> Option<(&str, &str, bool)> {
    let drive = if has_drive(volume) && volume[2..].contains(":/") { 2 } else { 0 };
    let (source, rest) = volume.split_at(drive + volume[drive..].find(':')?);
    let (target, options) = rest[1..].split_once(':').unwrap_or((&rest[1..], ""));
    Some((source, target, options.split(',').any(|option| option == "ro")))
}

/// Returns the note that tells the user how to grant an entry's folders, if it asks for any.
pub(super) fn request(
    server: &str,
    entry: &Definition,
    suggested: &BTreeMap<String, String>,
) -> Option<Note> {
    if entry.folders.is_empty() {
        return None;
    }

    let path = |name| suggested.get(name).map_or("DIR", String::as_str).to_owned();
    let folders: Vec<_> = entry.folders.keys().map(|name| (name.clone(), path(name))).collect();
    Some(Note::NeedsFolder { command: grant_command(server, &folders) })
}

impl Draft {
    /// Converts a volume in the syntax of `docker run -v`. A named one becomes a disk.
    pub(super) fn volume(&mut self, volume: &str) {
        let (source, target, read_only) = split_volume(volume).unwrap_or_default();
        let is_named = source.starts_with(|c: char| c.is_ascii_alphanumeric())
            && source.len() > 1
            && source.chars().all(is_config_character);
        let is_folder = is_path(source) && !is_file(source) && !has_credentials(source);

        if is_named && !read_only && target.starts_with('/') && !target.contains("{{") {
            self.entry.disks.push(format!("mcp-{}:{target}", source.trim_start_matches("mcp-")));
        } else if is_folder && is_folder_target(target) {
            let path = Some(target.to_owned());
            self.request_folder(source, Folder { path, read_only, ..Folder::default() });
        } else {
            self.note(Note::Mount(human::shortened(volume, DESCRIPTION_MAX)));
        }
    }

    /// Replaces each of the user's paths in the arguments and variables of a package with a folder. The
    /// paths in those of a container are its own.
    pub(super) fn request_named_folders(&mut self) {
        if !self.entry.runs_package() {
            return;
        }

        for (index, word) in self.entry.command.clone().iter().enumerate() {
            let assignment = word.split_once('=').filter(|_| word.starts_with('-'));
            let value = assignment.map_or(word.as_str(), |(_, value)| value);
            let option = &word[..word.len() - value.len()];
            self.entry.command[index] = format!("{option}{}", self.in_folder(value));
        }
        for (name, value) in self.entry.env.clone() {
            let value = self.in_folder(&value);
            self.entry.env.insert(name, value);
        }
    }

    /// Returns a value as it is, or the reference to its place in a requested folder.
    fn in_folder(&mut self, value: &str) -> String {
        let is_list = value.contains(',') || value.get(2..).is_some_and(|rest| rest.contains(':'));
        if !is_users_path(value) || is_list || value.contains("{{") || has_credentials(value) {
            return value.to_owned();
        }

        match value.rsplit_once(['/', '\\']) {
            Some((directory, name)) if is_file(value) => {
                format!("{}/{name}", self.request_folder(directory, Folder::default()))
            }
            _ => self.request_folder(value, Folder::default()),
        }
    }

    /// Declares a required folder for a path of the file, and returns the text that refers to it.
    fn request_folder(&mut self, suggested: &str, folder: Folder) -> String {
        let folder = Folder { required: true, ..folder };
        let mut name = "folder".to_owned();
        for number in 2.. {
            let is_same = self.suggested_folders.get(&name).is_some_and(|path| path == suggested)
                && self.entry.folders.get(&name) == Some(&folder);
            let is_taken =
                self.entry.folders.contains_key(&name) || self.entry.config.contains_key(&name);
            if is_same || !is_taken {
                break;
            }
            name = format!("folder{number}");
        }

        self.suggested_folders.insert(name.clone(), suggested.to_owned());
        self.entry.folders.insert(name.clone(), folder);
        reference(&name)
    }
}
