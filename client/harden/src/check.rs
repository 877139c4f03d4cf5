//! Finds content that a hardened image should not have.

use std::io::Read as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use serde::Serialize;
use towline_images::rootfs::{Entry, Files, Image, Kind, Layer};
use towline_images::secrets::{self, FileScan};

use crate::accounts::Accounts;
use crate::{Result, file_name, shown};

const ROOT_USER: &str = "root-user";
const SETUID: &str = "setuid";
const SHELL: &str = "shell";
const PACKAGE_MANAGER: &str = "package-manager";
const WORLD_WRITABLE: &str = "world-writable";
const SECRET: &str = "secret";
/// The stable ids of the checks, in the order of a report.
pub const IDS: [&str; 6] = [ROOT_USER, SETUID, SHELL, PACKAGE_MANAGER, WORLD_WRITABLE, SECRET];

const SHELLS: &str = "ash bash busybox csh dash fish ksh mksh rbash sh tcsh toybox yash zsh";
const PACKAGE_MANAGERS: &str = "apk apt apt-get aptitude conda corepack dnf dpkg gem mamba microdnf \
    micromamba npm pacman pip pnpm rpm tdnf uv yarn yum zypper";
/// The extended attribute with a file's capabilities.
pub(crate) const CAPABILITIES: &[u8] = b"security.capability";

/// One result of a check. It never contains a secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// One of [`IDS`].
    pub id: &'static str,
    /// The path, or a place in the config such as `config: Env`.
    pub path: String,
    /// A short explanation.
    pub detail: String,
}

impl Finding {
    fn at(path: &Path, id: &'static str, detail: String) -> Self {
        Self { id, path: shown(path), detail }
    }
}

pub(crate) fn is_shell(name: &str) -> bool {
    SHELLS.split(' ').any(|shell| shell == name)
}

/// Returns whether a program has this name, with or without a version, and installs packages.
pub fn is_package_manager(name: &str) -> bool {
    let name = name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.');
    PACKAGE_MANAGERS.split(' ').any(|manager| manager == name)
}

/// Returns the way in which a file raises the privileges of the process that executes it.
pub(crate) fn privilege(entry: &Entry) -> Option<&'static str> {
    entry.content()?;
    match entry.mode {
        mode if mode & 0o4000 != 0 => Some("setuid"),
        mode if mode & 0o2000 != 0 => Some("setgid"),
        _ if entry.xattrs.iter().any(|(name, _)| name == CAPABILITIES) => Some("capabilities"),
        _ => None,
    }
}

/// Returns whether every user can change a file, or replace the files of a directory.
pub(crate) fn is_world_writable(entry: &Entry) -> bool {
    match entry.kind {
        Kind::File(_) => entry.mode & 0o002 != 0,
        Kind::Directory => entry.mode & 0o1002 == 0o002,
        _ => false,
    }
}

/// Runs every check on an image, its layers and the tree that they produce.
pub fn check(image: &Image, layers: &[Layer], files: &Files) -> Result<Vec<Finding>> {
    let mut findings = check_files(files);
    let user = &image.settings.user;
    if Accounts::of(files)?.resolve(user).is_some_and(|(uid, _)| uid == 0) {
        let detail = if user.is_empty() { "no user is set" } else { "the user is root" }.into();
        findings.push(Finding { id: ROOT_USER, path: "config: User".into(), detail });
    }

    check_documents(image, &mut findings);
    for (index, layer) in layers.iter().enumerate() {
        check_layer(index + 1, layer, files, &mut findings)?;
    }

    findings.sort_by_key(|finding| IDS.iter().position(|id| *id == finding.id));
    Ok(findings)
}

