//! Reads the user's settings, instructions and skills for an agent.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Component, Path, PathBuf};
use std::{fs, io};

use serde_json::Value;
use towline_sdk::{env_vars, human, small_file};

use super::definition::{Agent, Settings};
use super::redact::{self, Withheld};

const FILE_MAX: u64 = 8 << 20;
const TOTAL_MAX: usize = 64 << 20;
const ENTRIES_MAX: usize = 10_000;
/// Maximum number of symbolic links in one path, as in Linux.
const LINKS_MAX: usize = 40;
/// The directory, beside a settings file, of the files that it names.
const NAMED_FILES: &str = "towline-files";
/// Directories that contain no settings.
const SKIPPED: &[&str] = &[".git", "node_modules", ".venv", "__pycache__"];

/// A file for the sandbox.
#[derive(Debug)]
pub(super) struct File {
    /// The path relative to the home directory.
    pub(super) path: PathBuf,
    pub(super) content: Vec<u8>,
    pub(super) is_executable: bool,
}

/// The files to copy, and a message for each part that is left out.
#[derive(Debug, Default)]
pub(super) struct Collected {
    pub(super) files: Vec<File>,
    pub(super) left_out: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
enum Skip {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Withheld(#[from] Withheld),
    #[error("it leads through a link in a workspace folder or a git repository")]
    UntrustedLink,
    #[error("it is not a file")]
    NotFile,
    #[error("its links form a loop")]
    Loop,
    #[error("the settings exceed {ENTRIES_MAX} files or {} MiB", TOTAL_MAX >> 20)]
    Limit,
}

impl Collected {
    /// Returns a digest of the files and the messages.
    pub(super) fn digest(&self) -> String {
        let mut hasher = blake3::Hasher::new();
        for file in &self.files {
            hasher.update(file.path.as_os_str().as_encoded_bytes());
            hasher.update(&[0, file.is_executable.into()]);
            hasher.update(blake3::hash(&file.content).as_bytes());
        }
        hasher.update(self.left_out.concat().as_bytes()).finalize().to_string()
    }
}

/// Reads the files that `settings` lists. `folder` is the workspace folder.
pub(super) fn collect(settings: &Settings, home: &Path, folder: Option<&Path>) -> Collected {
    let home = home.canonicalize().unwrap_or_else(|_| home.to_owned());
    let mut walk = Walk {
        home: &home,
        folder,
        file_keys: &settings.file_keys,
        collected: Collected::default(),
        open: BTreeSet::new(),
        entries: 0,
        bytes: 0,
    };
    for path in &settings.copy {
        let source = moved_source(settings, path).unwrap_or_else(|| home.join(path));
        walk.visit(&source, path, Some(&settings.remove));
    }
    walk.collected
}

impl Agent {
    /// Returns the file in which the agent keeps the user's MCP servers on this machine.
    #[doc(hidden)] // internal
    pub fn users_servers(&self) -> Option<PathBuf> {
        let settings = &self.definition.settings;
        let home = crate::user::home()?;
        let places = settings.servers.iter();
        places
            .map(|path| moved_source(settings, path).unwrap_or_else(|| home.join(path)))
            .find(|path| path.is_file())
    }

    /// Returns a workspace folder's own list of MCP servers for the agent. Anybody may have written it.
    #[doc(hidden)] // internal
    pub fn folders_servers(&self, folder: &Path) -> Option<PathBuf> {
        let places = self.definition.settings.folder_servers.iter();
        places.map(|path| folder.join(path)).find(|path| path.is_file())
    }
}

/// Returns the place of `path` on this machine, if a variable moves its directory to an absolute path.
fn moved_source(settings: &Settings, path: &Path) -> Option<PathBuf> {
    for (directory, variable) in &settings.moved_by {
        if let Some(base) = env_vars::get(variable).map(PathBuf::from)
            && base.is_absolute()
            && let Ok(rest) = path.strip_prefix(directory)
        {
            return Some(base.join(rest));
        }
    }
    None
}

struct Walk<'a> {
    home: &'a Path,
    folder: Option<&'a Path>,
    file_keys: &'a [String],
    collected: Collected,
    /// The directories around the current entry.
    open: BTreeSet<PathBuf>,
    entries: usize,
    bytes: usize,
}

impl Walk<'_> {
    fn is_full(&self) -> bool {
        self.entries > ENTRIES_MAX || self.bytes > TOTAL_MAX
    }

