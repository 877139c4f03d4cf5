//! Adds the programs that `~/bin` and `~/.local/bin` link to, as installers leave them.
//!
//! Only an executable, world-readable file counts, so a link to a secret still dangles.

use std::os::fd::BorrowedFd;

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags};

use super::{BENEATH, Plan, follow};
use crate::local::rules::{self, Rules};

/// Maximum number of links that are followed in one directory.
const LINKS_MAX: usize = 4096;

impl Plan {
    /// Allows each linked program and, if it is in a `bin` directory, the installation around it.
    pub(super) fn allow_linked_programs(&mut self, root: BorrowedFd<'_>, home: &[u8]) {
        let rules = Rules::new(home);
        let directories = rules::LINKED_PROGRAMS.iter().map(|it| rules::join(home, it.as_bytes()));
        for link in directories.flat_map(|directory| links_in(root, &follow(root, &directory).0)) {
            let (program, links) = follow(root, &link);
            let is_denied = rules.denies(&program, false)
                || parents(&program).any(|parent| rules.denies(parent, true));
            let is_volatile = is_virtual(&program) || links.iter().any(|(it, _)| is_virtual(it));
            if is_denied || is_volatile || !is_program(root, &program) {
                continue;
            }

            // Include the links that lead to the program, and the program itself.
            let outside: Vec<_> = links.into_iter().filter(|(it, _)| !self.covers(it)).collect();
            self.keep_links(&outside);
            if self.covers(&program) {
                continue;
            }
            self.at(&program).walk = true;

            let mut parents = parents(&program);
            let (Some(bin), Some(prefix)) = (parents.next(), parents.next()) else { continue };
            // A prefix such as the home or `~/.local` has much more than this program's installation.
            let is_shared = self.at(prefix).synthetic.is_some()
                || rules::is_under(home, prefix)
                || prefix == rules::join(home, b".local");
            if bin.ends_with(b"/bin") && !is_shared {
                for name in rules::INSTALLATION {
                    self.at(&rules::join(prefix, name.as_bytes())).walk = true;
                }
            }
        }
    }

    /// Returns whether a path is in a directory that is already allowed.
    fn covers(&self, path: &[u8]) -> bool {
        let mut plan = self;
        let mut is_walked = false;
        for name in path.split(|byte| *byte == b'/') {
            let Some(child) = plan.children.get(name) else { break };
            is_walked = child.walk || (is_walked && child.synthetic.is_none());
            plan = child;
        }
        is_walked
    }
}

/// Returns whether a path is in one of the kernel's virtual file systems.
fn is_virtual(path: &[u8]) -> bool {
    [&b"proc"[..], b"sys", b"dev"].iter().any(|top| rules::is_under(path, top))
}

/// Returns the parents of a path, innermost first, without the root.
fn parents(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    (0..path.len()).rev().filter(|at| path[*at] == b'/').map(|at| &path[..at])
}

/// Returns the paths of the symlinks in a directory, sorted.
fn links_in(root: BorrowedFd<'_>, directory: &[u8]) -> Vec<Vec<u8>> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let opened = rustix::fs::openat2(root, directory, flags, Mode::empty(), BENEATH);
    let entries = opened.and_then(Dir::new).into_iter().flatten().map_while(Result::ok);
    let paths = entries.map(|entry| rules::join(directory, entry.file_name().to_bytes()));
    let links = paths.filter(|path| rustix::fs::readlinkat(root, &**path, Vec::new()).is_ok());
    let mut links: Vec<Vec<u8>> = links.take(LINKS_MAX).collect();
    links.sort();
    links
}

fn is_program(root: BorrowedFd<'_>, path: &[u8]) -> bool {
    rustix::fs::statat(root, path, AtFlags::SYMLINK_NOFOLLOW).is_ok_and(|stat| {
        FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile
            && stat.st_mode & 0o005 == 0o005
    })
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{PermissionsExt as _, symlink};
    use std::path::Path;

    #[test]
    fn linked_programs_are_served_and_other_targets_are_not() {
        let scratch = tempfile::tempdir().unwrap();
        let root = scratch.path().join("root");
        let home = scratch.path().join("root/home/u");
        let cases = [
            ("bin/own", 0o755, false, true),
            ("tools/single", 0o755, true, true),
            ("tools/notes", 0o644, false, false),
            ("apps/node/bin/node", 0o755, true, true),
            ("apps/node/lib/core.js", 0o644, false, true),
            ("apps/node/notes", 0o644, false, false),
            ("documents/text", 0o644, true, false),
            ("tools/private", 0o700, true, false),
            (".ssh/script", 0o755, true, false),
            (".local/share/data", 0o644, false, false),
        ];
        fs::create_dir_all(home.join(".local/bin")).unwrap();
        for (number, (path, mode, is_linked, _)) in cases.into_iter().enumerate() {
            let file = home.join(path);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(&file, path).unwrap();
            fs::set_permissions(&file, fs::Permissions::from_mode(mode)).unwrap();
            for parent in file.ancestors().skip(1).take_while(|it| *it != home) {
                fs::set_permissions(parent, fs::Permissions::from_mode(0o755)).unwrap();
            }
            if is_linked {
                let link = home.join(format!(".local/bin/{number}"));
                symlink(Path::new("/home/u").join(path), link).unwrap();
            }
        }
        let built = crate::local::build(scratch.path(), &root, Path::new("/home/u"), &mut |_| {});
        let manifest = built.unwrap().manifest;
        for (path, _, _, is_served) in cases {
            let found = manifest.find(format!("home/u/{path}").as_bytes());
            assert_eq!(found.is_some(), is_served, "{path}");
        }
    }
}
