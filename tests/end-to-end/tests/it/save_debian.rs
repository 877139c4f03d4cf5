//! `tow save` of a real Debian with every kind of change and many files. Other tools must unpack
//! exactly the entries that the sandbox saw.
#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "helpers panic to fail a test, and print totals"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use towline_end_to_end::cluster::{BOOT, in_path};
use towline_end_to_end::form::is_long;
use towline_end_to_end::run::Running;
use towline_end_to_end::{Cluster, debian, oci, or_skip, skipped};

const CHANGES: &str = include_str!("save_debian/changes.sh");
const MORE_CHANGES: &str = include_str!("save_debian/changes.pl");
const MANY_FILES: &str = include_str!("save_debian/many.pl");
const DEVICES: &str = include_str!("save_debian/devices.pl");
const LIST_TREE: &str = include_str!("save_debian/look.pl");
/// Later modification times are clamped to this one.
const TIMESTAMP: i64 = 1_700_000_000;
/// Timeout for one pass over all files, under emulation on a loaded machine.
const STEP_TIMEOUT: Duration = Duration::from_secs(300);

/// The metadata and the modification time of each path.
type Tree = BTreeMap<String, (String, i64)>;

#[test]
fn saved_debian_unpacks_to_the_sandboxs_tree() {
    if !rustix::process::geteuid().is_root() {
        skipped!("only root can unpack files of other owners, and device nodes");
    }
    for tool in ["skopeo", "umoci", "perl"] {
        if !in_path(tool) {
            skipped!("`{tool}` is not installed: make test installs it");
        }
    }
    let archive = match debian::archive(Path::new(env!("CARGO_TARGET_TMPDIR"))) {
        Ok(archive) => archive,
        Err(why) => skipped!("no Debian: {why}"),
    };
    let cluster = or_skip!(Cluster::prepare()).allowing("process").with_own_images();
    cluster.tow(["up", "--detach"]).finish(BOOT).ok();
    let base = untar(&archive, &cluster.root().join("untarred"));
    let layout = cluster.root().join("base");
    let path = "PATH=/usr/sbin:/usr/bin:/sbin:/bin";
    oci::layout(&layout, &[fs::read(archive).unwrap()], &json!({ "Env": [path] }));
    cluster
        .tow(["image", "import", layout.to_str().unwrap(), "debian:1"])
        .finish(STEP_TIMEOUT)
        .ok();
    let saved = |sandbox: &Sandbox<'_>| {
        let folder = cluster.root().join(sandbox.name);
        let layout = folder.join("saved");
        fs::create_dir(&folder).unwrap();
        let digest = sandbox.save("debian:2", &["--output", layout.to_str().unwrap()]);
        (digest, unpack(&layout, &folder))
    };

    let process = Sandbox::create(&cluster, "process");
    process.change();
    let digest = process.save("debian:3", &[]);
    let folders = std::env::var("TOWLINE_SAVE_FOLDERS").unwrap_or("1".into());
    process.run("perl", MANY_FILES, &[&folders]);
    let (_, unpacked) = saved(&process);
    let seen = process.list_tree();
    assert!(seen.len() > 1000 * folders.parse::<usize>().unwrap(), "{} files", seen.len());
    assert_same_tree(&unpacked, &expected(&seen, &base));

    if !is_long() {
        return;
    }
    // The same changes in a VM, plus some that are then reverted: equal states give equal digests.
    let vm = Sandbox::create(&cluster, "vm");
    vm.change();
    vm.run("perl", DEVICES, &["make"]);
    let (_, unpacked) = saved(&vm);
    let seen_by_vm = vm.list_tree();
    assert_same_tree(&unpacked, &expected(&seen_by_vm, &base));
    vm.run("perl", DEVICES, &["undo"]);
    assert_eq!(vm.save("debian:4", &[]), digest);
    println!("the same: {} and {} entries", seen.len(), seen_by_vm.len());
}

/// A sandbox that is named after its isolation.
struct Sandbox<'a> {
    cluster: &'a Cluster,
    name: &'a str,
}

impl<'a> Sandbox<'a> {
    fn create(cluster: &'a Cluster, name: &'a str) -> Self {
        let create = ["create", "--image", "debian:1", "--no-sync", "--name", name];
        let shape = ["--isolation", name, "--memory", "1GiB", "--disk", "4GiB"];
        cluster.tow(create.into_iter().chain(shape)).finish(BOOT).ok();
        Self { cluster, name }
    }

    #[track_caller]
    fn run(&self, program: &str, script: &str, arguments: &[&str]) -> String {
        let flag = if program == "sh" { "-c" } else { "-e" };
        let exec = ["exec", "-u", "root", self.name, "--", program, flag, script];
        self.cluster.tow(exec.iter().chain(arguments)).finish(STEP_TIMEOUT).ok().out()
    }

    #[track_caller]
    fn change(&self) {
        self.run("sh", CHANGES, &[]);
        self.run("perl", MORE_CHANGES, &[]);
    }

    #[track_caller]
    fn list_tree(&self) -> Tree {
        tree(&self.run("perl", LIST_TREE, &["/", "overlay"]))
    }

