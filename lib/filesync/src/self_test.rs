//! Exercises the system calls that differ between systems, for `tow doctor --self-test`.

mod watcher;

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, UNIX_EPOCH};

use rustix::fs::{self as sys, RenameFlags, XattrFlags};
use rustix::io::Errno;
use towline_system::files::{birth, is_unsupported};

use crate::TreePath;
use crate::tree::{Outcome, Root, Stage};

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Check {
    /// The subject, in lower case.
    pub name: &'static str,
    /// The check's observation, or the cause of its failure.
    pub outcome: Result<String, String>,
}

type Test = fn(&Path) -> io::Result<String>;

const TESTS: &[(&str, Test)] = &[
    ("symbolic links", symlinks),
    ("long paths", long_paths),
    ("renames", renames),
    ("modes and times", modes),
    ("extended attributes", attributes),
    ("descriptor paths", descriptor_path),
    ("birth time", birth_time),
    ("boot identifier", boot_id),
    ("flushes", flushes),
    ("open files", open_files),
    ("names", names),
    ("watcher", watcher::check),
];

/// Runs every check, each in a new directory inside the empty folder `scratch`.
pub fn run(scratch: &Path) -> Vec<Check> {
    let mut checks = Vec::new();
    for (name, test) in TESTS {
        let directory = scratch.join(name);
        let outcome = fs::create_dir(&directory).and_then(|()| test(&directory.canonicalize()?));
        checks.push(Check { name, outcome: outcome.map_err(|error| error.to_string()) });
    }
    checks
}

fn ensure(condition: bool, otherwise: &str) -> io::Result<()> {
    if condition { Ok(()) } else { Err(io::Error::other(otherwise)) }
}

fn path(text: &str) -> io::Result<TreePath> {
    TreePath::from_bytes(text.as_bytes()).map_err(io::Error::other)
}

/// Creates or replaces a file as sync does. Returns whether it did.
fn put(root: &Root, at: &str, text: &str) -> io::Result<bool> {
    let mut stage = Stage::open(root, None, false)?;
    let mut file = stage.file(text.len() as u64)?;
    file.block(0, text.as_bytes())?;
    let staged = stage.finish(file, 0o644, 1_700_000_000_000_000_000)?;
    let outcome = stage.put(&path(at)?, staged, root.stat(&path(at)?)?.as_ref())?;
    stage.close()?;
    Ok(matches!(outcome, Outcome::Done(_)))
}

fn symlinks(top: &Path) -> io::Result<String> {
    fs::create_dir_all(top.join("real/inner"))?;
    symlink("real", top.join("link"))?;
    let root = Root::open_canonical(top)?;

    ensure(put(&root, "real/inner/file", "text")?, "a file was not written")?;
    ensure(!put(&root, "link/inner/other", "text")?, "a file was written through a link")?;
    ensure(root.stat(&path("link/inner/file")?)?.is_none(), "a file was found through a link")?;

    let opened = Root::open_canonical(&top.join("link/inner")).err();
    let is_refused = opened.is_some_and(|error| Errno::from_io_error(&error) == Some(Errno::LOOP));
    ensure(is_refused, "a folder behind a link was not refused as such")?;
    Ok("never followed".into())
}

fn long_paths(top: &Path) -> io::Result<String> {
    let root = Root::open(top)?;
    let mut stage = Stage::open(&root, None, false)?;
    let name = "n".repeat(200);
    let mut at = name.clone();
    for _ in 0..6 {
        stage.make_directory(&path(&at)?)?;
        at = format!("{at}/{name}");
    }
    ensure(put(&root, &at, "text")?, "a file was not written")?;
    stage.remove_all(&path(&name)?)?;
    Ok(format!("wrote and removed a path of {} bytes", at.len()))
}

fn renames(top: &Path) -> io::Result<String> {
    let [first, second] = ["first", "second"].map(|name| top.join(name));
    fs::write(&first, "1")?;
    fs::write(&second, "2")?;

    let result = sys::renameat_with(sys::CWD, &first, sys::CWD, &second, RenameFlags::NOREPLACE);
    ensure(result.is_err(), "a no-replace rename replaced a file")?;
    ensure(
        fs::read(&first)? == b"1" && fs::read(&second)? == b"2",
        "a refused rename changed a file",
    )?;

    let observation =
        match sys::renameat_with(sys::CWD, &first, sys::CWD, &second, RenameFlags::EXCHANGE) {
            Err(error) if error == Errno::INVAL || is_unsupported(error) => {
                "this file system cannot exchange files, so sync replaces them in steps"
            }
            result => {
                result?;
                ensure(
                    fs::read(&first)? == b"2" && fs::read(&second)? == b"1",
                    "the files were not exchanged",
                )?;
                "files are exchanged atomically"
            }
        };

    let root = Root::open(top)?;
    let is_put = put(&root, "first", "new")? && put(&root, "third", "new")?;
    ensure(is_put && fs::read(&first)? == b"new", "a file was not replaced")?;
    Ok(observation.into())
}

