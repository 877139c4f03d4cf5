//! Finds the interpreters and shared libraries that a file needs, as the kernel and the dynamic
//! loader would.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::Serialize;
use towline_images::ImageConfig;
use towline_images::rootfs::{Content, Entry, Files};

use crate::accounts::Accounts;
use crate::check::is_shell;
use crate::{Result, elf, file_name, shown, text};

/// The search path of an image that sets none.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// The built-in directories of glibc's and musl's loaders.
const LIBRARY_PATH: &str = "/lib/x86_64-linux-gnu:/usr/lib/x86_64-linux-gnu:\
    /lib/aarch64-linux-gnu:/usr/lib/aarch64-linux-gnu:/lib64:/usr/lib64:/lib:/usr/lib:/usr/local/lib";
/// Maximum number of directories from each source of a search path.
const DIRECTORIES_MAX: usize = 64;
/// The kernel's limit on the length of a `#!` line.
const SHEBANG_MAX: u64 = 256;
/// Maximum number of dependents that a [`Missing`] names.
const NEEDED_BY_MAX: usize = 5;

/// The kind of a requirement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// A shell.
    Shell,
    /// Any other script interpreter, or the dynamic loader.
    Interpreter,
    /// A program that is run by name.
    Program,
    /// A shared library, or a symbol version of one.
    Library,
    /// A user or group.
    User,
}

impl Kind {
    /// Returns the noun for this kind.
    pub fn noun(self) -> &'static str {
        match self {
            Self::Shell => "shell",
            Self::Interpreter => "interpreter",
            Self::Program => "program",
            Self::Library => "library",
            Self::User => "user",
        }
    }
}

/// A requirement of a file or command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Need {
    /// The kind.
    pub kind: Kind,
    /// The path or name, as the dependent has it.
    pub name: String,
    /// The path that satisfies it, with its symlinks unresolved.
    pub found: Option<PathBuf>,
}

/// A requirement that an image does not satisfy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Missing {
    /// The kind.
    pub kind: Kind,
    /// The path or name.
    pub name: String,
    /// The first few dependents.
    pub needed_by: Vec<String>,
    /// The number of dependents.
    pub count: usize,
}

/// Unsatisfied requirements, grouped by kind and name.
#[derive(Debug, Default)]
pub struct MissingSet(BTreeMap<(Kind, String), Missing>);

impl MissingSet {
    /// Records that `dependent` needs `name`.
    pub fn add(&mut self, kind: Kind, name: &str, dependent: String) {
        let missing = self.0.entry((kind, name.into())).or_insert_with(|| Missing {
            kind,
            name: name.into(),
            needed_by: Vec::new(),
            count: 0,
        });
        missing.count += 1;
        if missing.needed_by.len() < NEEDED_BY_MAX {
            missing.needed_by.push(dependent);
        }
    }

    /// Returns the requirements in order of kind and name.
    pub fn into_list(self) -> Vec<Missing> {
        self.0.into_values().collect()
    }
}

/// An image's files with its search paths.
#[derive(Debug)]
pub struct System<'a> {
    files: &'a Files,
    accounts: Accounts,
    workdir: PathBuf,
    program_path: Vec<PathBuf>,
    library_path: Vec<PathBuf>,
    /// The symbol versions of the libraries that have been read.
    versions: BTreeMap<PathBuf, Vec<String>>,
}

fn directories(list: &str) -> impl Iterator<Item = PathBuf> {
    list.split([':', '\n'])
        .filter(|path| path.starts_with('/'))
        .take(DIRECTORIES_MAX)
        .map(PathBuf::from)
}

/// Returns the value of an image's variable. `prefix` is its name with the `=`.
fn variable(settings: &ImageConfig, prefix: &[u8]) -> Option<String> {
    let value = settings.env.iter().rev().find_map(|pair| pair.strip_prefix(prefix))?;
    Some(String::from_utf8_lossy(value).into_owned())
}

impl<'a> System<'a> {
    /// Reads the search paths from an image's settings and files.
    pub fn new(files: &'a Files, settings: &ImageConfig) -> Result<Self> {
        let mut configured = text(files, "/etc/ld.so.conf")?;
        for (path, _) in files.beneath(Path::new("/etc/ld.so.conf.d")).take(DIRECTORIES_MAX) {
            configured.extend(["\n", &text(files, path)?]);
        }

        let programs = variable(settings, b"PATH=");
        let libraries = variable(settings, b"LD_LIBRARY_PATH=");
        let lists = [libraries.as_deref().unwrap_or_default(), &configured, LIBRARY_PATH];
        Ok(Self {
            files,
            accounts: Accounts::of(files)?,
            workdir: Path::new("/").join(&*String::from_utf8_lossy(&settings.workdir)),
            program_path: directories(programs.as_deref().unwrap_or(DEFAULT_PATH)).collect(),
            library_path: lists.into_iter().flat_map(directories).collect(),
            versions: BTreeMap::new(),
        })
    }

    /// Returns whether `user[:group]` can be resolved.
    pub fn has_user(&self, spec: &str) -> bool {
        self.accounts.resolve(spec).is_some()
    }

