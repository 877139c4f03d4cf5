//! Removes what an image's application does not need, and the image's privileges.
//!
//! A `selection` starts with the paths that a test used. `whole` extends it to whole packages and to
//! the application's own files, and `removed` explains the difference from the original.
//! [`collect`] makes the opposite choice for a migration: what to take from a build stage.

#[doc(hidden)] // internal
pub mod collect;
mod programs;
mod removed;
mod selection;
mod whole;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use towline_images::ImageConfig;
use towline_images::rootfs::{Entry, Files, Kind};

use crate::accounts::{Accounts, GROUP, PASSWD};
use crate::check::{CAPABILITIES, is_world_writable, privilege};
use crate::needs::System;
use crate::packages::{self, DATABASES};
use crate::{Error, Result, shown, write_text};
#[doc(hidden)] // internal
pub use removed::{Reason, Removal};
use selection::Selection;

/// The user of an image that has none but root. Distroless images use the same id.
const DEFAULT_USER: &str = "65532:65532";
/// Paths that runtimes, scanners or glibc read without the test, or only for other users.
const ALWAYS: &str = "/etc/passwd /etc/group /etc/nsswitch.conf /etc/os-release /usr/lib/os-release \
    /etc/debian_version /etc/alpine-release /tmp";

/// The smallest thing that hardening removes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[doc(hidden)] // internal
pub enum Unit {
    /// A whole package. The application, its language's libraries, certificates and time zones stay.
    Package,
    /// Each file that the test did not use. Whatever the test skips may break.
    File,
}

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

/// Hardens a tree by [`Unit::File`]. `used` are the paths that the test looked up.
pub fn harden(
    files: &Files,
    settings: &ImageConfig,
    used: &[PathBuf],
    options: &Options,
) -> Result<Hardened> {
    harden_by(Unit::File, files, settings, used, options).map(|(hardened, _)| hardened)
}

/// Hardens a tree, and lists what it lost, largest first. `used` are the paths that the test looked
/// up.
#[doc(hidden)] // internal
pub fn harden_by(
    unit: Unit,
    files: &Files,
    settings: &ImageConfig,
    used: &[PathBuf],
    options: &Options,
) -> Result<(Hardened, Vec<Removal>)> {
    let owner = options.check(files, settings)?;
    let all = packages::of(files)?;
    let before = all.len();

    let used = match unit {
        Unit::Package => whole::without_installers_metadata(files, used, &all),
        Unit::File => used.to_vec(),
    };
    let mut selection = select_required(files, settings, &used, options, owner.0)?;
    if unit == Unit::Package {
        whole::extend(&mut selection, settings, &all)?;
    }

    // Add the metadata of the packages that remain, so that scanners still find them.
    selection.add_opaque_metadata()?;
    let retained = selection.add_metadata(unit, all);
    let databases = DATABASES.map(|(manager, path)| {
        let own = retained.iter().filter(|(key, _)| key.manager == manager);
        (path, packages::database(own.map(|(_, package)| package)))
    });
    for (path, _) in databases.iter().filter(|(_, text)| !text.is_empty()) {
        selection.add(Path::new(path));
    }

    let (mut result, stripped) = copy_without_privileges(&selection);
    let removals = removed::list(unit, files, &result, &retained)?;

    // Each database lists only the packages that remain.
    for (path, text) in &databases {
        if result.find(path).is_some() {
            write_text(&mut result, path, text);
        }
    }

    add_user(&mut result, owner)?;
    if unit == Unit::Package {
        keep_writable(&mut result, files, settings, owner);
        open_workdir(&mut result, settings);
    }
    for path in &options.chown {
        chown(&mut result, path, owner);
    }

    let user = format!("{}:{}", owner.0, owner.1);
    let hardened = Hardened { files: result, user, stripped, packages: (before, retained.len()) };
    Ok((hardened, removals))
}

/// Selects what the test used, what the image declares, and what the user wants to keep.
fn select_required<'a>(
    files: &'a Files,
    settings: &ImageConfig,
    used: &[PathBuf],
    options: &Options,
    uid: u32,
) -> Result<Selection<'a>> {
    let system = System::new(files, settings)?;
    let command = system.command(settings).and_then(|need| need.found);
    let mut selection = Selection { files, system, paths: BTreeSet::new() };

    let declared = settings.volumes.iter().chain([&settings.workdir]).map(|path| path_of(path));
    let home = Accounts::of(files)?.home(uid).map(PathBuf::from);
    let fixed: Vec<_> = ALWAYS.split(' ').map(PathBuf::from).chain(declared).chain(home).collect();
    for path in used.iter().chain(&fixed).chain(&options.chown) {
        selection.add(path);
    }
    for path in options.keep.iter().chain(&command) {
        selection.add_whole(path)?;
    }
    Ok(selection)
}

