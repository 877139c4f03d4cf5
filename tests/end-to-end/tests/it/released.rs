//! The current build opens all data written by a release: log, snapshot, node records, sandbox and
//! layer disks, sync state, image names and the context. `tests/system/upgrade/record.sh` made the
//! archive.
#![allow(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::{Cluster, Running, or_skip, skipped};

const ARCHIVES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../system/upgrade");

/// A sandbox identifies its folder by device and inode, so the folder is a disk image on a fixed
/// device. `$0` is the archive, and `$1` the number of the device.
const UNPACK: &str = r#"tar -xf "$0"; [ -e /dev/loop$1 ] || mknod /dev/loop$1 b 7 $1
    mkdir work/project && mount -o loop=/dev/loop$1 project.ext4 work/project"#;

/// The mounted workspace folder; unmounted when dropped.
struct Mounted(PathBuf);

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).output();
    }
}

/// A check of a cluster and its workspace folder.
type Check = fn(&Cluster, &Path);

/// The archive of a release, and the checks of what only some archives hold.
#[derive(Default)]
struct Release {
    commit: &'static str,
    /// The directory in `/tmp` that the archive was recorded in.
    directory: &'static str,
    /// The number of the loop device that it was recorded with.
    device: &'static str,
    more_sandboxes: &'static [&'static str],
    /// Runs before the first sync with the current build.
    check_first: Option<Check>,
    /// Runs after the checks that all archives share.
    check_last: Option<Check>,
}

#[test]
fn data_of_release_476c286_opens_whole() {
    opens_whole(&Release {
        commit: "476c286",
        directory: "towline-released",
        device: "200",
        ..Release::default()
    });
}

#[test]
fn data_of_release_ff3057d6_opens_whole() {
    opens_whole(&Release {
        commit: "ff3057d6",
        directory: "towline-ff3057d6",
        device: "201",
        check_last: Some(check_records),
        ..Release::default()
    });
}

#[test]
fn data_of_release_85e693a1_opens_whole() {
    opens_whole(&Release {
        commit: "85e693a1",
        directory: "towline-85e693a1",
        device: "202",
        more_sandboxes: &["checkpointed", "sleeper"],
        check_first: None,
        check_last: Some(check_records_and_storage),
    });
}

#[test]
fn data_of_release_e4c42495_opens_whole() {
    opens_whole(&Release {
        commit: "e4c42495",
        directory: "towline-e4c42495",
        device: "203",
        more_sandboxes: &["checkpointed", "sleeper"],
        check_first: Some(check_held_deletion),
        check_last: Some(|cluster, project| {
            check_installation(cluster, project);
            check_records_and_storage(cluster, project);
        }),
    });
}

/// Checks that the sandbox's deletion of `data` is still held, and then accepts it.
fn check_held_deletion(cluster: &Cluster, project: &Path) {
    let flush = cluster.tow_in(project, ["sync", "flush"]).finish(BOOT).expect(1);
    let listed = flush.out() + &flush.err();
    assert!(listed.contains("held"), "{listed}");
    assert_eq!(fs::read_dir(project.join("data")).unwrap().count(), 120);

    // Without the stored ancestors, the files would have been uploaded again.
    cluster.tow_in(project, ["cp", "in-snapshot:data/1", "-"]).finish(SHORT).expect(1);

    cluster.tow_in(project, ["sync", "accept", "data"]).finish(BOOT).ok();
    cluster.tow_in(project, ["sync", "flush"]).finish(BOOT).ok();
    assert!(!project.join("data").exists());
}

/// Checks that the sandbox still owns its dependency directory, and that nothing came back from it.
fn check_installation(cluster: &Cluster, project: &Path) {
    assert_eq!(read(cluster, "in-snapshot", "node_modules/new/index.js"), "from the sandbox\n");
    assert_eq!(read(cluster, "in-snapshot", "node_modules/.package-lock.json"), "old new\n");

    let local_lock = fs::read_to_string(project.join("node_modules/.package-lock.json")).unwrap();
    assert_eq!(local_lock, "old\n");
    assert!(!project.join("node_modules/new").exists());
}

/// Checks the records, the checkpoint, the named disk, the hibernated microVM and the backup.
fn check_records_and_storage(cluster: &Cluster, project: &Path) {
    check_records(cluster, project);

    let tow = |line: &str| cluster.tow(line.split(' ')).finish(BOOT).ok();
    tow("start checkpointed");
    assert_eq!(read(cluster, "checkpointed", "/etc/note"), "after the checkpoint\n");
    tow("restore before");
    assert_eq!(read(cluster, "checkpointed", "/etc/note"), "from the checkpoint\n");

    tow(
        "create --name reader --no-sync --isolation process --image base:1 --disk 256m --disk-mount data:/data",
    );
    assert_eq!(read(cluster, "reader", "/data/note"), "from the named disk\n");

    // Its memory is from another boot of the host, so it wakes from its disk.
    assert_eq!(cluster.inspect("sleeper")["state"], "asleep");
    tow("start sleeper");
    assert_eq!(read(cluster, "sleeper", "/etc/note"), "from the sleeper\n");

    check_backup(cluster);
}

