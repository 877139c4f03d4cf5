//! Session lifetimes: detached commands, terminals, and kills of each component.
#![allow(clippy::unwrap_used, reason = "helpers of tests: a panic is the failure")]

use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::run::wait_for;
use towline_end_to_end::terminal::Terminal;
use towline_end_to_end::{Cluster, or_skip, skipped};

#[test]
fn detached_command_supports_logs_and_attach() {
    let cluster = or_skip!(Cluster::up_without_ready_guests());
    let folder = cluster.folder("detached");
    let script = "echo started; trap 'echo got-it' USR1; while :; do sleep 1; done";
    let name =
        cluster.tow_in(&folder, ["run", "-d", "--", "sh", "-c", script]).finish(BOOT).ok().out();
    assert_eq!(cluster.inspect(&name)["phase"], "running");
    assert_eq!(exec(&cluster, &name, "echo hello"), "hello");
    wait_for("the log's first line", SHORT, || {
        (cluster.tow(["logs", &name]).finish(SHORT).ok().out() == "started").then_some(())
    });

    // `attach` from another process, after the daemon was killed.
    cluster.process(&["tow", "daemon"]).kill();
    assert_eq!(exec(&cluster, &name, "echo again"), "again");
    let attached = cluster.tow(["attach", &name]);
    exec(&cluster, &name, "pkill -USR1 -o -f got-it");
    wait_for("the trap's line", SHORT, || {
        cluster.tow(["logs", &name]).finish(SHORT).ok().out().contains("got-it").then_some(())
    });
    assert_eq!(cluster.inspect(&name)["phase"], "running");

    cluster.tow(["stop", &name]).finish(BOOT).ok();
    assert_eq!(cluster.inspect(&name)["phase"], "stopped");
    // An attached client exits when the sandbox stops.
    let done = attached.finish(SHORT);
    assert!(done.out().contains("got-it"), "{}", done.out());
    let refused = cluster.tow(["exec", &name, "--", "true"]).finish(SHORT).expect(125);
    assert!(refused.err().contains("tow start"), "{}", refused.err());

    cluster.tow(["start", &name]).finish(BOOT).ok();
    assert_eq!(exec(&cluster, &name, "echo back"), "back");
    cluster.tow(["rm", &name]).finish(BOOT).ok();
    let left: Vec<Value> = cluster.json(["ls", "--json"]);
    assert!(left.is_empty(), "{left:?}");
    wait_for("QEMU's end", SHORT, || cluster.find(&["qemu-system"]).is_none().then_some(()));
}

#[test]
fn start_that_dies_with_the_node_agent_begins_again() {
    let cluster = or_skip!(Cluster::prepare()).with("TOWLINE_WARM", "off");
    cluster.tow(["up", "--detach"]).finish(BOOT).ok();
    let cluster = or_skip!(cluster.on_busybox());
    let folder = cluster.folder("interrupted");
    std::fs::write(folder.join("file"), "kept").unwrap();
    let agent = cluster.process(&["towline-node-agent", "--config"]);
    let running = cluster.tow_in(&folder, ["run", "--", "cat", "file"]);
    let vmm = wait_for("the VMM", BOOT, || cluster.find(&["qemu-system", "sandboxes"]));
    agent.kill();
    vmm.kill();
    assert_eq!(running.finish(BOOT).ok().out(), "kept");
}

fn exec(cluster: &Cluster, name: &str, script: &str) -> String {
    cluster.tow(["exec", name, "--", "sh", "-c", script]).finish(SHORT).ok().out()
}

#[test]
fn terminal_forwards_size_interrupt_and_detach() {
    let cluster = or_skip!(Cluster::up_without_vms());
    if !towline_end_to_end::cluster::in_path("tmux") {
        skipped!("tmux is not installed: make test installs it");
    }
    let folder = cluster.folder("terminal");
    // Boot first, so that no later step waits for it.
    cluster.sh(&folder, "true").ok();
    let tow = towline_end_to_end::cluster::bin_dir().join("tow");
    let tow = tow.to_str().unwrap();
    let terminal = Terminal::start(&cluster.tow_command(&folder, ["x"]), &folder, 100, 30);
    // Type only at the prompt: input typed while a command exits still goes to that command.
    terminal.line(&format!("{tow} run -t -- stty size; echo left-1"));
    terminal.wait("30 100", SHORT);
    terminal.wait("\nleft-1", SHORT);
    resize(&terminal, tow);
    ctrl_c(&terminal, tow);
    detach(&terminal, tow, &cluster, &folder);
}