/// Returns a path of an image's settings.
fn path_of(setting: &[u8]) -> PathBuf {
    PathBuf::from(&*String::from_utf8_lossy(setting))
}

/// Copies the selected files. Also returns those that lost setuid, setgid or capabilities.
fn copy_without_privileges(selection: &Selection<'_>) -> (Files, Vec<String>) {
    let mut result = Files::default();
    let mut stripped = Vec::new();
    for (path, entry) in selection.files.iter().filter(|(path, _)| selection.paths.contains(*path))
    {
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
    (result, stripped)
}

/// Gives the user the places that the original image marks as writable: its volumes, and whatever
/// everybody could write. An application may write there on a path that its test does not take.
fn keep_writable(result: &mut Files, original: &Files, settings: &ImageConfig, owner: (u32, u32)) {
    let (uid, gid) = owner;
    for (path, _) in original.iter().filter(|(_, entry)| is_world_writable(entry)) {
        if let Some(entry) = result.get(path).cloned() {
            result.insert(path, Entry { uid, gid, ..entry });
        }
    }

    for volume in &settings.volumes {
        chown(result, &path_of(volume), owner);
    }
}

/// Lets the user enter the working directory. Many images work in `/root`, which is closed to others.
fn open_workdir(files: &mut Files, settings: &ImageConfig) {
    let mut passed = Vec::new();
    files.walk(&path_of(&settings.workdir), |path| passed.push(path.to_owned()));

    for path in passed {
        if let Some(entry) = files.get(&path).cloned()
            && entry.is_directory()
            && entry.uid == 0
        {
            files.insert(&path, Entry { mode: entry.mode | 0o005, ..entry });
        }
    }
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

    /// Returns an image with a Python application in `/app`, whose test used only its main file.
    fn application(changes: &[(&str, &str)]) -> Files {
        let packages = [
            ("python3", "Depends: libmime, dpkg", "/usr/bin/python3 /usr/share/python.txt"),
            ("libpython3", "", "/usr/lib/python3.13/json.py"),
            ("libmime", "Depends: table (>= 1) | other", "/usr/lib/libmime.so"),
            ("mime-table", "Provides: table", "/usr/share/mime.db"),
            ("libplugin", "", "/usr/lib/libplugin.so"),
            ("tzdata", "", "/usr/share/zoneinfo/UTC /usr/bin/tzconfig"),
            ("dpkg", "Depends: libdpkg", "/usr/bin/dpkg"),
            ("libdpkg", "", "/usr/lib/libdpkg.so"),
            ("dash", "", "/usr/bin/sh"),
            ("mawk", "", "/usr/bin/mawk"),
            ("git", "", "/usr/bin/git"),
        ];
        let mut files = Files::default();
        let mut records = Vec::new();
        for (name, relations, paths) in packages {
            records.push(format!("Package: {name}\nVersion: 1\n{relations}\n\n"));
            let list = format!("/var/lib/dpkg/info/{name}.list");
            files = tree(&files, &[(&list, &paths.replace(' ', "\n"))]);
            files = tree(&files, &paths.split(' ').map(|path| (path, "x")).collect::<Vec<_>>());
        }

        let rest = [
            ("/var/lib/dpkg/status", &*records.concat()),
            ("/var/lib/apt/lists/main", "x"),
            ("/bin", "-> usr/bin"),
            ("/usr/bin/awk", "-> mawk"),
            ("/usr/bin/python", "-> python3"),
            ("/app/main.py", "x"),
            ("/app/templates/about.html", "x"),
            ("/srv/static/site.css", "x"),
            ("/etc/ssl/certs/ca-certificates.crt", "x"),
            ("/site/lazy.py", "x"),
            ("/site/lazy-1.0.dist-info/RECORD", "lazy.py,,\n"),
            ("/site/pip/main.py", "x"),
            ("/site/pip-9.dist-info/RECORD", "pip/main.py,,\npip-9.dist-info/RECORD,,\n"),
            ("/usr/local/go/bin/go", "x"),
        ];
        tree(&tree(&files, &rest), changes)
    }

    fn harden_application(unit: Unit, files: &Files) -> (Files, Vec<(String, Reason)>) {
        let settings = ImageConfig {
            workdir: b"/app".to_vec(),
            volumes: vec![b"/data".to_vec()],
            ..ImageConfig::default()
        };
        let used = ["/usr/bin/python3", "/app/main.py", "/site/pip-9.dist-info/RECORD"];
        let used = used.map(PathBuf::from);
        let (hardened, removals) =
            harden_by(unit, files, &settings, &used, &Options::default()).unwrap();

        let mut removals: Vec<_> = removals.into_iter().map(|it| (it.name, it.reason)).collect();
        removals.sort_by(|a, b| a.0.cmp(&b.0));
        (hardened.files, removals)
    }

    #[test]
    fn only_whole_packages_and_known_leftovers_are_removed() {
        let (result, removals) = harden_application(Unit::Package, &application(&[]));

        let expected = [
            ("/usr/bin/awk", Reason::Orphan),
            ("/usr/local/go", Reason::BuildTool),
            ("/var/lib/apt", Reason::Leftover),
            ("dash", Reason::Shell),
            ("dpkg", Reason::PackageManager),
            ("git", Reason::Unused),
            ("libdpkg", Reason::Unused),
            ("mawk", Reason::Unused),
            ("pip", Reason::PackageManager),
        ];
        assert_eq!(removals, expected.map(|(name, reason)| (name.to_owned(), reason)));
        for path in ["/app/templates/about.html", "/bin/python", "/usr/share/mime.db"] {
            assert!(result.find(path).is_some(), "{path}");
        }
    }

    #[test]
    fn programs_that_the_application_names_remain() {
        let script = "#!/bin/sh\n# git is not needed\n[ -z \"$1\" ] || awk -f x\ndpkg -i y\n";
        let (result, _) =
            harden_application(Unit::Package, &application(&[("/app/migrate", script)]));
        let remains = ["/bin/sh", "/bin/awk", "/bin/git", "/bin/dpkg"].map(|it| result.find(it));
        assert_eq!(remains.map(|entry| entry.is_some()), [true, true, false, false]);

        let source = "name = 'awk'\nsubprocess.run([\"git\", \"log\"])\n";
        let (result, _) = harden_application(Unit::Package, &application(&[("/app/a.py", source)]));
        let remains = ["/bin/sh", "/bin/awk", "/bin/git"].map(|path| result.find(path).is_some());
        assert_eq!(remains, [false, false, true]);
    }

    #[test]
    fn the_user_can_still_write_volumes_and_what_everybody_could() {
        let mut files = application(&[]);
        files.insert(Path::new("/var/uploads"), Entry::new(Kind::Directory, 0o777));
        let (result, _) = harden_application(Unit::Package, &files);

        let owners = ["/var/uploads", "/data", "/app"].map(|path| result.find(path).unwrap().1.uid);
        assert_eq!(owners, [65532, 65532, 0]);
        assert_eq!(result.find("/var/uploads").unwrap().1.mode, 0o775);
    }

    #[test]
    fn the_user_can_enter_a_working_directory_in_roots_home() {
        let mut files = tree(&Files::default(), &[("/root/site/server", "x")]);
        files.insert(Path::new("/root"), Entry::new(Kind::Directory, 0o700));
        let settings = ImageConfig { workdir: "/root/site".into(), ..ImageConfig::default() };

        let (hardened, _) =
            harden_by(Unit::Package, &files, &settings, &[], &Options::default()).unwrap();
        assert_eq!(hardened.files.get(Path::new("/root")).unwrap().mode, 0o705);
    }

    #[test]
    fn untested_files_are_named_when_they_are_removed() {
        let (result, removals) = harden_application(Unit::File, &application(&[]));

        assert!(result.find("/app/templates").is_none());
        assert!(removals.contains(&("/app/templates".into(), Reason::Untested)));
        assert!(removals.contains(&("tzdata".into(), Reason::Unused)));
    }

    #[test]
    fn root_is_refused_as_the_user() {
        let options = Options { user: Some("0:5".into()), ..Options::default() };
        let checked = options.check(&Files::default(), &ImageConfig::default());
        assert!(matches!(checked, Err(Error::RootUser(_))));
    }
}
