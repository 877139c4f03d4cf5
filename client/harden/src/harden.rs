//! Reduces a tree to the paths that a test used, and removes its privileges.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use towline_images::ImageConfig;
use towline_images::rootfs::{Entry, Files, Kind};

use crate::accounts::{Accounts, GROUP, PASSWD};
use crate::check::{CAPABILITIES, is_world_writable, privilege};
use crate::needs::System;
use crate::packages::{self, DATABASES, Key, Manager, OPAQUE, Package, Packages};
use crate::{Error, Result, file_name, shown, write_text};

/// The user of an image that has none but root. Distroless images use the same id.
const DEFAULT_USER: &str = "65532:65532";
/// Paths that runtimes, scanners or glibc read without the test, or only for other users.
const ALWAYS: &str = "/etc/passwd /etc/group /etc/nsswitch.conf /etc/os-release /usr/lib/os-release \
    /etc/debian_version /etc/alpine-release /tmp";

/// The user's choices.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// Files and directory trees to keep, whether the test used them or not.
    pub keep: Vec<PathBuf>,
    /// Directory trees that the user owns in the result. Missing ones are created.
    pub chown: Vec<PathBuf>,
    /// `user[:group]`. The default is the image's, unless that is root.
    pub user: Option<String>,
}

/// A hardened tree.
#[derive(Debug)]
pub struct Hardened {
    /// The files.
    pub files: Files,
    /// The user, as `uid:gid`.
    pub user: String,
    /// The files that lost setuid, setgid or capabilities.
    pub stripped: Vec<String>,
    /// The number of packages before and after.
    pub packages: (usize, usize),
}

impl Options {
    /// Checks the options against an image, and returns the ids of the result's user.
    pub fn check(&self, files: &Files, settings: &ImageConfig) -> Result<(u32, u32)> {
        if let Some(path) = self.keep.iter().find(|path| files.find(path).is_none()) {
            return Err(Error::NoSuchPath(shown(path)));
        }

        let accounts = Accounts::of(files)?;
        let has_own = accounts.resolve(&settings.user).is_some_and(|(uid, _)| uid != 0);
        let default = if has_own { settings.user.as_str() } else { DEFAULT_USER };
        let spec = self.user.as_deref().unwrap_or(default);
        match accounts.resolve(spec) {
            None => Err(Error::NoSuchUser(spec.into())),
            Some((0, _)) => Err(Error::RootUser(spec.into())),
            // A runtime would put an unknown user in root's group.
            Some((uid, 0)) if !spec.contains(':') && accounts.user_name(uid).is_none() => {
                Ok((uid, uid))
            }
            Some(ids) => Ok(ids),
        }
    }
}

/// The paths that remain, closed under symlinks, parents and dynamic linking.
struct Selection<'a> {
    files: &'a Files,
    system: System<'a>,
    paths: BTreeSet<PathBuf>,
}