fn check_files(files: &Files) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (path, entry) in files.iter() {
        if let Some(privilege) = privilege(entry) {
            findings.push(Finding::at(
                path,
                SETUID,
                format!("{privilege}, owned by {}:{}", entry.uid, entry.gid),
            ));
        }
        if is_world_writable(entry) {
            findings.push(Finding::at(path, WORLD_WRITABLE, format!("mode {:04o}", entry.mode)));
        }

        let name = file_name(path);
        if is_shell(name) && is_program(files, path) {
            findings.push(Finding::at(path, SHELL, "runs arbitrary commands".into()));
        }
        let is_pip = path.ends_with("pip/__main__.py");
        if is_pip || is_package_manager(name) && is_program(files, path) {
            findings.push(Finding::at(path, PACKAGE_MANAGER, "installs software".into()));
        }
    }
    findings
}

fn is_program(files: &Files, path: &Path) -> bool {
    let is_in_bin = path.parent().is_some_and(|dir| matches!(file_name(dir), "bin" | "sbin" | ""));
    let Some((_, entry)) = files.find(path) else { return false };
    is_in_bin && entry.content().is_some() && entry.mode & 0o111 != 0
}

fn check_documents(image: &Image, findings: &mut Vec<Finding>) {
    let config = &image.config["config"];
    let mut texts = Vec::new();
    for key in ["Env", "Entrypoint", "Cmd"] {
        let words = config[key].as_array().into_iter().flatten().filter_map(|word| word.as_str());
        let separator = if key == "Env" { "\n" } else { " " };
        texts.push((format!("config: {key}"), words.collect::<Vec<_>>().join(separator)));
    }
    for (name, value) in config["Labels"].as_object().into_iter().flatten() {
        texts.push(("config: Labels".into(), format!("{name}={}", value.as_str().unwrap_or(""))));
    }
    for (index, event) in image.config["history"].as_array().into_iter().flatten().enumerate() {
        let text =
            ["created_by", "comment"].map(|key| event[key].as_str().unwrap_or("")).join("\n");
        texts.push((format!("config: history {}", index + 1), text));
    }

    for (path, text) in texts {
        let secrets = secrets::scan_text(&path, &text).into_iter();
        findings.extend(secrets.map(|secret| Finding {
            id: SECRET,
            path: path.clone(),
            detail: secret.rule.into(),
        }));
    }
}

/// Scans a layer for secrets. A file that a higher layer deletes is still in the image.
fn check_layer(
    number: usize,
    layer: &Layer,
    files: &Files,
    findings: &mut Vec<Finding>,
) -> Result<()> {
    let mut buffer = vec![0; 64 << 10];
    for (path, content) in layer.files() {
        let mut scan = FileScan::new(path.as_os_str().as_bytes());
        let mut reader = content.reader();
        while let len @ 1.. = reader.read(&mut buffer)? {
            scan.data(&buffer[..len]);
        }

        // GnuTLS, which every Debian image has, contains the published keys of its self-test.
        let is_gnutls = file_name(&path).starts_with("libgnutls.so.");
        for secret in
            scan.finish().iter().filter(|secret| !(is_gnutls && secret.rule == "private-key"))
        {
            let mut detail = secret.rule.to_owned();
            if secret.line > 0 {
                detail += &format!(", line {}", secret.line);
            }
            if files.find(&path).and_then(|(_, entry)| entry.content()) != Some(content) {
                detail += &format!(", hidden but still in layer {number}");
            }
            findings.push(Finding { id: SECRET, path: shown(&path), detail });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::tree;

    #[test]
    fn findings_depend_on_type_mode_and_name() {
        let named =
            [("/bin/sh", "-> gone"), ("/bin/pip3.11", "x"), ("/share/completions/bash", "x")];
        let mut files = tree(&Files::default(), &named);
        files.insert(Path::new("/tmp"), Entry::new(Kind::Directory, 0o1777));
        files.insert(Path::new("/open"), Entry::new(Kind::Directory, 0o2777));
        files.insert(Path::new("/su"), Entry::new(Kind::File("x".into()), 0o4755));
        let found = check_files(&files);
        let found: Vec<_> = found.iter().map(|it| (it.id, &*it.path)).collect();
        let expected =
            [(PACKAGE_MANAGER, "/bin/pip3.11"), (WORLD_WRITABLE, "/open"), (SETUID, "/su")];
        assert_eq!(found, expected);
    }
}
