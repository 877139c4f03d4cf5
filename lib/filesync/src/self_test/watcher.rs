//! Checks that the watcher reports changes, and that its paths are understood.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::time::{Duration, Instant, UNIX_EPOCH};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;
use towline_system::watch::is_local;

use super::{ensure, path};
use crate::TreePath;
use crate::tree::{HintSource, Listing, Root, ScanOptions, Watching};

const OPTIONS: ScanOptions<'_> = ScanOptions { git: true, secrets_stay: true, excludes: &[] };

/// Maximum wait for the report of one change.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn check(top: &Path) -> io::Result<String> {
    if !is_local(File::open(top)?.as_fd())? {
        return Ok("this file system is not local, so it is polled".into());
    }

    write(&top.join("file"), "old")?;
    let root = Root::open(top)?;
    let mut listing = Listing::with_hints(HintSource::selected());
    listing.refresh(&root, OPTIONS, &|_| false)?;
    ensure(!listing.watcher_degraded(), "it did not start, so folders are polled")?;

    write(&top.join("file"), "edited")?;
    let edit = wait_for(&root, &mut listing, "an edit", &["file"])?;
    fs::create_dir(top.join("new"))?;
    wait_for(&root, &mut listing, "a new directory", &["new"])?;
    write(&top.join("new/file"), "created")?;
    wait_for(&root, &mut listing, "a file in a new directory", &["new/file"])?;
    fs::rename(top.join("file"), top.join("new/moved"))?;
    wait_for(&root, &mut listing, "a rename", &["file", "new/moved"])?;
    Ok(format!("reported an edit in {} ms, a creation and a rename", edit.as_millis()))
}

/// Writes a file with an old time. A recent one would be rescanned without any report.
fn write(file: &Path, text: &str) -> io::Result<()> {
    fs::write(file, text)?;
    File::options().write(true).open(file)?.set_modified(UNIX_EPOCH + Duration::from_secs(1 << 30))
}

/// Refreshes after each report until these paths have changed. Returns the time that this took.
fn wait_for(
    root: &Root,
    listing: &mut Listing,
    what: &str,
    paths: &[&str],
) -> io::Result<Duration> {
    let began = Instant::now();
    let mut missing: BTreeSet<TreePath> =
        paths.iter().map(|text| path(text)).collect::<io::Result<_>>()?;
    let descriptor = listing.descriptor().ok_or(io::ErrorKind::NotFound)?;
    while !missing.is_empty() {
        let remaining = REPORT_TIMEOUT.saturating_sub(began.elapsed());
        let timeout = Timespec::try_from(remaining).map_err(io::Error::other)?;
        let mut waits = [PollFd::new(&descriptor, PollFlags::IN)];
        let ready = retry_on_intr(|| poll(&mut waits, Some(&timeout)))?;
        ensure(ready > 0 && !remaining.is_zero(), &format!("{what} was not reported"))?;

        let changed = listing.refresh(root, OPTIONS, &|_| false)?;
        let is_named = listing.is_from_hints() || listing.watching() == Watching::Exact;
        ensure(is_named, &format!("{what} was reported without a path in the folder"))?;
        missing.retain(|path| !changed.contains(path));
    }
    Ok(began.elapsed())
}