impl Selection<'_> {
    fn add(&mut self, path: &Path) {
        let mut waiting = vec![path.to_owned()];
        while let Some(path) = waiting.pop() {
            let mut new = Vec::new();
            self.files.walk(&path, |passed| {
                if !self.paths.contains(passed) {
                    self.paths.insert(passed.to_owned());
                    new.push(passed.to_owned());
                }
            });

            // Each file that is new to the selection brings in its loader and its libraries.
            for path in new {
                let Some(content) = self.files.get(&path).and_then(Entry::content) else {
                    continue;
                };
                let needs = self.system.libraries(&path, content);
                waiting.extend(needs.into_iter().filter_map(|need| need.found));
            }
        }
    }

    /// Adds a path with its interpreters, or with its descendants.
    fn add_whole(&mut self, path: &Path) -> Result<()> {
        self.add(path);
        let files = self.files;
        let Some((path, entry)) = files.find(path) else { return Ok(()) };
        for (descendant, _) in files.beneath(path) {
            self.add(descendant);
        }

        if entry.mode & 0o111 != 0
            && let Some(content) = entry.content()
        {
            for interpreter in
                self.system.interpreters(content)?.into_iter().filter_map(|need| need.found)
            {
                self.add(&interpreter);
            }
        }
        Ok(())
    }

    fn has_any_beneath(&self, directory: &Path) -> bool {
        let mut after =
            self.paths.range(directory.to_owned()..).skip_while(|path| *path == directory);
        after.next().is_some_and(|path| path.starts_with(directory))
    }

    fn has_part_of(&self, key: &Key, package: &Package) -> bool {
        if !package.files.is_empty() {
            return package.files.iter().any(|path| self.paths.contains(path));
        }

        // Without a list of its files, a package that may be present counts as present.
        match key.manager {
            Manager::Pip => self.has_any_beneath(Path::new(&key.scope)),
            Manager::Dpkg => package.metadata.is_empty(),
            Manager::Apk | Manager::Npm => false,
        }
    }

    /// Adds the metadata of each package of which a file remains, and returns those packages.
    fn add_metadata(&mut self, mut others: Packages) -> Packages {
        let mut retained = Packages::new();
        // One package's metadata can be another's file, so repeat until no further package is present.
        loop {
            let present: Vec<_> =
                others.extract_if(.., |key, package| self.has_part_of(key, package)).collect();
            if present.is_empty() {
                return retained;
            }

            for (key, package) in present {
                for path in &package.metadata {
                    let is_script = key.manager == Manager::Dpkg
                        && self.files.get(path).is_some_and(is_maintainer_script);
                    if !is_script {
                        self.add(path);
                    }
                }
                if key.manager == Manager::Dpkg {
                    self.add(&Path::new("/usr/share/doc").join(&key.name).join("copyright"));
                }
                retained.insert(key, package);
            }
        }
    }

    /// Adds the metadata that is not parsed, for all packages near a remaining file.
    fn add_opaque_metadata(&mut self) -> Result<()> {
        for path in OPAQUE {
            self.add_whole(Path::new(path))?;
        }

        for (path, _) in self.files.iter() {
            // Conda, RubyGems and Composer keep their metadata in one place for a whole tree. It
            // stays if anything in that tree does.
            let is_metadata = matches!(file_name(path), "conda-meta" | "specifications")
                || path.ends_with("composer/installed.json");
            let levels = if file_name(path) == "installed.json" { 2 } else { 1 };
            if is_metadata
                && path.ancestors().nth(levels).is_some_and(|root| self.has_any_beneath(root))
            {
                self.add_whole(path)?;
            }

            let is_project = matches!(file_name(path), "package.json");
            if is_project && path.parent().is_some_and(|dir| self.has_any_beneath(dir)) {
                self.add(path);
            }
        }
        Ok(())
    }
}

fn is_maintainer_script(entry: &Entry) -> bool {
    entry.content().is_some_and(|content| content.head(2).is_ok_and(|head| head == b"#!"))
}

/// Hardens a tree. `used` are the paths that the test looked up.
pub fn harden(
    files: &Files,
    settings: &ImageConfig,
    used: &[PathBuf],
    options: &Options,
) -> Result<Hardened> {
    let (uid, gid) = options.check(files, settings)?;
    let system = System::new(files, settings)?;
    let command = system.command(settings).and_then(|need| need.found);
    let mut selection = Selection { files, system, paths: BTreeSet::new() };

    // Select what the test used, what the image declares, and what the user wants to keep.
    let declared = settings.volumes.iter().chain([&settings.workdir]);
    let declared = declared.map(|path| PathBuf::from(&*String::from_utf8_lossy(path)));
    let home = Accounts::of(files)?.home(uid).map(PathBuf::from);
    let fixed: Vec<_> = ALWAYS.split(' ').map(PathBuf::from).chain(declared).chain(home).collect();
    for path in used.iter().chain(&fixed).chain(&options.chown) {
        selection.add(path);
    }
    for path in options.keep.iter().chain(&command) {
        selection.add_whole(path)?;
    }

    // Add the metadata of the packages that remain, so that scanners still find them.
    selection.add_opaque_metadata()?;

    let all = packages::of(files)?;
    let before = all.len();
    let retained = selection.add_metadata(all);
    let databases = DATABASES.map(|(manager, path)| {
        let own = retained.iter().filter(|(key, _)| key.manager == manager);
        (path, packages::database(own.map(|(_, package)| package)))
    });
    for (path, _) in databases.iter().filter(|(_, text)| !text.is_empty()) {
        selection.add(Path::new(path));
    }

    // Copy the selected files without their privileges.
    let mut result = Files::default();
    let mut stripped = Vec::new();
    for (path, entry) in files.iter().filter(|(path, _)| selection.paths.contains(*path)) {
        let mut entry = entry.clone();
        if privilege(&entry).is_some() {
            stripped.push(shown(path));
            entry.mode &= !0o6000;
            entry.xattrs.retain(|(name, _)| name != CAPABILITIES);
        }
        if is_world_writable(&entry) {
            entry.mode &= !0o002;
        }
        result.insert(path, entry);
    }

    // Each database lists only the packages that remain.
    for (path, text) in &databases {
        if result.find(path).is_some() {
            write_text(&mut result, path, text);
        }
    }
    add_user(&mut result, (uid, gid))?;
    for path in &options.chown {
        chown(&mut result, path, (uid, gid));
    }
    let user = format!("{uid}:{gid}");
    Ok(Hardened { files: result, user, stripped, packages: (before, retained.len()) })
}