fn resize(terminal: &Terminal, tow: &str) {
    terminal.line(&format!(
        "{tow} run -t -- sh -c 'trap \"stty size\" WINCH; echo wait-ing; while :; do sleep 0.2; done'; echo left-2"
    ));
    terminal.wait("\nwait-ing", SHORT);
    terminal.resize(91, 27);
    terminal.wait("27 91", SHORT);
    terminal.key("C-c");
    // As with a local command, the shell continues on the line of the echoed key.
    terminal.wait("^Cleft-2", SHORT);
}

fn ctrl_c(terminal: &Terminal, tow: &str) {
    terminal.line(&format!("{tow} run -- sleep 100; echo code=$?"));
    std::thread::sleep(Duration::from_secs(3));
    terminal.key("C-c");
    terminal.wait("code=130", SHORT);
}

fn detach(terminal: &Terminal, tow: &str, cluster: &Cluster, folder: &Path) {
    terminal.line(&format!("{tow} run -t -- sh -c 'echo on-air; sleep 2; echo done > left'; echo"));
    terminal.wait("\non-air", SHORT);
    terminal.key("C-p");
    terminal.key("C-q");
    // The detached command keeps running, and the next barrier syncs its output file.
    wait_for("the detached command's output file", BOOT, || {
        cluster.sh(folder, "true").ok();
        folder.join("left").exists().then_some(())
    });
}

#[test]
fn kill_of_each_component_is_survived_or_reported() {
    let cluster =
        or_skip!(Cluster::up_without_ready_guests().and_then(Cluster::on_busybox_unless_long));
    let folder = cluster.folder("killed");
    let name =
        cluster.tow_in(&folder, ["run", "-d", "--", "sleep", "1000"]).finish(BOOT).ok().out();

    // Kill the node agent: a running exec continues.
    let through = cluster.tow(["exec", &name, "--", "sh", "-c", "echo a; sleep 4; echo b; exit 5"]);
    std::thread::sleep(Duration::from_secs(1));
    cluster.process(&["towline-node-agent", "--config"]).kill();
    assert_eq!(through.finish(BOOT).expect(5).out(), "a\nb");

    // Kill the control plane: running commands are unaffected.
    let through = cluster.tow(["exec", &name, "--", "sh", "-c", "sleep 3; echo still"]);
    std::thread::sleep(Duration::from_millis(500));
    cluster.process(&["towline-control-plane", "--config"]).kill();
    assert_eq!(through.finish(BOOT).ok().out(), "still");
    assert_eq!(exec(&cluster, &name, "echo after"), "after");

    // Kill `tow`: the command keeps running.
    let gone = cluster.tow(["exec", &name, "--", "sh", "-c", "sleep 2; echo made > /tmp/made"]);
    std::thread::sleep(Duration::from_millis(1500));
    let pid = gone.pid();
    let process = cluster.processes().into_iter().find(|p| p.pid == pid).expect("tow runs");
    process.kill();
    gone.finish(SHORT).expect(137);
    wait_for("the abandoned command's output file", SHORT, || {
        let shown = cluster.tow(["exec", &name, "--", "cat", "/tmp/made"]).finish(SHORT);
        (shown.out() == "made").then_some(())
    });

    // Kill the supervisor: the next `tow` replaces it, and sandboxes keep running.
    cluster.process(&["tow up"]).kill();
    assert_eq!(exec(&cluster, &name, "echo replaced"), "replaced");

    // Kill QEMU: `tow` reports it, with a hint.
    let cut = cluster.tow(["exec", &name, "--", "sleep", "1000"]);
    std::thread::sleep(Duration::from_secs(1));
    cluster.process(&["qemu-system"]).kill();
    let done = cut.finish(SHORT).expect(125);
    assert!(done.err().contains("hint:"), "{}", done.err());
    wait_for("the sandbox to be reported stopped", SHORT, || {
        (cluster.inspect(&name)["phase"] == "stopped").then_some(())
    });
    let reason = cluster.inspect(&name)["reason"].to_string();
    assert!(reason.contains("QEMU"), "{reason}");
    assert_eq!(cluster.sh(&folder, "echo up again").ok().out(), "up again");

    // Kill `tow` again: attaching by exec id gives the remaining output and the exit code.
    let script = "echo begun; until [ -e /tmp/go ]; do sleep 0.1; done; echo went on; exit 4";
    let lost = cluster.tow(["exec", &name, "--", "sh", "-c", script]);
    let id = wait_for("the command's id", SHORT, || {
        let why = cluster.json(["why", "--json", &name]);
        Some(why.first()?["kept_by"]["running"][0]["id"].as_str()?.to_owned())
    });
    let pid = lost.pid();
    cluster.processes().into_iter().find(|p| p.pid == pid).expect("tow runs").kill();
    lost.finish(SHORT).expect(137);
    let attached = cluster.tow(["attach", &name, "--exec", &id]);
    exec(&cluster, &name, "touch /tmp/go");
    assert!(attached.finish(SHORT).expect(4).out().ends_with("went on"));
}