    /// Returns whether `user[:group]` is root.
    pub fn is_root(&self, spec: &str) -> bool {
        self.accounts.resolve(spec).is_some_and(|(uid, _)| uid == 0)
    }

    /// Returns the numeric user and group of `user[:group]`.
    #[doc(hidden)] // internal
    pub fn ids(&self, spec: &str) -> Option<(u32, u32)> {
        self.accounts.resolve(spec)
    }

    fn content(&self, path: &Path) -> Option<&'a Content> {
        self.files.find(path).and_then(|(_, entry)| Entry::content(entry))
    }

    fn search(&self, name: &str, directories: &[PathBuf]) -> Option<PathBuf> {
        let own = std::slice::from_ref(&self.workdir);
        let directories = if name.contains('/') { own } else { directories };
        directories.iter().map(|dir| dir.join(name)).find(|path| self.content(path).is_some())
    }

    /// Looks up a program by name or path. `kind` applies unless the program is a shell.
    pub fn program(&self, name: &str, kind: Kind) -> Need {
        let kind = if is_shell(file_name(Path::new(name))) { Kind::Shell } else { kind };
        Need { kind, name: name.into(), found: self.search(name, &self.program_path) }
    }

    /// Looks up the program of an image's entrypoint or command, if it has one.
    pub fn command(&self, settings: &ImageConfig) -> Option<Need> {
        let first = settings.entrypoint.iter().chain(&settings.cmd).next()?;
        Some(self.program(&String::from_utf8_lossy(first), Kind::Program))
    }

    /// Returns the programs that a script's `#!` line names.
    pub fn interpreters(&self, content: &Content) -> Result<Vec<Need>> {
        let head = content.head(SHEBANG_MAX)?;
        let Some(line) = head.strip_prefix(b"#!") else { return Ok(Vec::new()) };
        let line = String::from_utf8_lossy(line);
        let mut words = line.lines().next().unwrap_or_default().split_whitespace();
        let Some(first) = words.next() else { return Ok(Vec::new()) };

        // With `#!/usr/bin/env`, the real interpreter is the first word that is neither an option nor
        // an assignment.
        let is_env = file_name(Path::new(first)) == "env";
        let second = words.find(|word| is_env && !word.starts_with('-') && !word.contains('='));
        let names = [first].into_iter().chain(second);
        Ok(names.map(|name| self.program(name, Kind::Interpreter)).collect())
    }

    /// Returns the loader and the libraries of an ELF file at `path`.
    pub fn libraries(&mut self, path: &Path, content: &Content) -> Vec<Need> {
        let elf = elf::parse(content);

        // The file's own search paths come before the system's. `$ORIGIN` in them is the file's
        // directory.
        let origin = shown(path.parent().unwrap_or(path));
        let own = elf.search_paths.iter().take(2).map(|list| list.replace("${ORIGIN}", "$ORIGIN"));
        let own = own.collect::<Vec<_>>().join(":").replace("$ORIGIN", &origin);
        let own: Vec<PathBuf> = directories(&own).collect();

        let loader = elf.interpreter.iter().map(|name| self.program(name, Kind::Interpreter));
        let mut needs: Vec<Need> = loader.collect();
        for name in elf.libraries {
            let found = self.search(&name, &own).or_else(|| self.search(&name, &self.library_path));
            for (_, version) in elf.needed_versions.iter().filter(|(library, _)| *library == name) {
                let Some(library) = &found else { break };
                let found = self.defines(library, version).then(|| library.clone());
                needs.push(Need {
                    kind: Kind::Library,
                    name: format!("{name} ({version})"),
                    found,
                });
            }
            needs.push(Need { kind: Kind::Library, name, found });
        }
        needs
    }

    /// Returns whether a library satisfies a symbol version. One without versions satisfies all.
    fn defines(&mut self, library: &Path, version: &str) -> bool {
        let content = self.content(library);
        let defined = self.versions.entry(library.to_owned()).or_insert_with(|| {
            content.map(|content| elf::parse(content).defined_versions).unwrap_or_default()
        });
        defined.is_empty() || defined.iter().any(|name| name == version)
    }

    /// Returns all requirements of a file. Only an executable one is taken for a script.
    pub fn needs(&mut self, path: &Path, entry: &Entry) -> Result<Vec<Need>> {
        let Some(content) = entry.content() else { return Ok(Vec::new()) };
        let mut needs = self.libraries(path, content);
        if entry.mode & 0o111 != 0 {
            needs.extend(self.interpreters(content)?);
        }
        Ok(needs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::tree;

    #[test]
    fn scripts_need_env_and_its_program() {
        let files = tree(&Files::default(), &[("/usr/bin/env", "x"), ("/bin", "-> usr/bin")]);
        let system = System::new(&files, &ImageConfig::default()).unwrap();
        let needs = system.interpreters(&"#! /bin/env -S A=1 bash -e\r\necho".into()).unwrap();
        let seen: Vec<_> =
            needs.iter().map(|it| (it.kind, &*it.name, it.found.is_some())).collect();
        assert_eq!(seen, [(Kind::Interpreter, "/bin/env", true), (Kind::Shell, "bash", false)]);
    }
}
