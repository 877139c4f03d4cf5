//! Commands that must not lose or leak the user's work: forks, `--rm`, edits of `towline.toml`, and
//! signals while the node is unreachable.

use std::fs;
use std::path::{Path, PathBuf};

use rustix::process::{Pid, Signal, kill_process};
use towline_end_to_end::busybox::Busybox;
use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::run::wait_for;
use towline_end_to_end::{Cluster, Finished, Running, or_skip};

const CONFIG: &str =
    "image = 'base:1'\nshape.cpus = 1\nshape.memory = '128m'\nshape.disk = '256m'\n";

/// A cluster with the busybox image, and a workspace folder that uses it.
struct Project {
    cluster: Cluster,
    folder: PathBuf,
}

impl Project {
    fn new() -> Result<Self, String> {
        let busybox = Busybox::find()?;
        let cluster = Cluster::prepare_for_processes()?;
        cluster.configure_node("");
        cluster.tow(["up", "--detach"]).finish(BOOT).ok();
        busybox.import(&cluster);
        let folder = cluster.folder("project");
        let project = Self { cluster, folder };
        project.write("towline.toml", CONFIG);
        Ok(project)
    }

    fn write(&self, path: &str, text: &str) {
        fs::write(self.folder.join(path), text).expect("a file");
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.folder.join(path)).unwrap_or_default().trim_end().to_owned()
    }

    fn tow(&self, words: &str) -> Finished {
        self.cluster.tow_in(&self.folder, words.split(' ')).finish(BOOT)
    }

    fn start(&self, words: &str, script: &str) -> Running {
        self.cluster.tow_in(&self.folder, words.split(' ').chain(["--", "sh", "-c", script]))
    }

    fn sh(&self, words: &str, script: &str) -> Finished {
        self.start(words, script).finish(BOOT)
    }

    fn exists(&self, name: &str) -> bool {
        self.tow(&format!("inspect {name}")).code == 0
    }
}

fn signal(tow: &Running, signal: Signal) {
    kill_process(Pid::from_raw(tow.pid()).expect("a pid"), signal).expect("tow runs");
}

fn wait_for_file(path: &Path) {
    wait_for("the command to write a file", BOOT, || path.exists().then_some(()));
}

#[track_caller]
fn assert_stderr_contains(done: &Finished, words: &str) {
    assert!(done.err().contains(words), "no `{words}` in: {}", done.err());
}

#[test]
fn a_fork_syncs_only_on_request_and_only_once() {
    let project = or_skip!(Project::new());
    // The source has not synced yet: `tow fork` must bring the files in.
    project.tow("create --name source --memory 256m").ok();
    project.write("a", "original");
    project.write("b", "original");
    project.tow("fork source --name one").ok();
    assert_eq!(project.sh("exec one", "cat a; echo fork >a").ok().out(), "original");
    project.sh("run --name one", "echo fork >new").ok();
    project.tow("shell one").ok();
    project.tow("fork one --name two").ok();
    project.sh("exec two", "echo second >a").ok();
    for verb in ["status", "why a", "pause", "resume"] {
        assert_stderr_contains(
            &project.tow(&format!("sync --sandbox one {verb}")).expect(1),
            "fork",
        );
    }
    project.write("b", "laptop");
    project.tow("sync").ok();
    assert_eq!([project.read("a"), project.read("new")], ["original", ""]);
    assert_eq!(project.sh("exec source", "cat a b").ok().out(), "originallaptop");
    assert_eq!(project.sh("exec one", "cat a b").ok().out(), "fork\noriginal");

    // Each side's edit wins, because the fork knows the state that it started from.
    project.tow("sync --sandbox one").ok();
    assert_eq!(["a", "b", "new"].map(|path| project.read(path)), ["fork", "laptop", "fork"]);
    assert_eq!(project.tow("sync conflicts").ok().out(), "");
    project.write("b", "later");
    project.sh("exec one", "echo later >a").ok();
    assert_eq!(project.sh("exec source", "cat a b").ok().out(), "fork\nlater");
    assert_eq!(project.sh("exec one", "cat b").ok().out(), "laptop");
    assert_eq!(project.read("a"), "fork");
}

