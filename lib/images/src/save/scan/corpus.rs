//! Measures the scan on popular packages, which `tests/setup/scan-corpus.sh` installs.
//!
//! The rules are tuned on one set. Do not tune them on the other, which shows how they generalise.
//! The measurement leaves out `published.txt`, which is made from both sets.

#![expect(clippy::print_stdout, reason = "the tests print their counts")]

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use super::tests::Sandbox;
use crate::save::files::key;
use crate::save::pyc;
use crate::secrets::FINDINGS_MAX;
use crate::secrets::tests::planted::planted;

/// Each installer, with a part of the paths in its packages, and the end of one path per package.
const INSTALLERS: [(&str, &str, &str); 3] = [
    ("pypi", "/site-packages/", ".dist-info/RECORD"),
    ("npm", "/node_modules/", "/package.json"),
    ("debian", "usr/", ".md5sums"),
];

#[test]
#[ignore = "runs in the suite secret-scan"]
fn tuning_set() {
    measure("tuning");
}

#[test]
#[ignore = "runs in the suite secret-scan"]
fn held_out_set() {
    measure("held-out");
}

fn measure(set: &str) {
    let variable = |name| std::env::var_os(name).map(PathBuf::from);
    let cache = variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")));
    let corpus = cache.unwrap().join("towline-scan-corpus");
    let mut faults = Vec::new();
    let mut known = BTreeSet::new();
    for (installer, inside, marker) in INSTALLERS {
        let root = corpus.join(format!("{set}.{installer}"));
        let read = |path: &[u8]| fs::read(root.join(std::ffi::OsStr::from_bytes(path))).unwrap();
        let mut paths = Vec::new();
        walk(&root, &root, &mut paths);
        paths.sort();
        let mut sandbox = Sandbox::default();
        paths.iter().for_each(|path| sandbox.file(path, &read(path)));
        let suspects: Vec<_> = sandbox.scan.suspects.iter().map(|it| it.path.clone()).collect();
        let refused = sandbox.take_findings();
        faults.extend(
            refused
                .iter()
                .map(|it| format!("refused: {}:{} {}", it.path.escape_ascii(), it.line, it.rule)),
        );

        // Debian's packages are not copied without their evidence.
        for path in suspects.iter().filter(|_| installer != "debian") {
            let source = pyc::is_bytecode(path).then(|| pyc::sources(path).remove(0));
            let path = source.filter(|source| paths.contains(source)).unwrap_or(path.clone());
            if let Some((_, name)) = String::from_utf8_lossy(&path).rsplit_once(inside) {
                known.insert(format!("{} {installer}/{name}\n", hex::encode(key(&read(&path)))));
            }
        }

        // Secrets go where they are hardest to see: into and beside files with excused findings.
        let is_packaged = |path: &&Vec<u8>| memchr::memmem::find(path, inside.as_bytes()).is_some();
        let ordinary = paths.iter().filter(is_packaged).step_by(101).cycle();
        let excused = suspects.iter().filter(is_packaged).cycle();
        let hosts = planted().into_iter().zip(excused).chain(planted().into_iter().zip(ordinary));
        let mut plants = 0;
        let mut found = 0;
        for (secret, host) in hosts {
            let folder = &host[..host.iter().rposition(|byte| *byte == b'/').unwrap()];
            let beside = [folder, b"/", secret.path.trim_start_matches('/').as_bytes()].concat();
            let appended = (!secret.by_path).then(|| (host.clone(), read(host)));
            for (path, before) in appended.into_iter().chain([(beside, Vec::new())]) {
                sandbox.file(&path, &[&before[..], b"\n", secret.text.as_bytes(), b"\n"].concat());
                let line = memchr::memchr_iter(b'\n', &before).count() as u64 + 2;
                let findings = sandbox.take_findings();
                // A file's list may be full before its last line.
                let is_found = findings.len() == FINDINGS_MAX
                    || findings.iter().any(|it| it.line == if secret.whole { 0 } else { line });
                plants += 1;
                found += usize::from(is_found);
                if !is_found {
                    faults.push(format!("missed: {} {}", path.escape_ascii(), secret.rule));
                }
            }
        }
        let packages = paths.iter().filter(|path| is_package(path, marker)).count();
        println!(
            "{set} {installer}: {packages} packages, {} files, {} with findings, {} findings \
             refused; {found} of {plants} planted secrets found",
            paths.len(),
            suspects.len(),
            refused.len(),
        );
        assert!(packages >= 100 && plants >= 300, "the corpus is incomplete");
    }
    assert!(faults.is_empty(), "{faults:#?}");
    if std::env::var_os("TOWLINE_UPDATE_PUBLISHED").is_some() {
        extend_known(known);
    }
}

/// Adds lines to `published.txt`. The files of older versions stay listed.
fn extend_known(mut lines: BTreeSet<String>) {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/src/save/published.txt");
    // The tests of both sets may run at once.
    let lock = fs::File::open(path).unwrap();
    lock.lock().unwrap();
    lines.extend(fs::read_to_string(path).unwrap().split_inclusive('\n').map(String::from));
    let mut lines = Vec::from_iter(lines);
    lines.sort_by_key(|line| line[32..].to_owned());
    fs::write(path, lines.concat()).unwrap();
}

/// Returns whether a path ends in `marker`, and is not a manifest further inside an npm package.
fn is_package(path: &[u8], marker: &str) -> bool {
    let path = String::from_utf8_lossy(path);
    let Some(folder) = path.strip_suffix(marker) else { return false };
    let name = folder.rsplit_once("node_modules/").map(|(_, name)| name);
    let is_top = |name: &str| name.matches('/').count() == usize::from(name.starts_with('@'));
    name.map_or(!marker.starts_with('/'), is_top)
}

/// Collects the paths of regular files, relative to `root`.
fn walk(root: &Path, folder: &Path, paths: &mut Vec<Vec<u8>>) {
    for entry in fs::read_dir(folder).unwrap().map(Result::unwrap) {
        let path = entry.path();
        let kind = entry.file_type().unwrap();
        if kind.is_dir() {
            walk(root, &path, paths);
        } else if kind.is_file() {
            paths.push(path.strip_prefix(root).unwrap().as_os_str().as_bytes().to_vec());
        }
    }
}