/// Restores the archive's backup, which replays its log and checks the state.
fn check_backup(cluster: &Cluster) {
    let root = cluster.root().display();
    let config = cluster.root().join("restore.toml");
    let text = format!(
        "data_dir = \"{root}/restored\"\nlisten = \"127.0.0.1:1\"\nmember_name = \"embedded\"\n\
         [backup]\nkey_file = \"{root}/config/backup.key\"\ndirectory = \"{root}/backups\"\n"
    );
    fs::write(&config, text).unwrap();
    let member = |arguments: &[&str]| {
        let mut command =
            cluster.command(cluster.bin().join("towline-control-plane"), cluster.root());
        command.arg("--config").arg(&config).args(arguments);
        Running::start(&mut command, None).finish(BOOT).ok().out()
    };
    let listed: serde_json::Value =
        serde_json::from_str(&member(&["list-backups", "--json"])).unwrap();
    member(&["restore", listed["backups"][0]["name"].as_str().unwrap()]);
    let recovered = member(&["recover", "--others-are-gone"]);
    assert!(recovered.contains("FORGE"), "{recovered}");
}

/// Checks the secret, the policy, the user, the events, the audit log and the repository.
fn check_records(cluster: &Cluster, project: &Path) {
    let tow = |line: &str| cluster.tow(line.split(' ')).finish(SHORT).ok().out().to_owned();
    assert!(tow("secret ls").contains("FORGE"));
    assert!(tow("policy show corp").contains("forge.example"));
    assert!(tow("access ls").contains("leaver"));
    let events = tow("events in-snapshot");
    assert!(events.contains("2026-09-"), "no event of the recording in: {events}");
    tow("audit verify");
    tow(&format!("audit verify {}", cluster.root().join("audit.jsonl").display()));

    // Without an ancestor, the deleted branch would return.
    let mut git = cluster.command("git", project);
    Running::start(git.args(["branch", "-D", "old"]), None).finish(SHORT).ok();
    cluster.tow_in(project, ["sync", "flush"]).finish(BOOT).ok();
    let refs = tow("cp in-snapshot:.git/packed-refs -");
    assert!(refs.contains("refs/heads/main") && !refs.contains("refs/heads/old"), "{refs}");
}

fn read(cluster: &Cluster, sandbox: &str, path: &str) -> String {
    let copy = cluster.root().join("copy");
    let _ = fs::remove_file(&copy);
    cluster.tow(["cp", &format!("{sandbox}:{path}"), copy.to_str().unwrap()]).finish(SHORT).ok();
    fs::read_to_string(copy).unwrap()
}

/// Checks what every archive holds, and runs the release's own checks.
fn opens_whole(release: &Release) {
    let Release { commit, directory, device, more_sandboxes, check_first, check_last } = *release;
    if !rustix::process::geteuid().is_root() {
        skipped!("the `process` driver needs root");
    }
    let project = &Path::new("/tmp").join(directory).join("work/project");
    // A run that was killed leaves its mount behind.
    drop(Mounted(project.into()));
    let cluster = or_skip!(Cluster::prepare_named(directory))
        .allowing("process")
        .with("TOWLINE_WARM", "off")
        .with_own_images();
    let mut unpack = cluster.command("sh", cluster.root());
    unpack.args(["-ec", UNPACK, &format!("{ARCHIVES}/{commit}.tar.zst"), device]);
    Running::start(&mut unpack, None).finish(SHORT).ok();
    let _mounted = Mounted(project.into());
    let log = fs::read_dir(cluster.root().join("data/towline/member/log")).unwrap();
    assert!(log.flatten().any(|file| file.file_name().to_string_lossy().starts_with("snap")));
    cluster.tow(["up", "--detach"]).finish(BOOT).ok();

    let names = |arguments: &[&str]| {
        let rows = cluster.json(arguments).into_iter();
        let mut names: Vec<_> = rows.map(|row| row["name"].as_str().unwrap().to_owned()).collect();
        names.sort();
        names
    };
    let mut sandboxes = [&["in-log", "in-snapshot"], more_sandboxes].concat();
    sandboxes.sort_unstable();
    assert_eq!(names(&["ls", "--json"]), sandboxes);
    assert_eq!(names(&["image", "ls", "--json"]), ["base:1", "saved:1", "tagged:1"]);

    let read = |sandbox, path| read(&cluster, sandbox, path);
    for name in ["in-log", "in-snapshot"] {
        cluster.tow(["start", name]).finish(BOOT).ok();
        assert_eq!(read(name, "/etc/greeting"), "from the layer\n");
    }
    assert_eq!(read("in-snapshot", "/etc/note"), "from the disk\n");
    let create = "create --name new --no-sync --isolation process --image saved:1 --disk 256m";
    cluster.tow(create.split(' ')).finish(BOOT).ok();
    assert_eq!(read("new", "/etc/note"), "from the disk\n");

    if let Some(check) = check_first {
        check(&cluster, project);
    }

    // Without the stored ancestors the edit would be a conflict, and the deleted file would return.
    fs::write(project.join("edited"), "changed after the upgrade\n").unwrap();
    fs::remove_file(project.join("deleted")).unwrap();
    cluster.tow_in(project, ["sync", "flush"]).finish(BOOT).ok();
    assert_eq!(read("in-snapshot", "edited"), "changed after the upgrade\n");
    assert_eq!(read("in-snapshot", "kept"), "original\n");
    assert!(!project.join("deleted").exists());
    assert!(!project.join(".tow/conflicts").exists());

    // The owner of an embedded cluster still manages the images from before the upgrade.
    cluster.tow(["image", "rm", "tagged:1"]).finish(SHORT).ok();
    assert_eq!(names(&["image", "ls", "--json"]), ["base:1", "saved:1"]);

    if let Some(check) = check_last {
        check(&cluster, project);
    }
}
