//! Test folders, and empty sandboxes to sync them into.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use towline_end_to_end::Cluster;
use towline_end_to_end::cluster::BOOT;

const SOURCES: usize = 10_000;
/// Total size of the source files, and the slack allowed above a proportional share while choosing
/// them.
const SOURCES_BYTES: u64 = 97_600_000;
const SLACK_BYTES: u64 = 300_000;
const BIG: usize = 200_000_000;
/// Number of small files per directory.
const FILES_PER_DIR: usize = 25;

/// A folder to sync.
pub(crate) struct Folder {
    pub(crate) path: PathBuf,
    pub(crate) bytes: u64,
}

/// Builds a folder of real source files from the Cargo registry. The installed crates vary, so
/// files are skipped if they would make the folder larger than its fixed size.
pub(crate) fn sources(to: &Path) -> anyhow::Result<Folder> {
    let registry = unpacked_crates()?;
    let mut folder = Folder { path: to.to_owned(), bytes: 0 };
    let mut left = SOURCES;
    copy(&registry, to, &mut folder, &mut left)?;
    anyhow::ensure!(left == 0, "`{}` has too few files", registry.display());
    Ok(folder)
}

/// Returns the directory in which cargo unpacks the crates of each registry.
pub(crate) fn unpacked_crates() -> anyhow::Result<PathBuf> {
    let home = std::env::var_os("CARGO_HOME").map(PathBuf::from);
    let home = home.or_else(|| Some(PathBuf::from(std::env::var_os("HOME")?).join(".cargo")));
    Ok(home.context("neither CARGO_HOME nor HOME is set")?.join("registry/src"))
}

/// Writes a file that is a day old. Most files of a real folder are old, and sync treats a file that
/// has just changed differently.
fn write_old(path: &Path, content: &[u8]) -> std::io::Result<()> {
    let mut file = fs::File::create(path)?;
    file.write_all(content)?;
    file.set_modified(SystemTime::now() - Duration::from_secs(24 * 60 * 60))
}

fn copy(from: &Path, to: &Path, folder: &mut Folder, left: &mut usize) -> anyhow::Result<()> {
    fs::create_dir_all(to)?;
    let entries = fs::read_dir(from).with_context(|| format!("reading `{}`", from.display()))?;
    let mut entries = entries.collect::<Result<Vec<_>, _>>()?;
    entries.sort_by_key(fs::DirEntry::file_name);
    for entry in entries {
        let name = entry.file_name();
        // Skip ignore files and test keys, which would exclude files from the sync.
        let excluded = [".gitignore", ".pem", ".key"].iter();
        if *left == 0 || excluded.into_iter().any(|end| name.to_string_lossy().ends_with(end)) {
            continue;
        }
        let share = SOURCES_BYTES / SOURCES as u64 * (SOURCES - *left) as u64 + SLACK_BYTES;
        let from = entry.path();
        let to = to.join(name);
        if entry.file_type()?.is_dir() {
            copy(&from, &to, folder, left)?;
        } else if entry.file_type()?.is_file() && folder.bytes + entry.metadata()?.len() <= share {
            let content = fs::read(&from)?;
            write_old(&to, &content)?;
            folder.bytes += content.len() as u64;
            *left -= 1;
        }
    }
    Ok(())
}

/// Builds a folder with one incompressible file.
pub(crate) fn big(path: &Path) -> anyhow::Result<Folder> {
    fs::create_dir_all(path)?;
    fs::write(path.join("big"), random_bytes(BIG)?)?;
    Ok(Folder { path: path.to_owned(), bytes: BIG as u64 })
}

/// Builds a folder of `count` incompressible files, which have this size together.
pub(crate) fn data_set(path: &Path, count: usize, total_bytes: usize) -> anyhow::Result<Folder> {
    let size = total_bytes / count;
    for number in 0..count {
        let directory = path.join((number % 100).to_string());
        fs::create_dir_all(&directory)?;
        fs::write(directory.join(number.to_string()), random_bytes(size)?)?;
    }
    Ok(Folder { path: path.to_owned(), bytes: (size * count) as u64 })
}

fn random_bytes(length: usize) -> anyhow::Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    let mut rest = &mut bytes[..];
    while !rest.is_empty() {
        let read = rustix::rand::getrandom(&mut *rest, rustix::rand::GetRandomFlags::empty())?;
        rest = &mut rest[read..];
    }
    Ok(bytes)
}

/// Writes `count` small files. Hard links would be quicker, but sync treats them specially.
pub(crate) fn small(path: &Path, count: usize) -> anyhow::Result<()> {
    for number in 0..count {
        let directory = path.join((number / FILES_PER_DIR).to_string());
        if number % FILES_PER_DIR == 0 {
            fs::create_dir_all(&directory)?;
        }
        write_old(&directory.join(number.to_string()), format!("file {number}\n").as_bytes())?;
    }
    Ok(())
}

/// Creates an empty `process` sandbox for a folder. `size` is CPUs, memory and disk.
pub(crate) fn sandbox(laptop: &Cluster, folder: &Path, name: &str, size: [&str; 3]) {
    let create = ["create", "--quiet", "--isolation", "process", "--image", "base:1"];
    let [cpus, memory, disk] = size;
    let size = ["--cpus", cpus, "--memory", memory, "--disk", disk, "--name", name];
    // With `--no-wait`, the folder is left to the first command.
    laptop.tow_in(folder, create.iter().chain(&size).chain(&["--no-wait"])).finish(BOOT).ok();
    laptop.tow(["start", name]).finish(BOOT).ok();
}
