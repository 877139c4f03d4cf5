//! Times a barrier over 100,000 unchanged files with the portable calls, in turns with `git status`
//! on the same tree. The sync engine and the guest's end run in this process.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use tokio::io::{DuplexStream, ReadHalf, WriteHalf, duplex, split};
use towline_proto::v1::FilesOpen;
use towline_streams::{FrameReader, FrameWriter};
use towline_sync::{
    Direction, OpenError, Opener, Report, Stream, SyncHandle, SyncRequest, SyncSession, Target,
};
use towline_system::{CALLS_VARIABLE, Calls};

const FILES: usize = 100_000;
const FILES_PER_DIRECTORY: usize = 25;
const DIRECTORIES_PER_PACKAGE: usize = 20;
const RUNS: usize = 21;
const GOAL: f64 = 1.5;

/// Time for the first sync to be flushed, and for git to trust the times of the files.
const SETTLE: Duration = Duration::from_secs(10);

/// The folder of a guest in this process.
struct Guest(PathBuf);

impl Opener for Guest {
    type Reader = ReadHalf<DuplexStream>;
    type Writer = WriteHalf<DuplexStream>;

    async fn open(
        &self,
        open: FilesOpen,
        _was_refused: bool,
    ) -> Result<Stream<Self::Reader, Self::Writer>, OpenError> {
        let (near, far) = duplex(64 << 10);
        let (reader, writer) = split(near);
        let (far_reader, far_writer) = split(far);

        let folder = self.0.clone();
        let uid = rustix::process::getuid().as_raw();
        let gid = rustix::process::getgid().as_raw();
        tokio::spawn(async move {
            let reader = FrameReader::new(far_reader);
            let writer = FrameWriter::new(far_writer);
            towline_guest_agent::files::serve(open, reader, writer, &folder, uid, gid).await;
        });
        Ok(Stream {
            reader: FrameReader::new(reader),
            writer: FrameWriter::new(writer),
            held: None,
        })
    }
}

/// Runs git with its default configuration, and returns its output.
fn git(folder: &Path, words: &str) -> anyhow::Result<Vec<u8>> {
    let mut git = Command::new("git");
    git.env("GIT_CONFIG_GLOBAL", "/dev/null").env("GIT_CONFIG_NOSYSTEM", "1");
    let done = git.current_dir(folder).args(words.split(' ')).output().context("running git")?;
    ensure!(done.status.success(), "git {words}: {}", String::from_utf8_lossy(&done.stderr));
    Ok(done.stdout)
}

fn file(folder: &Path, number: usize) -> PathBuf {
    let directory = number / FILES_PER_DIRECTORY;
    let package = directory / DIRECTORIES_PER_PACKAGE;
    folder.join(format!("package{package}/module{directory}/file{number}.rs"))
}

fn create_repository(folder: &Path) -> anyhow::Result<()> {
    for number in 0..FILES {
        let file = file(folder, number);
        fs::create_dir_all(file.parent().unwrap_or(folder))?;
        fs::write(file, format!("file {number}\n"))?;
    }
    fs::write(folder.join(".gitignore"), "/target\nnode_modules/\n*.o\n*.log\n")?;
    git(folder, "init -q")?;
    // The threshold puts the objects into one pack, as in a clone.
    git(folder, "-c core.bigFileThreshold=1 add -A")?;
    git(folder, "-c user.name=bench -c user.email=bench@example.org commit -qm files")?;
    git(folder, "repack -adq").map(drop)
}

async fn barrier(handle: &SyncHandle, direction: Direction) -> anyhow::Result<Report> {
    let request = SyncRequest { direction, accept: Vec::new(), why: None };
    let state = handle.request(request, Arc::new(|_| {})).await.context("the session ended")??;
    ensure!(state.report.lines().is_empty(), "{:?}", state.report.lines());
    Ok(state.report)
}

fn median_ms(mut times: Vec<Duration>) -> f64 {
    times.sort();
    times[times.len() / 2].as_secs_f64() * 1e3
}

#[tokio::main]
#[expect(clippy::print_stdout, reason = "the program's output is the figures")]
async fn main() -> anyhow::Result<()> {
    ensure!(Calls::selected() == Calls::Portable, "set {CALLS_VARIABLE}=portable");

    let scratch = tempfile::tempdir()?;
    let [folder, guest, state] = ["folder", "guest", "state"].map(|it| scratch.path().join(it));
    create_repository(&folder)?;
    fs::create_dir(&guest)?;

    let session = SyncSession::start(Target { folder: folder.clone(), state }, Guest(guest), false);
    let handle = session.handle();
    ensure!(barrier(&handle, Direction::Up).await?.went_up > FILES, "files are missing");
    git(&folder, "status --porcelain")?;
    barrier(&handle, Direction::Down).await?;
    tokio::time::sleep(SETTLE).await;

    let mut times = [const { Vec::new() }; 3];
    for _ in 0..RUNS {
        let start = Instant::now();
        ensure!(git(&folder, "status --porcelain")?.is_empty(), "the tree has changed");
        times[0].push(start.elapsed());
        for (index, direction) in [(1, Direction::Up), (2, Direction::Down)] {
            let start = Instant::now();
            barrier(&handle, direction).await?;
            times[index].push(start.elapsed());
        }
    }

    // Check that the barrier really scans: no watcher of the folder notices a write through a hard
    // link outside of it.
    let link = scratch.path().join("link");
    fs::hard_link(file(&folder, FILES / 2), &link)?;
    fs::write(link, "edited")?;
    ensure!(barrier(&handle, Direction::Up).await?.went_up == 1, "the barrier does not scan");
    drop(handle);
    session.end().await;

    let [status, before, after] = times.map(median_ms);
    let ratio = before.max(after) / status;
    println!(
        "{ratio:.2} × (goal: {GOAL}): {before:.0} ms before a command and {after:.0} ms after it, \
         against {status:.0} ms for `git status`; medians of {RUNS}"
    );
    Ok(())
}
