//! Interactive use: `tow shell`, the user's preferences and job control.
#![allow(clippy::unwrap_used, reason = "helpers of tests: a panic is the failure")]

use std::path::Path;

use towline_end_to_end::cluster::{BOOT, SHORT, in_path};
use towline_end_to_end::run::wait_for;
use towline_end_to_end::terminal::Terminal;
use towline_end_to_end::{Cluster, Finished, Running, or_skip, skipped};

use crate::docker::import_image;

#[test]
fn shell_preferences_and_job_control_work_as_they_do_locally() {
    let cluster = or_skip!(Cluster::up_without_vms().and_then(import_image));
    if !in_path("tmux") {
        skipped!("tmux is not installed: make test installs it");
    }
    let folder = cluster.folder("project");
    check_shell(&cluster, &folder);
    check_preferences(&cluster, &folder);
    check_copy_as_named_user(&cluster, &folder);
    let terminal = Terminal::start(&cluster.tow_command(&folder, ["x"]), &folder, 200, 50);
    for (round, flag) in ["-t", "-T"].into_iter().enumerate() {
        check_ctrl_z(&cluster, &terminal, round, flag);
    }
    check_self_suspension(&cluster, &terminal);
}

fn shell(cluster: &Cluster, folder: &Path, flags: &str, input: &str) -> Finished {
    let mut command = cluster.tow_command(folder, ["shell"]);
    command.args(flags.split_whitespace());
    Running::start(&mut command, Some(input.into())).finish(BOOT)
}

fn check_shell(cluster: &Cluster, folder: &Path) {
    std::fs::write(folder.join("note"), "synced").unwrap();
    let isolation = if rustix::process::geteuid().is_root() { "process" } else { "vm" };
    let new = format!("--name box --image app:1 --cpus 1 --memory 256m --isolation {isolation}");
    // The entrypoint would print a line, and the profile would hide `tool`.
    assert_eq!(shell(cluster, folder, &new, "tool; cat note").ok().out(), "found\nsynced");
    assert_eq!(shell(cluster, folder, "", "echo $PATH $HOSTNAME").ok().out(), "/kit:/bin box");
    assert_eq!(shell(cluster, folder, "--login box", "echo $PATH").ok().out(), "/bin");
    assert_eq!(cluster.json(["ls", "--json"]).len(), 1);
    shell(cluster, folder, "--cpus 2 box", "").expect(2);
    shell(cluster, folder, "other", "").expect(125);
    shell(cluster, &cluster.home(), "--no-sync", "").expect(2);
    assert_eq!(shell(cluster, &cluster.home(), "--no-sync --name box", "tool").ok().out(), "found");
    cluster.tow_in(folder, ["run", "--entrypoint="]).finish(SHORT).expect(2);
}

fn check_preferences(cluster: &Cluster, folder: &Path) {
    let seen = |flags: &[&str]| {
        let mut command = cluster.tow_command(folder, ["exec"].iter().chain(flags));
        command.args(["box", "sh", "-c", "echo $LANG $(date +%z) $TERM $COLORTERM"]);
        command.envs([("LANG", "de_DE.UTF-8"), ("TZ", "JST-9")]);
        command.envs([("TERM", "xterm-novel"), ("COLORTERM", "truecolor")]);
        Running::start(&mut command, None).finish(SHORT).ok().out().trim().to_owned()
    };
    assert_eq!(seen(&[]), "C.UTF-8 +0900");
    assert_eq!(seen(&["-t"]), "C.UTF-8 +0900 xterm-256color truecolor");
    assert_eq!(
        seen(&["-t", "-e", "LANG=C", "-e", "TZ=UTC0", "-e", "TERM=x"]),
        "C +0000 x truecolor"
    );
}

fn check_copy_as_named_user(cluster: &Cluster, folder: &Path) {
    cluster.tow_in(folder, ["cp", "-u", "nobody:staff", "note", "box:/tmp"]).finish(SHORT).ok();
    assert_eq!(exec(cluster, "stat -c %u:%g /tmp/note"), "65534:50");
}

fn exec(cluster: &Cluster, script: &str) -> String {
    cluster.tow(["exec", "box", "sh", "-c", script]).finish(SHORT).ok().out()
}

/// Waits until the process whose pid is in /tmp/pid is stopped, or is not.
fn wait_until_stopped(cluster: &Cluster, stopped: bool) {
    wait_for(&format!("the command's state: stopped = {stopped}"), SHORT, || {
        let state = exec(cluster, "cut -d' ' -f3 /proc/$(cat /tmp/pid)/stat");
        ((state == "T") == stopped).then_some(())
    });
}

/// Suspends a command, continues it in the background, and then types to it in the foreground.
fn check_ctrl_z(cluster: &Cluster, terminal: &Terminal, round: usize, flag: &str) {
    let script =
        format!("echo $$ >/tmp/pid; echo ready-$(({round})); read line; echo got-$line; exit 3");
    let tow = cluster.bin().join("tow");
    terminal.line(&format!("clear; {} run {flag} -- sh -c '{script}'", tow.display()));
    terminal.wait(&format!("ready-{round}"), SHORT);
    terminal.key("C-z");
    terminal.wait("Stopped", SHORT);
    wait_until_stopped(cluster, true);
    terminal.line("bg");
    wait_until_stopped(cluster, false);
    terminal.line("echo local-$((6 * 7))");
    terminal.wait("local-42", SHORT);
    terminal.line("echo back-$((6 * 7)); fg; echo code=$?");
    terminal.wait("back-42", SHORT);
    terminal.line("typed");
    terminal.wait("got-typed", SHORT);
    terminal.wait("code=3", SHORT);
}

/// An editor reads ctrl-z as a key, restores the screen and suspends itself.
fn check_self_suspension(cluster: &Cluster, terminal: &Terminal) {
    let script = "echo leaving-$((6 * 7)); kill -TSTP 0; echo resumed-$((6 * 7))";
    let tow = cluster.bin().join("tow");
    terminal.line(&format!("clear; {} exec box sh -c '{script}'", tow.display()));
    terminal.wait("leaving-42", SHORT);
    terminal.wait("Stopped", SHORT);
    let screen = terminal.screen();
    assert!(
        screen.find("leaving-42") < screen.find("Stopped") && !screen.contains("resumed-42"),
        "{screen}"
    );
    terminal.line("fg");
    terminal.wait("resumed-42", SHORT);
    wait_for("the end of the job control helpers", SHORT, || {
        (!exec(cluster, "cat /proc/[0-9]*/comm; true").contains("towline-tty")).then_some(())
    });
}