    /// Adds `source` as `path`. Only a file with `remove` counts as a settings file and is rewritten.
    fn visit(&mut self, source: &Path, path: &Path, remove: Option<&[String]>) {
        if self.is_full() {
            return;
        }
        match self.add(source, path, remove) {
            Ok(()) => {}
            Err(Skip::Io(error)) if error.kind() == io::ErrorKind::NotFound => {}
            Err(why) => self.report(format!("`~/{}` is not copied: {why}", path.display())),
        }
    }

    fn report(&mut self, message: String) {
        self.collected.left_out.push(human::printable(&message));
    }

    fn add(&mut self, source: &Path, path: &Path, remove: Option<&[String]>) -> Result<(), Skip> {
        let directory = source.parent().unwrap_or(source);
        let source = self.resolve(source, &mut 0)?;
        let metadata = fs::symlink_metadata(&source)?;

        // Count the entry against the limits before reading it. A file that is too large is refused
        // below, and does not use up the total.
        self.entries += 1;
        if metadata.is_file() && metadata.len() <= FILE_MAX {
            self.bytes += usize::try_from(metadata.len()).unwrap_or_default();
        }
        if self.is_full() {
            return Err(Skip::Limit);
        }

        if metadata.is_dir() {
            return self.add_directory(&source, path);
        }
        if !metadata.is_file() {
            return Ok(());
        }

        let mut content = small_file::read(&source, FILE_MAX)?;
        let mut removed = Vec::new();
        if let Some(remove) = remove {
            (content, removed) = redact::settings(path, content, remove, |values| {
                self.add_named_files(values, directory, path);
            })?;
        }
        // The scanner knows some files by their real names.
        redact::check(&source, &content)?;

        if !removed.is_empty() {
            let keys = human::shortened(&removed.join(", "), 200);
            self.report(format!("`~/{}` is copied without {keys}", path.display()));
        }
        let is_executable = metadata.permissions().mode() & 0o100 != 0;
        self.collected.files.push(File { path: path.to_owned(), content, is_executable });
        Ok(())
    }

    /// Copies the files that the settings file `path` names into a directory beside it, and points its
    /// keys at the copies.
    /// A key whose file cannot be copied is removed, because an agent would fail on it.
    fn add_named_files(&mut self, values: &mut Value, directory: &Path, path: &Path) {
        for key in self.file_keys {
            let mut parts = key.split('.');
            let last = parts.next_back().unwrap_or_default();
            let table = parts.try_fold(&mut *values, |value, part| value.get_mut(part));
            let Some(table) = table.and_then(Value::as_object_mut) else { continue };
            let Some(Value::String(named)) = table.remove(last) else { continue };

            let source = match named.strip_prefix("~/") {
                Some(below) => self.home.join(below),
                None => directory.join(named),
            };
            let name =
                Path::new(NAMED_FILES).join(key).join(source.file_name().unwrap_or_default());
            let added = if source.is_file() {
                self.add(&source, &path.with_file_name(&name), None)
            } else {
                Err(Skip::NotFile)
            };

            match added {
                Ok(()) => drop(table.insert(last.into(), name.to_string_lossy().into())),
                Err(why) => self.report(format!(
                    "`~/{}` is copied without {key}, whose file is not copied: {why}",
                    path.display()
                )),
            }
        }
    }

    fn add_directory(&mut self, source: &Path, path: &Path) -> Result<(), Skip> {
        let entries = fs::read_dir(source)?.take(ENTRIES_MAX);
        let names =
            entries.map(|entry| Ok(entry?.file_name())).collect::<io::Result<BTreeSet<_>>>()?;

        // A link can lead back to a directory that is still being walked.
        if !self.open.insert(source.to_owned()) {
            return Err(Skip::Loop);
        }
        for name in names.iter().filter(|name| !SKIPPED.iter().any(|skipped| name == skipped)) {
            self.visit(&source.join(name), &path.join(name), None);
        }
        self.open.remove(source);
        Ok(())
    }

