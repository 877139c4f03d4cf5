//! `tow cp` of large files and of files that a job is writing.
#![allow(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::run::wait_for;
use towline_end_to_end::{Cluster, Running, or_skip};

const MODEL_BYTES: usize = 96 << 20;

/// Returns whether a download to this directory has stored a few MiB of a partial file.
fn has_partial_file(directory: &Path) -> bool {
    let user = rustix::process::geteuid().as_raw();
    let files = fs::read_dir(directory.join(format!(".tow-stage/kept-partial-{user}")));
    let mut files = files.into_iter().flatten().flatten();
    files.any(|file| file.metadata().is_ok_and(|metadata| metadata.blocks() * 512 > 2 << 20))
}

/// Copies on a terminal, where `tow` prints a summary. Returns whether that mentions reused bytes.
fn reuses_bytes(cluster: &Cluster, folder: &Path, from: &str, to: &str) -> bool {
    let line = format!("{} cp {from} {to}", cluster.bin().join("tow").display());
    let mut script = cluster.command("script", folder);
    script.args(["-qec", &line, "/dev/null"]);

    let screen = Running::start(&mut script, None).finish(BOOT).ok().out();
    assert!(screen.contains("copied 1 file"), "{screen}");
    screen.contains("already there")
}

#[test]
fn cp_resumes_skips_and_keeps_complete_files() {
    let cluster = or_skip!(Cluster::up_without_vms());
    let folder = cluster.folder("job");
    let name =
        cluster.tow_in(&folder, ["run", "-d", "--", "sleep", "1000"]).finish(BOOT).ok().out();
    let here = cluster.folder("results");
    let remote = format!("{name}:/tmp/model");
    let model = here.join("model");

    // A second upload sends only the block that has changed.
    let mut bytes = vec![7; MODEL_BYTES];
    fs::write(&model, &bytes).unwrap();
    assert!(!reuses_bytes(&cluster, &here, "model", &remote));
    bytes[5] = 8;
    fs::File::options().write(true).open(&model).unwrap().write_all_at(&[8], 5).unwrap();
    assert!(reuses_bytes(&cluster, &here, "model", &remote));

    // A killed download leaves the old file, and the next one continues it.
    fs::write(&model, "old").unwrap();
    let mut command = cluster.tow_command(&here, ["cp", &remote, "."]);
    let mut download = command.stderr(Stdio::null()).spawn().unwrap();
    let began = Instant::now();
    while !has_partial_file(&here) && began.elapsed() < BOOT {
        std::thread::sleep(Duration::from_millis(1));
    }
    download.kill().unwrap();
    download.wait().unwrap();
    assert!(fs::read(&model).unwrap() == b"old");
    assert!(reuses_bytes(&cluster, &here, &remote, "."));
    assert!(fs::read(&model).unwrap() == bytes);
    assert!(!here.join(".tow-stage").exists());

    // An unchanged file is not written again.
    let inode = fs::metadata(&model).unwrap().ino();
    cluster.tow_in(&here, ["cp", &remote, "."]).finish(BOOT).ok();
    assert_eq!(fs::metadata(&model).unwrap().ino(), inode);

    // Half of a local file does not replace the sandbox's.
    let mut writer = fs::File::create(here.join("half")).unwrap();
    writer.write_all(b"half").unwrap();
    let refused = cluster.tow_in(&here, ["cp", "half", &remote]).finish(BOOT).expect(1);
    assert!(refused.err().contains("`half`"), "{}", refused.err());

    // Half of a job's file does not replace the local one, but may be copied to a new name.
    let save = "exec 3> /tmp/model; echo half >&3; sleep 1000";
    cluster.tow(["exec", "-d", &name, "--", "sh", "-c", save]).finish(SHORT).ok();
    wait_for("the save to start", SHORT, || {
        let start = cluster.tow(["exec", &name, "--", "head", "-c4", "/tmp/model"]).finish(SHORT);
        (start.out() == "half").then_some(())
    });
    let refused = cluster.tow_in(&here, ["cp", &remote, "."]).finish(BOOT).expect(1);
    assert!(refused.err().contains("`model`"), "{}", refused.err());
    assert!(fs::read(&model).unwrap() == bytes);
    let warned = cluster.tow_in(&here, ["cp", &remote, "new"]).finish(BOOT).ok();
    assert!(warned.err().contains("may be incomplete"), "{}", warned.err());
}