    /// Saves with gzip, because umoci cannot read zstd.
    #[track_caller]
    fn save(&self, image: &str, more: &[&str]) -> String {
        let timestamp = TIMESTAMP.to_string();
        let save = ["save", "--compression", "gzip", "--timestamp", &timestamp, self.name, image];
        self.cluster.tow(save.iter().chain(more)).finish(STEP_TIMEOUT).ok().out()
    }
}

fn tree(text: &str) -> Tree {
    let line = |line: &str| {
        let [path, metadata, time] = line.split('\t').collect::<Vec<_>>().try_into().unwrap();
        (path.to_owned(), (metadata.to_owned(), time.parse().unwrap()))
    };
    text.lines().map(line).collect()
}

/// Returns the tree that the image should hold. A different time alone is not a change, and later
/// times are clamped.
fn expected(seen: &Tree, base: &Tree) -> Tree {
    let metadata_of =
        |tree: &Tree, path: &str| tree.get(path).map(|(metadata, _)| metadata.clone());
    let differs = |path: &&String| metadata_of(seen, path) != metadata_of(base, path);
    // The parent directories of changed paths are in the layer too.
    let parents: BTreeSet<&str> = seen
        .keys()
        .chain(base.keys())
        .filter(differs)
        .flat_map(|path| path.match_indices('/').map(|(end, _)| &path[..end]))
        .collect();
    let file = |(path, (metadata, time)): (&String, &(String, i64))| {
        let time = match base.get(path).filter(|(before, _)| before == metadata) {
            Some((_, time)) if parents.contains(&path[..]) => (*time).min(TIMESTAMP),
            Some((_, time)) => *time,
            None => (*time).min(TIMESTAMP),
        };
        (path.clone(), (metadata.clone(), time))
    };
    seen.iter().map(file).collect()
}

/// Checks that the layer lists every parent directory. Docker and podman unpack each layer
/// separately, and would create a missing one as root.
#[track_caller]
fn has_all_directories(layout: &Path) {
    let manifest = run("skopeo", &["inspect", "--raw", &format!("oci:{}", layout.display())]);
    let manifest: Value = serde_json::from_str(&manifest).unwrap();
    let layer = manifest["layers"].as_array().unwrap().last().unwrap();
    let digest = layer["digest"].as_str().unwrap().replace(':', "/");
    let layer = layout.join("blobs").join(digest);
    let names = run("tar", &["--list", "--gzip", "--file", layer.to_str().unwrap()]);
    let mut known = BTreeSet::new();
    for name in names.lines().map(|name| name.trim_end_matches('/')) {
        let folder = name.rsplit_once('/').map(|(folder, _)| folder);
        assert!(
            folder.is_none_or(|folder| known.contains(folder)),
            "the parent of {name} is missing"
        );
        known.insert(name);
    }
    assert!(known.contains("etc/pam.d"), "the layer has the parent of a changed file");
}

#[track_caller]
fn assert_same_tree(one: &Tree, other: &Tree) {
    let paths = one.keys().chain(other.keys().filter(|path| !one.contains_key(*path)));
    let differ = paths.filter(|path| one.get(*path) != other.get(*path));
    let differ: Vec<_> = differ.map(|path| (path, one.get(path), other.get(path))).collect();
    assert!(differ.is_empty(), "{} differ: {:#?}", differ.len(), &differ[..differ.len().min(50)]);
}

/// Copies a layout with skopeo and unpacks it with umoci.
fn unpack(layout: &Path, scratch: &Path) -> Tree {
    has_all_directories(layout);
    let image = format!("{}:copy", scratch.join("copy").display());
    let from = format!("oci:{}", layout.display());
    let to = format!("oci:{image}");
    run("skopeo", &["copy", "--quiet", "--insecure-policy", &from, &to]);
    // The config holds the digests of the uncompressed layers.
    let config = |of: &str| run("skopeo", &["inspect", "--config", "--raw", of]);
    assert_eq!(config(&from), config(&to));
    let bundle = scratch.join("bundle");
    run("umoci", &["unpack", "--image", &image, bundle.to_str().unwrap()]);
    let rootfs = bundle.join("rootfs");
    for volatile in ["run/volatile", "tmp/volatile", "etc/hosts"] {
        assert!(!rootfs.join(volatile).exists(), "{volatile}");
    }
    list_tree(&rootfs)
}

/// Extracts an archive and returns its tree.
fn untar(archive: &Path, folder: &Path) -> Tree {
    fs::create_dir(folder).unwrap();
    let [archive, into] = [archive, folder].map(|path| path.to_str().unwrap());
    run("tar", &["--extract", "--preserve-permissions", "--file", archive, "--directory", into]);
    list_tree(folder)
}

fn list_tree(folder: &Path) -> Tree {
    tree(&run("perl", &["-e", LIST_TREE, folder.to_str().unwrap(), "tree"]))
}

#[track_caller]
fn run(program: &str, arguments: &[&str]) -> String {
    Running::start(Command::new(program).args(arguments), None).finish(STEP_TIMEOUT).ok().out()
}