    /// Returns the real path of an absolute one. Links are common in settings, but one that a
    /// sandbox or a repository's author could have made may name any file of the user.
    fn resolve(&self, path: &Path, links: &mut usize) -> Result<PathBuf, Skip> {
        let mut real = PathBuf::new();
        for part in path.components() {
            if part == Component::ParentDir {
                real.pop();
                continue;
            }

            let next = real.join(part);
            if !fs::symlink_metadata(&next)?.is_symlink() {
                real = next;
                continue;
            }

            // This part is a link. Its target is resolved by the same rules, and all links of one
            // path count against one limit.
            *links += 1;
            if *links > LINKS_MAX {
                return Err(Skip::Loop);
            }
            if self.is_project(&real) {
                return Err(Skip::UntrustedLink);
            }

            real = self.resolve(&real.join(fs::read_link(&next)?), links)?;
        }
        Ok(real)
    }

    fn is_project(&self, directory: &Path) -> bool {
        // The home directory and those around it are never a workspace folder.
        directory.ancestors().take_while(|above| !self.home.starts_with(above)).any(|above| {
            Some(above) == self.folder
                || [".git", crate::folder::FILE].iter().any(|name| above.join(name).exists())
        })
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_the_users_own_links_are_followed() {
        let temporary = tempfile::tempdir().unwrap();
        let home = temporary.path().canonicalize().unwrap();
        for directory in [".tool/skills", "dotfiles/.git", "project/skill"] {
            fs::create_dir_all(home.join(directory)).unwrap();
        }
        for file in ["dotfiles/rules.md", "project/skill/SKILL.md", "diary.txt"] {
            fs::write(home.join(file), file).unwrap();
        }
        for (link, target) in [
            (".tool/rules.md", "../dotfiles/rules.md"),
            (".tool/skills/mine", "../../project/skill"),
            (".tool/skills/again", "."),
            ("project/skill/planted", "../../diary.txt"),
            ("dotfiles/cloned", "../diary.txt"),
            (".tool/skills/cloned", "../../dotfiles/cloned"),
        ] {
            symlink(target, home.join(link)).unwrap();
        }
        let copy = [".tool/rules.md", ".tool/skills", ".tool/missing"].map(PathBuf::from).to_vec();
        let settings = Settings { copy, ..Settings::default() };
        let found = collect(&settings, &home, Some(&home.join("project")));
        let paths: Vec<_> = found.files.iter().map(|file| file.path.to_str().unwrap()).collect();
        assert_eq!(paths, [".tool/rules.md", ".tool/skills/mine/SKILL.md"]);
        assert_eq!(found.left_out.len(), 3, "{:?}", found.left_out);
    }

    #[test]
    fn a_key_that_names_a_file_gets_its_copy_or_is_removed() {
        let temporary = tempfile::tempdir().unwrap();
        let home = temporary.path().canonicalize().unwrap();
        let config = format!(
            "near = 'a.md'\nmissing = 'none.md'\nfolder = '~/'\nkey = '~/.codex/auth.json'\n\
             [far]\ntilde = '~/b.md'\nabsolute = '{}/b.md'\n",
            home.display()
        );
        fs::create_dir_all(home.join(".codex")).unwrap();
        for (path, text) in [
            (".codex/config.toml", &*config),
            (".codex/a.md", "near"),
            (".codex/auth.json", "{}"),
            ("b.md", "far"),
        ] {
            fs::write(home.join(path), text).unwrap();
        }
        let file_keys = ["near", "missing", "folder", "key", "far.tilde", "far.absolute", "unset"];
        let settings = Settings {
            copy: vec![".codex/config.toml".into()],
            file_keys: file_keys.map(String::from).to_vec(),
            ..Settings::default()
        };
        let found = collect(&settings, &home, None);
        let read = |name: &str| {
            let file = found.files.iter().find(|file| file.path == Path::new(".codex").join(name));
            str::from_utf8(&file.unwrap().content).unwrap()
        };
        let copied: Value = toml::from_str(read("config.toml")).unwrap();
        let named = [&copied["near"], &copied["far"]["tilde"], &copied["far"]["absolute"]];
        assert_eq!(named.map(|name| read(name.as_str().unwrap())), ["near", "far", "far"]);
        assert_eq!((copied.as_object().unwrap().len(), found.files.len()), (2, 4));
        assert_eq!(found.left_out.len(), 3, "{:?}", found.left_out);
    }
}