/// Adds the user and the group to the account files, unless they have these ids.
fn add_user(files: &mut Files, (uid, gid): (u32, u32)) -> Result<()> {
    let accounts = Accounts::of(files)?;

    let is_taken = accounts.resolve("nonroot").is_some();
    let name = if is_taken { format!("user{uid}") } else { "nonroot".into() };
    if accounts.user_name(uid).is_none() {
        let line = format!("{name}:x:{uid}:{gid}::/home/{name}:/sbin/nologin");
        write_text(files, PASSWD, &with_line(&accounts.passwd, &line));
        chown(files, &Path::new("/home").join(&name), (uid, gid));
    }
    if !accounts.has_group(gid) {
        write_text(files, GROUP, &with_line(&accounts.group, &format!("{name}:x:{gid}:")));
    }
    Ok(())
}

fn with_line(text: &str, line: &str) -> String {
    text.lines().chain([line]).flat_map(|line| [line, "\n"]).collect()
}

fn chown(files: &mut Files, path: &Path, (uid, gid): (u32, u32)) {
    let Some(path) = files.walk(path, |_| ()) else { return };
    let top = files.get(&path).cloned().unwrap_or_else(|| Entry::new(Kind::Directory, 0o755));
    let inside: Vec<_> =
        files.beneath(&path).map(|(path, entry)| (path.clone(), entry.clone())).collect();
    for (path, entry) in [(path, top)].into_iter().chain(inside) {
        files.insert(&path, Entry { uid, gid, ..entry });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{status, tree};
    use crate::text;

    #[test]
    fn metadata_remains_for_exactly_the_packages_with_files() {
        let status = status(&[("tool", "1"), ("unused", "1")]);
        let mut files = tree(
            &Files::default(),
            &[
                ("/bin", "-> usr/bin"),
                ("/usr/bin/unused", "x"),
                ("/var/lib/dpkg/status", &status),
                ("/var/lib/dpkg/info/tool.list", "/bin\n/bin/tool\n"),
                ("/var/lib/dpkg/info/tool.postinst", "#!/bin/sh"),
                ("/var/lib/dpkg/info/unused.list", "/bin\n/bin/unused\n"),
                ("/site/used/a.py", "x"),
                ("/site/used-1.0.dist-info/RECORD", "used/a.py,sha256=x,1\n"),
                ("/site/idle.py", "x"),
                ("/site/idle-1.0.dist-info/RECORD", "idle.py,,\n"),
                ("/node_modules/@a/b/package.json", "{}"),
                ("/node_modules/@a/b/lib/index.js", "x"),
                ("/node_modules/c/package.json", "{}"),
            ],
        );
        files.insert(Path::new("/usr/bin/tool"), Entry::new(Kind::File("x".into()), 0o4757));
        let used = ["/bin/tool", "/site/used/a.py", "/node_modules/@a/b/lib/index.js"];
        let used = used.map(PathBuf::from);
        let settings = ImageConfig::default();
        let hardened = harden(&files, &settings, &used, &Options::default()).unwrap();
        let result = &hardened.files;
        let names: Vec<_> = packages::of(result).unwrap().into_keys().map(|key| key.name).collect();
        assert_eq!(names, ["tool", "used", "@a/b"]);
        assert_eq!(result.find("/bin/tool").unwrap().1.mode, 0o755);
        assert!(result.find("/bin/unused").is_none());
        assert!(result.find("/var/lib/dpkg/info/tool.postinst").is_none());
        assert!(text(result, PASSWD).unwrap().starts_with("nonroot:x:65532:65532:"));
    }

    #[test]
    fn root_is_refused_as_the_user() {
        let options = Options { user: Some("0:5".into()), ..Options::default() };
        let checked = options.check(&Files::default(), &ImageConfig::default());
        assert!(matches!(checked, Err(Error::RootUser(_))));
    }
}
