//! Measures false positives on the files of this machine's Debian packages.

#![expect(clippy::print_stdout, reason = "tests print skip reasons and scan statistics")]

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use super::super::{FileScan, Finding};

/// Number of bytes scanned in a normal run.
const BYTES_MAX: u64 = 160 << 20;
/// Maximum number of false positives on a stock system.
const FALSE_POSITIVES_MAX: usize = 3;

struct Scanned {
    files: u64,
    bytes: u64,
    /// Time spent scanning, excluding reads.
    took: Duration,
    found: Vec<Finding>,
}

#[test]
fn stock_system_has_few_false_positives() {
    let Some(files) = package_files(|priority| priority != "optional" && priority != "extra")
    else {
        println!("SKIPPED: this machine has no dpkg, whose packages are the stock system");
        return;
    };
    let scanned = scan_all(&files, BYTES_MAX);
    print_stats(&scanned);
    assert!(scanned.bytes > 10 << 20, "a system is more than {} bytes", scanned.bytes);
    assert!(scanned.found.len() <= FALSE_POSITIVES_MAX, "{:#?}", describe(&scanned.found));
}

fn describe(found: &[Finding]) -> Vec<String> {
    let describe_one =
        |f: &Finding| format!("{}:{} {}", String::from_utf8_lossy(&f.path), f.line, f.rule);
    found.iter().map(describe_one).collect()
}

fn print_stats(scanned: &Scanned) {
    let Scanned { files, bytes, took, found } = scanned;
    let rate = *bytes as f64 / 1e6 / took.as_secs_f64();
    println!("{files} files, {bytes} bytes, {} findings, {rate:.0} MB/s", found.len());
}

/// Returns the sorted paths of the packages whose priority is `wanted`.
fn package_files(wanted: impl Fn(&str) -> bool) -> Option<BTreeSet<PathBuf>> {
    let format = "-f=${binary:Package} ${Package} ${Priority}\n";
    let said = Command::new("dpkg-query").args(["-W", format]).output().ok()?;
    let mut files = BTreeSet::new();
    for line in String::from_utf8_lossy(&said.stdout).lines() {
        let [qualified, package, priority] = line.split(' ').collect::<Vec<_>>()[..] else {
            continue;
        };
        if !wanted(priority) {
            continue;
        }
        let list = |name: &str| fs::read_to_string(format!("/var/lib/dpkg/info/{name}.list"));
        let Ok(list) = list(qualified).or_else(|_| list(package)) else { continue };
        files.extend(list.lines().map(PathBuf::from));
    }
    (!files.is_empty()).then_some(files)
}

fn scan_all(files: &BTreeSet<PathBuf>, most: u64) -> Scanned {
    let mut scanned = Scanned { files: 0, bytes: 0, took: Duration::ZERO, found: Vec::new() };
    for path in files {
        let regular = fs::symlink_metadata(path).is_ok_and(|meta| meta.is_file());
        if regular && scanned.bytes < most {
            // Skip unreadable files: those that only root can read are not package content.
            let _ = scan_one(path, &mut scanned);
        }
    }
    scanned
}

fn scan_one(path: &Path, scanned: &mut Scanned) -> std::io::Result<()> {
    let mut file = File::open(path)?;
    let mut scan = FileScan::new(path.as_os_str().as_encoded_bytes());
    let mut buffer = vec![0; 1 << 20];
    loop {
        let length = file.read(&mut buffer)?;
        let started = Instant::now();
        if length == 0 {
            scanned.files += 1;
            scanned.found.extend(scan.finish());
            scanned.took += started.elapsed();
            return Ok(());
        }
        scan.data(&buffer[..length]);
        scanned.took += started.elapsed();
        scanned.bytes += length as u64;
    }
}