#[test]
fn rm_keeps_a_sandbox_with_work_that_did_not_sync() {
    let project = or_skip!(Project::new());
    let run = |name: &str| format!("run --rm --isolation process --name {name}");
    project.write(".towignore", "*.log\n");
    let done = project.sh(&run("clean"), "echo 1 >result; echo 2 >build.log").ok();
    assert_stderr_contains(&done, "results that were never fetched");
    assert_stderr_contains(&done, "build.log");
    assert!(!project.exists("clean") && project.read("result") == "1");

    let done = project.sh(&run("held"), "echo only-copy >.envrc").ok();
    assert_stderr_contains(&done, "`tow sync --sandbox held accept PATH`");
    project.tow("sync --sandbox held accept .envrc").ok();
    assert_eq!(project.read(".envrc"), "only-copy");
    project.tow("rm held").ok();

    // With a terminal, SIGHUP ends both `tow` and the command.
    for (name, script, is_kept) in [("hup-held", "echo x >.npmrc", true), ("hup", "true", false)] {
        let script = format!("{script}; echo >{name}; sleep 600");
        let tow = project.start(&format!("{} -t", run(name)), &script);
        wait_for_file(&project.folder.join(name));
        signal(&tow, Signal::HUP);
        let done = tow.finish(SHORT).expect(129);
        assert_eq!(
            done.err().contains(&format!("tow sync --sandbox {name}")),
            is_kept,
            "{}",
            done.err()
        );
        assert_eq!(project.tow(&format!("exec --no-sync {name} sleep 0")).code == 0, is_kept);
    }

    let script = "echo >started; until [ -e /tmp/go ]; do sleep 0.1; done; echo late >paused";
    let tow = project.start(&run("paused"), script);
    wait_for_file(&project.folder.join("started"));
    project.tow("sync --sandbox paused pause").ok();
    project.sh("exec paused", "echo >/tmp/go").ok();
    assert_stderr_contains(&tow.finish(SHORT).ok(), "`tow sync --sandbox paused resume`");
    project.tow("sync --sandbox paused resume").ok();
    assert_eq!(project.read("paused"), "late");
}

#[test]
fn an_edit_of_towline_toml_is_applied_or_refused() {
    let project = or_skip!(Project::new());
    let edit = |lines: &str| project.write("towline.toml", &format!("{CONFIG}{lines}"));
    edit("env.A = '1'\nports = ['127.0.0.1::8080']");
    project.sh("run -d --name box --isolation process --memory 192m", "true").ok();
    project.sh("run", "true").ok();
    assert!(project.tow("ports box").ok().out().contains("8080"));

    edit("env.A = '2'\nenv.B = '3'");
    assert_eq!(project.sh("exec box", "echo $A $B").ok().out(), "2 3");
    assert_eq!(project.sh("exec -e A=4 box", "echo $A").ok().out(), "4");
    assert!(!project.tow("ports box").ok().out().contains("8080"));

    for (lines, key) in [("env.A = '2'\npriority = 'low'", "priority"), ("", "env.A")] {
        edit(lines);
        for command in ["run -- sleep 0", "exec box sleep 0", "exec --no-sync box sleep 0", "shell"]
        {
            assert_stderr_contains(&project.tow(command).expect(125), key);
        }
    }

    edit("env.A = '2'\ntimeout = '2h'");
    assert_stderr_contains(&project.sh("run", "true").expect(125), "tow timeout box");
    project.tow("ttl box 2h").ok();
    project.sh("run", "true").ok();

    edit("env.A = '2'\ntimeout = '2h'\npolicy = 'none'");
    project.sh("exec box", "true").ok();
    assert_eq!(project.cluster.inspect("box")["policy"], "none");

    // The sandbox cannot change the file that the next sandbox is made from.
    edit("policy = 'none'");
    let before = project.read("towline.toml");
    let script = "echo \"policy = 'public'\" >towline.toml";
    project.sh("run --new --name closed --isolation process", script).ok();
    project.sh("run", "busybox rm towline.toml").ok();
    assert_eq!(project.read("towline.toml"), before);
    assert_eq!(project.cluster.inspect("closed")["policy"], "none");
}

#[test]
fn sigterm_ends_exec_while_the_node_does_not_answer() {
    let project = or_skip!(Project::new());
    project.sh("run --name box --isolation process", "true").ok();
    let handles = "trap 'sleep 2; exit 7' TERM; echo >handles; sleep 600 & wait";
    let tow = project.start("exec box", handles);
    wait_for_file(&project.folder.join("handles"));
    signal(&tow, Signal::TERM);
    tow.finish(SHORT).expect(7);

    let tow = project.start("exec box", "echo >started; sleep 600");
    wait_for_file(&project.folder.join("started"));
    let node = project.cluster.process(&["towline-node-agent", "--config"]);
    node.signal(Signal::STOP);
    signal(&tow, Signal::TERM);
    let done = tow.finish(SHORT);
    node.signal(Signal::CONT);
    assert_stderr_contains(&done.expect(143), "tow attach box");
}
