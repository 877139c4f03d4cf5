//! File sync through the real commands: a stop right after a write, hard links, and a database in conflict.
#![allow(clippy::unwrap_used, reason = "helpers of tests: a panic is the failure")]

use std::fs;
use std::path::PathBuf;

use towline_end_to_end::busybox::Busybox;
use towline_end_to_end::cluster::BOOT;
use towline_end_to_end::{Cluster, Finished, or_skip};

struct Project {
    cluster: Cluster,
    folder: PathBuf,
}

impl Project {
    /// Creates a folder with these files, each containing `old`, and its sandbox `box`.
    fn new(files: &[&str]) -> Result<Self, String> {
        let busybox = Busybox::find()?;
        let cluster = Cluster::prepare_for_processes()?.with("TOWLINE_WARM", "off");
        cluster.configure_node("");
        cluster.tow(["up", "--detach"]).finish(BOOT).ok();
        busybox.import(&cluster);
        let project = Self { folder: cluster.folder("project"), cluster };
        files.iter().for_each(|file| project.write(file, "old"));
        project.tow(
            "create --name box --isolation process --image base:1 --cpus 1 --memory 128m --disk 256m",
        );
        Ok(project)
    }

    fn write(&self, path: &str, text: &str) {
        fs::write(self.folder.join(path), text).unwrap();
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.folder.join(path)).unwrap().trim_end().to_owned()
    }

    fn tow(&self, words: &str) -> Finished {
        self.cluster.tow_in(&self.folder, words.split(' ')).finish(BOOT).ok()
    }

    fn run(&self, script: &str) -> Finished {
        self.cluster.sh(&self.folder, script).ok()
    }
}

#[test]
fn writes_just_before_a_stop_cause_no_conflict() {
    let project = or_skip!(Project::new(&["notes", "state"]));
    project.run("echo sandbox >notes; echo first >state");
    // The open descriptor defers syncing, so the last write is not synced before the stop.
    let server = "exec 3>>state; echo last >&3; echo >/tmp/written; sleep 600";
    let _server = project.cluster.tow([
        "exec",
        "--no-sync",
        "box",
        "--",
        "sh",
        "-c",
        &format!("cd '{}'; {server}", project.folder.display()),
    ]);
    let wait = "until [ -e /tmp/written ]; do sleep 0.1; done";
    project.cluster.tow(["exec", "--no-sync", "box", "--", "sh", "-c", wait]).finish(BOOT).ok();
    project.tow("stop box");
    project.write("notes", "edited on the laptop");
    let output = project.run("cat notes");
    assert_eq!(output.out(), "edited on the laptop");
    assert!(!project.folder.join(".tow/conflicts").exists(), "{}", output.err());
    assert_eq!(project.read("state"), "first\nlast");
}

#[test]
fn a_database_conflict_and_a_broken_hard_link_are_reported() {
    let project = or_skip!(Project::new(&["app.db", "one"]));
    project.run("true");
    project.tow("sync pause");
    project.run("echo log >app.db-wal");
    project.write("app.db", "changed on the laptop");
    project.tow("sync resume");
    assert!(!project.folder.join("app.db-wal").exists());
    assert!(project.tow("sync flush").out().starts_with("conflict  app.db "));
    let why = project.tow("sync why app.db-wal").out();
    assert!(why.starts_with("conflict: ") && why.ends_with(".tow/conflicts/app.db.1"), "{why}");
    project.tow("sync resolve app.db --keep theirs");
    assert_eq!(project.run("cat app.db app.db-wal").out(), "oldlog");

    fs::hard_link(project.folder.join("one"), project.folder.join("two")).unwrap();
    let output = project.run("echo new >one").err();
    assert!(output.contains("hard link") && output.contains("one"), "{output}");
}
