//! Docker's commands and flags, and files as people save them.

use std::fs;
use std::path::Path;

use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::run::{Finished, wait_for};
use towline_end_to_end::{Cluster, or_skip};

/// Prints a line for each signal, and a last one when it is stopped.
const SERVER: &str = "trap 'echo reloaded' HUP; trap 'echo bye; exit' TERM; \
                      echo one; echo two; echo warned >&2; while :; do sleep 1000 & wait; done";

fn tow(cluster: &Cluster, line: &str) -> Finished {
    cluster.tow(line.split(' ')).finish(BOOT)
}

fn wait_for_log(cluster: &Cluster, expected: &str) {
    wait_for(expected, SHORT, || (tow(cluster, "logs web").ok().out() == expected).then_some(()));
}

#[test]
fn logs_top_stats_and_kill_work_as_in_docker() {
    let cluster = or_skip!(Cluster::up_without_vms().and_then(Cluster::on_busybox));
    let run = "run -d --no-sync --name web --network none --memory 0.25g sh -c".split(' ');
    cluster.tow(run.clone().chain([SERVER])).finish(BOOT).ok();
    let web = cluster.inspect("web");
    assert_eq!((&web["policy"], &web["shape"]["memory_mib"]), (&"none".into(), &256.into()));
    assert!(tow(&cluster, "inspect web").ok().out().contains("memory: 256 MiB"));
    assert_eq!(tow(&cluster, "images --json").ok().out(), tow(&cluster, "image ls --json").out());

    wait_for_log(&cluster, "one\ntwo");
    processes_are_measured(&cluster);
    tow(&cluster, "kill --signal hup web").ok();
    wait_for_log(&cluster, "one\ntwo\nreloaded");
    assert_eq!(tow(&cluster, "logs --tail 1 web").ok().out(), "reloaded");
    let stamped = tow(&cluster, "logs -t -n 1 web").ok().out();
    let since = format!("logs --since {} web", stamped.split(' ').next().unwrap());
    assert_eq!(tow(&cluster, &since).ok().out(), "reloaded");

    // The output of the shutdown reaches a follower, and stays after a restart.
    let follower = cluster.tow(["logs", "-f", "--since", "1h", "web"]);
    tow(&cluster, "stop web").ok();
    let all = "one\ntwo\nreloaded\nbye";
    assert_eq!(follower.finish(SHORT).ok().out(), all);
    let stopped = tow(&cluster, "logs web").ok();
    assert_eq!((stopped.out(), stopped.err()), (all.into(), "warned\n".into()));
    assert_eq!(tow(&cluster, &since).ok().out(), "reloaded\nbye");
    assert_eq!(tow(&cluster, "ps -q").ok().out(), "");
    assert_eq!(tow(&cluster, "ps -aq").ok().out(), "web");
    assert!(tow(&cluster, "top web").expect(1).err().contains("tow start web"));
    tow(&cluster, "start web").ok();
    assert_eq!(tow(&cluster, "logs web").ok().out(), all);
    assert!(tow(&cluster, "kill -s HUP web").expect(1).err().contains("no main command"));

    // `kill` gives the command no chance to say goodbye, and the stored log is bounded.
    let flood = format!("busybox seq 400000; {SERVER}");
    cluster.tow(run.chain([flood.as_str()])).finish(BOOT).ok();
    wait_for("the whole output", SHORT, || {
        tow(&cluster, "logs web").ok().out().ends_with("two").then_some(())
    });
    assert!(tow(&cluster, "logs web").ok().out().starts_with("1\n2\n"));
    assert_eq!(tow(&cluster, "kill missing web").expect(1).out(), "web");
    assert_eq!(cluster.inspect("web")["phase"], "stopped");
    let killed = tow(&cluster, "logs web").ok();
    assert!(killed.out().ends_with("400000\none\ntwo") && killed.stdout.len() <= 1 << 20);
    assert!(killed.err().contains("only the newest 1 MiB"), "{}", killed.err());
}

fn processes_are_measured(cluster: &Cluster) {
    let listed = wait_for("both processes", SHORT, || {
        let listed = cluster.json(["top", "--json", "web"]);
        (listed.len() == 2 && listed[1]["argv"][0] == "sleep").then_some(listed)
    });
    assert_eq!((&listed[0]["user"], &listed[0]["parent_pid"]), (&"root".into(), &0.into()));
    assert_eq!(listed[1]["parent_pid"], listed[0]["pid"]);
    let seen = tow(cluster, &format!("exec web cat /proc/{}/cmdline", listed[1]["pid"])).ok();
    assert_eq!(seen.stdout, b"sleep\x001000\0");
    let stats = cluster.json(["stats", "--json"]).remove(0);
    assert_eq!((&stats["sandbox"], &stats["pids"]), (&"web".into(), &2.into()));
    let number = |key: &str| stats[key].as_u64().unwrap();
    assert!((1..number("memory_limit_bytes")).contains(&number("memory_bytes")), "{stats}");
    assert!(number("cpu_us") > 0 && stats["cpu_percent"].is_number(), "{stats}");
}

fn write_utf16(path: &Path, text: &str) {
    let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    fs::write(path, text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()).unwrap();
}

#[test]
fn files_are_read_as_people_save_them() {
    let cluster = or_skip!(Cluster::up_without_vms().and_then(Cluster::on_busybox));
    let folder = cluster.folder("windows");
    let config = "ports = [18471]\n[shape]\nmemory = \"0.5GiB\"\n[env]\nCI = true\nPY = 3.10\n";
    write_utf16(&folder.join("towline.toml"), config);
    write_utf16(&folder.join(".towignore"), "private/\n./notes\n");
    fs::create_dir(folder.join("private")).unwrap();
    fs::write(folder.join("private/key"), "").unwrap();
    fs::write(folder.join("vars"), "\u{feff}export A=1\r\nB = 2\r\nC=\"hunter 2\"\r\n").unwrap();
    let run = |flag| {
        let script = "echo $CI $PY $A $B $C priv*";
        cluster.tow_in(&folder, ["run", "--name", "w", flag, "vars", "sh", "-c", script])
    };

    let literal = run("--env-file").finish(BOOT).ok();
    assert_eq!(literal.out(), "true 3.10 1 2 \"hunter 2\" priv*");
    let warnings = literal.err();
    for words in ["`vars`: line 3", "--dotenv", ".towignore:2: `./notes` can never match"] {
        assert!(warnings.contains(words), "{words} is not in: {warnings}");
    }
    assert!(!warnings.contains("hunter"), "{warnings}");
    assert_eq!(cluster.inspect("w")["shape"]["memory_mib"], 512);

    write_utf16(&folder.join(".towignore"), "private/\n/notes\n");
    let dotenv = run("--dotenv").finish(BOOT).ok();
    assert_eq!(dotenv.out(), "true 3.10 1 2 hunter 2 priv*");
    assert!(!dotenv.err().contains("warning"), "{}", dotenv.err());
    assert_eq!(tow(&cluster, "logs w").ok().out(), dotenv.out(), "a foreground command is logged");
}