fn modes(top: &Path) -> io::Result<String> {
    let root = probed(top)?;
    let mut stage = Stage::open(&root, None, false)?;
    let file = top.join("file");
    fs::write(&file, "text")?;

    // The second change starts from a file that cannot be opened.
    for (mode, seconds) in [(0o000, 1_600_000_000), (0o751, 1_700_000_000)] {
        let expected = root.stat(&path("file")?)?.ok_or(io::ErrorKind::NotFound)?;
        stage.set(&path("file")?, mode, seconds * 1_000_000_000, &expected)?;
        let metadata = fs::metadata(&file)?;
        ensure(metadata.mtime() == seconds, "a modification time was not set")?;
        let has_mode = metadata.permissions().mode() & 0o777 == mode;
        ensure(has_mode || !root.features().has_modes, "a mode was not set")?;
    }
    Ok(if root.features().has_modes { "both are set" } else { "this file system has no modes" }
        .into())
}

fn attributes(top: &Path) -> io::Result<String> {
    let file = top.join("file");
    fs::write(&file, "old")?;
    match sys::setxattr(&file, "user.towline", b"tag", XattrFlags::empty()) {
        Err(error) if is_unsupported(error) => return Ok("this file system has none".into()),
        other => other?,
    }

    let root = Root::open(top)?;
    ensure(put(&root, "file", "new")?, "a file was not replaced")?;
    let is_kept = sys::getxattr(&file, "user.towline", &mut [0; 3][..]).is_ok();
    ensure(is_kept || root.calls() != towline_system::Calls::Portable, "one was lost")?;
    Ok(if is_kept { "a replaced file keeps them" } else { "not kept on Linux" }.into())
}

fn descriptor_path(top: &Path) -> io::Result<String> {
    fs::create_dir(top.join("old"))?;
    let root = Root::open(&top.join("old"))?;
    fs::rename(top.join("old"), top.join("new"))?;
    let location = root.canonical_path()?;
    ensure(
        location == top.join("new"),
        &format!("a renamed folder is at `{}`", location.display()),
    )?;
    Ok("follow a rename".into())
}

fn birth_time(top: &Path) -> io::Result<String> {
    let folder = top.join("folder");
    fs::create_dir(&folder)?;
    let (inode, born_ns) = birth(File::open(&folder)?)?;
    fs::write(folder.join("file"), "text")?;
    ensure(birth(File::open(&folder)?)? == (inode, born_ns), "it changed with the content")?;

    let Ok(born_ns @ 1..) = u64::try_from(born_ns) else {
        return Ok("this file system has none".into());
    };
    let born = UNIX_EPOCH + Duration::from_nanos(born_ns);
    let age = born.elapsed().unwrap_or_else(|ahead| ahead.duration());
    ensure(age < Duration::from_secs(24 * 60 * 60), "a new folder was not born today")?;
    Ok("identifies a folder".into())
}

fn boot_id(_: &Path) -> io::Result<String> {
    let id = towline_system::kernel_boot_id()?;
    ensure(id.len() >= 32, "the kernel returned no UUID")?;
    ensure(towline_system::random::<16>()? != towline_system::random()?, "random bytes repeat")?;
    Ok("read from the kernel".into())
}

fn flushes(top: &Path) -> io::Result<String> {
    fs::create_dir(top.join("directory"))?;
    fs::write(top.join("directory/file"), "text")?;
    let root = Root::open(top)?;
    let began = Instant::now();
    root.sync_paths([&path("directory/file")?])?;
    let elapsed = began.elapsed();
    root.sync()?;
    Ok(format!("a file reached the drive in {} ms", elapsed.as_millis()))
}

fn open_files(top: &Path) -> io::Result<String> {
    let log = top.join("log");
    let output = File::create(&log)?;
    let mut writer = Command::new("cat").stdin(Stdio::piped()).stdout(output).spawn()?;

    let root = Root::open(top)?;
    let began = Instant::now();
    let is_found = root.is_open_for_writing(&path("log")?);
    let elapsed = began.elapsed();
    let is_replaced = put(&root, "log", "new");
    writer.stdin.take().map(|mut input| input.write_all(b"written")).transpose()?;
    writer.wait()?;

    ensure(is_found, "a file that another process writes was not found open")?;
    ensure(!is_replaced? && fs::read(&log)? == b"written", "an open file was replaced")?;
    let _reader = File::open(&log)?;
    ensure(!root.is_open_for_writing(&path("log")?), "a file that is only read was found open")?;
    Ok(format!("found another process's file in {} ms", elapsed.as_millis()))
}

fn names(top: &Path) -> io::Result<String> {
    let root = probed(top)?;
    let mut ignored = Vec::new();
    for (what, name, alias) in [("case", "Name", "NAME"), ("normalisation", "\u{e9}", "e\u{301}")] {
        ensure(put(&root, name, "text")?, "a file was not written")?;
        let is_alias = top.join(alias).exists();
        ensure(root.stat(&path(name)?)?.is_some(), "a name was not found as it was written")?;
        ensure(root.stat(&path(alias)?)?.is_none(), "a file was found in another spelling")?;
        ensure(root.collision(&path(alias)?).is_some() == is_alias, "a collision was misjudged")?;
        if is_alias {
            ignored.push(what);
        }
    }

    Ok(if ignored.is_empty() {
        "this file system tells all spellings apart".into()
    } else {
        format!("this file system ignores {}", ignored.join(" and "))
    })
}

/// Opens a folder and probes its file system.
fn probed(top: &Path) -> io::Result<Root> {
    let root = Root::open(top)?;
    root.continue_from(&root, std::iter::empty());
    Ok(root)
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_check_passes() {
        let scratch = tempfile::tempdir().unwrap();
        let checks = super::run(scratch.path());
        assert!(checks.iter().all(|check| check.outcome.is_ok()), "{checks:#?}");
    }
}
