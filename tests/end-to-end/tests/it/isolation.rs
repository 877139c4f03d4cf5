//! A sandbox's life cycle through `tow` under each kind of isolation: files, ports, egress, pause,
//! fork, stop, start and kills. Driver-level checks are in the node agent's conformance suite.
#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "helpers panic to fail a test, and print the driver"
)]

use std::io::Read;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;
use towline_end_to_end::busybox::{Busybox, create};
use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::form::{is_long, short_or_long};
use towline_end_to_end::http::{SERVER, get};
use towline_end_to_end::random::kills;
use towline_end_to_end::run::wait_for;
use towline_end_to_end::{Cluster, Finished, or_skip, skipped};

/// A kind of isolation.
struct Kind {
    name: &'static str,
    own_kernel: bool,
}

/// For each driver, a substring of the command line of a sandbox's process.
const PROCESSES: [(&str, &str); 3] = [
    ("qemu", "qemu-system"),
    ("cloud-hypervisor", "cloud-hypervisor --api-socket"),
    ("process", "towline-process-sandbox"),
];

/// A Perl script that counts in `/var/tmp/tick`. It starts no processes, because in a nested VM that takes
/// so much of the one emulated CPU that the node misses its heartbeats.
const TICKS: &str = r#"
for (my $tick = 1; ; $tick++) {
    open(TICK, ">", "/var/tmp/next-tick") or die $!;
    print TICK "$tick\n";
    close(TICK) and rename("/var/tmp/next-tick", "/var/tmp/tick") or die $!;
    select(undef, undef, undef, 0.5);
}
"#;

/// A Perl script that blocks until its sandbox is forked, and records the notification.
const WAITS_FOR_FORK: &str = r#"
# inotify_init, inotify_add_watch and read on x86-64.
my ($path, $event) = ("/run/towline/fork", "\0" x 4096);
my $fd = syscall(253);
syscall(254, $fd, $path, 0x404) >= 0 or die $!;
open(WAITING, ">", "/var/tmp/waiting") and close(WAITING) or die $!;
1 while syscall(0, $fd, $event, 4096) < 0;
open(FORK, "<", $path) and open(WOKE, ">", "/var/tmp/woke") or die $!;
print WOKE <FORK>;
close(WOKE);
"#;

/// Prints values that must differ between any two sandboxes, one per line.
const UNIQUE_VALUES: &str = "
cat /proc/sys/kernel/random/uuid
head -c 1048576 /dev/urandom | sha256sum
cat /etc/machine-id
echo name $(uname -n)
cat /etc/hostname
";
/// Newly generated keys, where the image has the tools.
const KEYS: &str = "\
! type openssl > /dev/null || openssl genpkey -algorithm ed25519 | sed -n 2p
! type ssh-keygen > /dev/null || { rm -f /var/tmp/k*; ssh-keygen -q -t ed25519 -N '' -f /var/tmp/k; cut -d' ' -f2 /var/tmp/k.pub; }
";

#[test]
fn vm_sandbox_lifecycle() {
    check_lifecycle(Kind { name: "vm", own_kernel: true });
}

#[test]
fn process_sandbox_lifecycle() {
    if !rustix::process::geteuid().is_root() {
        skipped!("the `process` driver needs root");
    }
    check_lifecycle(Kind { name: "process", own_kernel: false });
}

/// A sandbox with an unresponsive guest agent is reported as `unknown` and left alone.
#[test]
fn sandbox_is_unknown_while_its_guest_agent_hangs() {
    let cluster = or_skip!(Cluster::prepare_for_processes());
    let busybox = or_skip!(Busybox::find());
    cluster.configure_node("guest_ping_s = 1\n");
    cluster.tow(["up", "--detach"]).finish(BOOT).ok();
    busybox.import(&cluster);
    create(&cluster, "it", &[]).unwrap();
    let guest_agent = cluster.process(&["towline-process-sandbox"]);
    let until = |phase: &str| {
        wait_for(&format!("the sandbox to be {phase}"), BOOT, || {
            // The change takes a few pings, and each poll starts a process.
            std::thread::sleep(Duration::from_secs(1));
            Some(cluster.inspect("it")).filter(|shown| shown["phase"] == phase)
        })
    };
    guest_agent.signal(Signal::STOP);
    let shown = until("unknown");
    assert!(shown["reason"].as_str().unwrap().contains("guest"), "{shown}");
    let all = cluster.tow(["ls"]).finish(SHORT).ok().out();
    assert!(all.contains("unreachable"), "{all}");
    guest_agent.signal(Signal::CONT);
    until("running");
    assert!(guest_agent.alive(), "the guest agent was not restarted");
    let exec = ["exec", "--no-sync", "it", "--", "sh", "-c", "echo back"];
    assert_eq!(cluster.tow(exec).finish(BOOT).ok().out(), "back");
}

fn check_lifecycle(kind: Kind) {
    let mut cluster = or_skip!(Cluster::prepare()).allowing(kind.name);
    cluster.configure_node("ready_guests = 0\n");
    cluster.tow(["up", "--detach"]).finish(BOOT).ok();
    if !is_long() {
        let tools = ["/usr/bin/bash", "/usr/bin/perl"];
        if let Err(why) = Busybox::find().and_then(|it| it.import_with(&cluster, "base:1", &tools))
        {
            skipped!("{why}");
        }
        cluster.set("TOWLINE_IMAGE", "base:1");
    }
    let folder = cluster.folder(kind.name);
    std::fs::write(folder.join("hello"), "hello").unwrap();
    let memory = "1GiB";
    let mut sandbox = Sandbox { cluster: &cluster, kind, folder, memory, process: "" };
    sandbox.check_identity();
    sandbox.check_files();
    sandbox.check_ports();
    sandbox.check_egress();
    sandbox.check_node_agent_killed();
    sandbox.check_pause();
    sandbox.check_fork();
    sandbox.check_stop_and_start();
    sandbox.check_killed();
    sandbox.check_removed();
}

struct Sandbox<'c> {
    cluster: &'c Cluster,
    kind: Kind,
    folder: PathBuf,
    memory: &'static str,
    /// A substring of the command line of the sandbox's process.
    process: &'static str,
}

impl Sandbox<'_> {
    fn run(&self, script: &str) -> Finished {
        // Small enough to fit beside two forks on a small machine.
        let run = ["run", "--name", "it", "--isolation", self.kind.name, "--memory", self.memory];
        let command = ["--disk", "4GiB", "--", "sh", "-c", script];
        self.cluster.tow_in(&self.folder, run.into_iter().chain(command)).finish(BOOT)
    }

    fn inspect(&self) -> Value {
        self.cluster.inspect("it")
    }

    fn check_identity(&mut self) {
        let boot = "/proc/sys/kernel/random/boot_id";
        let done = self
            .run(&format!("mkdir -p /var/tmp; pwd; cat {boot}; id -un; echo err >&2; exit 7"))
            .expect(7);
        let out = done.out();
        let lines: Vec<_> = out.lines().collect();
        assert_eq!(Path::new(lines[0]), self.folder.canonicalize().unwrap());
        let here = std::fs::read_to_string(boot).unwrap();
        assert_eq!(lines[1] != here.trim(), self.kind.own_kernel, "{out}");
        let shown = self.inspect();
        assert!(shown["isolation"].as_str().unwrap().starts_with(self.kind.name), "{shown}");
        let driver = shown["driver"].as_str().unwrap();
        println!("driver: {driver}");
        self.process = PROCESSES.iter().find(|(name, _)| *name == driver).unwrap().1;
        let all = self.cluster.tow(["ls"]).finish(SHORT).ok().out();
        assert!(all.contains(self.kind.name), "{all}");
        let other = if self.kind.own_kernel { "process" } else { "vm" };
        let run = ["run", "--name", "it", "--isolation", other, "--", "true"];
        let refused = self.cluster.tow_in(&self.folder, run).finish(SHORT);
        assert_eq!(refused.code, 125, "a different isolation is refused: {}", refused.err());
    }

    /// Checks that files arrive before the command starts and return before `tow` exits.
    fn check_files(&self) {
        let at = |name: &str| self.folder.join(name);
        std::fs::create_dir(at("tree")).unwrap();
        std::fs::write(at("tree/from-here"), vec![7; 3_000_000]).unwrap();
        std::os::unix::fs::symlink("from-here", at("tree/link")).unwrap();
        let script = "cmp tree/from-here tree/link && stat -c %s tree/from-here && \
                      mkdir out && head -c 2000000 tree/from-here > out/from-there && \
                      ln -s from-there out/link && rm tree/link";
        assert_eq!(self.run(script).ok().out(), "3000000");
        assert_eq!(std::fs::read(at("out/from-there")).unwrap(), vec![7; 2_000_000]);
        assert_eq!(std::fs::read_link(at("out/link")).unwrap(), Path::new("from-there"));
        assert!(!at("tree/link").is_symlink(), "a deletion in the sandbox is synced");
    }

    fn check_ports(&self) {
        let httpd = ["busybox", "httpd", "-f", "-p", "8080", "-h", self.folder.to_str().unwrap()];
        let server = short_or_long(&httpd[..], &SERVER[..]);
        let serve = ["exec", "--no-sync", "-d", "it", "--"].iter().chain(server);
        self.cluster.tow_in(&self.folder, serve).finish(SHORT).ok();
        let published = self.cluster.json(["ports", "--json", "it", "--publish", "8080"]);
        let port = published.iter().find_map(|port| port["published"][0]["host_port"].as_u64());
        let port = port.unwrap_or_else(|| panic!("{published:?}"));
        for host in ["127.0.0.1", "[::1]"] {
            if TcpListener::bind(format!("{host}:0")).is_err() {
                continue;
            }
            let address = format!("{host}:{port}");
            wait_for("the server in the sandbox", SHORT, || {
                get(&address, "/hello").filter(|body| body == b"hello")
            });
        }
    }

    /// Checks that no connection reaches the node's loopback, and that `tow why` names the blocking
    /// rule.
    fn check_egress(&self) {
        if !towline_test_support::is_offline() {
            return;
        }
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let received = Arc::new(AtomicU64::new(0));
        let counts = Arc::clone(&received);
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let read = stream.unwrap().read(&mut [0; 64]).unwrap_or(0);
                counts.fetch_add(1 + read as u64, Ordering::SeqCst);
            }
        });
        // The guest has its own loopback, so these use other notations for the node's.
        let script = format!(
            "for to in 0.0.0.0 ::ffff:127.0.0.1 10.1.2.3 169.254.169.254; do \
             timeout 20 bash -c \"echo x > /dev/tcp/$to/{port}\" 2>&1 | tail -n 1; done"
        );
        let output = self.run(&script).out();
        assert_eq!(output.matches("refused").count(), 4, "{output}");
        assert_eq!(received.load(Ordering::SeqCst), 0);
        let why = self.cluster.json(["why", "--json", "it"]).remove(0);
        let blocked = why["blocked"].as_array().unwrap();
        for (target, rule) in
            [("10.1.2.3", "private 10.0.0.0/8"), ("169.254.169.254", "metadata 169.254.169.254/32")]
        {
            let named = |one: &Value| one["target"] == target && one["rule"] == rule;
            assert!(blocked.iter().any(named), "{target}: {why}");
        }
    }

    /// Waits until a running command has created `path`.
    fn wait_for_file(&self, path: &str) {
        let look = ["exec", "--no-sync", "it", "--", "sh", "-c", "test -e $0", path];
        let there = || (self.cluster.tow(look).finish(SHORT).code == 0).then_some(());
        wait_for("the command to start", SHORT, there);
    }

    fn check_node_agent_killed(&self) {
        let count = "touch /var/tmp/counting; i=0; while [ $i -lt 30 ]; do echo line $i; i=$((i+1)); sleep 0.1; done";
        let exec = ["exec", "--no-sync", "it", "--", "sh", "-c", count];
        let running = self.cluster.tow(exec);
        self.wait_for_file("/var/tmp/counting");
        self.cluster.process(&["towline-node-agent", "--config"]).kill();
        let done = running.finish(BOOT).ok();
        let wanted: Vec<_> = (0..30).map(|number| format!("line {number}")).collect();
        assert_eq!(done.out(), wanted.join("\n"));
    }

    /// Checks that pause and resume preserve running commands and their attached clients.
    fn check_pause(&self) {
        let count = "touch /var/tmp/pausing; i=0; while [ $i -lt 20 ]; do echo line $i; \
                     i=$((i+1)); sleep 0.1; done";
        let exec = ["exec", "--no-sync", "it", "--", "sh", "-c", count];
        let running = self.cluster.tow(exec);
        self.wait_for_file("/var/tmp/pausing");
        self.cluster.tow(["pause", "it"]).finish(SHORT).ok();
        assert_eq!(self.inspect()["phase"], "paused");
        assert!(self.cluster.tow(["ls"]).finish(SHORT).ok().out().contains("paused"));
        let exec = ["exec", "--no-sync", "it", "--", "true"];
        let refused = self.cluster.tow(exec).finish(SHORT).expect(125);
        assert!(refused.err().contains("tow resume it"), "{}", refused.err());
        self.cluster.tow(["resume", "it"]).finish(SHORT).ok();
        let wanted: Vec<_> = (0..20).map(|number| format!("line {number}")).collect();
        assert_eq!(running.finish(BOOT).ok().out(), wanted.join("\n"));

        // A restarted node agent finds the sandbox paused, and corrects its clock on resume.
        self.cluster.tow(["pause", "it"]).finish(SHORT).ok();
        self.cluster.process(&["towline-node-agent", "--config"]).kill();
        let is = |phase: &str| (self.inspect()["phase"] == phase).then_some(());
        wait_for("the sandbox to be reported paused", SHORT, || is("paused"));
        self.cluster.tow(["resume", "it"]).finish(BOOT).ok();
        let seconds = || std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
        let before = seconds();
        let there: u64 = self.exec("it", "date +%s").parse().unwrap();
        assert!((before.saturating_sub(2)..=seconds() + 2).contains(&there), "{there} {before}");

        // `tow run` resumes a paused sandbox.
        self.cluster.tow(["pause", "it"]).finish(SHORT).ok();
        assert_eq!(self.run("echo resumed").ok().out(), "resumed");
    }

    fn exec(&self, name: &str, script: &str) -> String {
        let exec = ["exec", "--no-sync", name, "--", "sh", "-c", script];
        self.cluster.tow(exec).finish(BOOT).ok().out()
    }

    /// Checks that forks continue from the source's state, have their own identity from the start,
    /// and share nothing with the source afterwards.
    fn check_fork(&self) {
        if !self.kind.own_kernel {
            let refused = self.cluster.tow(["fork", "it"]).finish(SHORT);
            assert_ne!(refused.code, 0);
            assert!(refused.err().contains("process"), "{}", refused.err());
            return;
        }
        for argv in [["perl", "-e", TICKS], ["perl", "-e", WAITS_FOR_FORK]] {
            let exec = ["exec", "--no-sync", "-d", "it", "--"].into_iter().chain(argv);
            self.cluster.tow(exec.collect::<Vec<_>>()).finish(SHORT).ok();
        }
        self.wait_for_file("/var/tmp/tick");
        self.wait_for_file("/var/tmp/waiting");
        let before: u64 = self.exec("it", "cat /var/tmp/tick").parse().unwrap();
        let fork = ["fork", "it", "-n", "2", "--name", "copy"];
        let made = self.cluster.tow(fork).finish(BOOT).ok();
        assert_eq!(made.out(), "copy-1\ncopy-2");
        let all = ["it", "copy-1", "copy-2"];
        for name in all {
            wait_for("the workload to resume", SHORT, || {
                let now: u64 = self.exec(name, "cat /var/tmp/tick").parse().unwrap();
                (now > before).then_some(())
            });
        }
        let shown = self.cluster.inspect("copy-1");
        assert_eq!(
            (&shown["start"], &shown["forked_from"]),
            (&"fork".into(), &self.inspect()["id"])
        );
        // Random values and host names differ.
        let values = all.map(|name| self.exec(name, &format!("{UNIQUE_VALUES}{KEYS}")));
        println!("{values:#?}");
        for (one, other) in [(0, 1), (0, 2), (1, 2)] {
            for (a, b) in values[one].lines().zip(values[other].lines()) {
                assert_ne!(a, b, "{} and {} share a value", all[one], all[other]);
            }
        }
        assert!(
            values[1].lines().count() >= 5 && values[1].contains("name copy-1"),
            "{}",
            values[1]
        );
        for name in ["copy-1", "copy-2"] {
            let notification = self.exec(name, "cat /var/tmp/woke; cat /run/towline/fork");
            let lines: Vec<_> = notification.lines().collect();
            let id = self.cluster.inspect(name)["id"].as_str().unwrap().to_owned();
            assert!(lines[0] == lines[1] && lines[0].ends_with(&id), "{notification}");
        }
        assert_eq!(self.exec("it", "ls /var/tmp/woke 2>/dev/null; cat /run/towline/fork"), "");
        // Each fork has its own disk and its own egress.
        self.exec("copy-1", "echo mine > /var/tmp/mine");
        assert!(self.exec("copy-2", "ls /var/tmp/mine 2>&1 || true").contains("No such"));
        if towline_test_support::is_offline() {
            let script = "bash -c 'echo x > /dev/tcp/10.1.2.3/80' 2>&1 | tail -n 1";
            assert!(self.exec("copy-1", script).contains("refused"));
        }
        self.cluster.tow(["stop", "copy-1"]).finish(BOOT).ok();
        self.cluster.tow(["start", "copy-1"]).finish(BOOT).ok();
        assert_eq!(self.exec("copy-1", "cat /var/tmp/mine"), "mine");
        assert_ne!(
            self.cluster.inspect("copy-1")["start"],
            "fork",
            "only the first start is a fork"
        );
        self.cluster.tow(["rm", "copy-1", "copy-2"]).finish(BOOT).ok();
        self.check_fork_killed();
        // The brackets keep the pattern from matching this shell.
        self.exec("it", "pkill -f 'next-[t]ick' || true");
    }

    /// Kills the node agent during a fork. The source must resume, and the fork must either run or
    /// fail.
    fn check_fork_killed(&self) {
        for (round, pause_ms) in [150, 1500, 0, 600].into_iter().take(kills(1) as usize).enumerate()
        {
            let name = format!("late-{round}");
            let fork = self.cluster.tow(["fork", "it", "--name", name.as_str()]);
            std::thread::sleep(std::time::Duration::from_millis(pause_ms));
            self.cluster.process(&["towline-node-agent", "--config"]).kill();
            let done = fork.finish(BOOT);
            let phase = self.cluster.inspect(&name)["phase"].clone();
            println!("killed after {pause_ms} ms: {} {phase} {}", done.code, done.err());
            if done.code == 0 {
                assert_eq!(self.exec(&name, "cat /etc/hostname"), name);
            } else {
                assert_eq!(phase, "failed", "{}", done.err());
            }
            let before: u64 = self.exec("it", "cat /var/tmp/tick").parse().unwrap();
            wait_for("the source to resume", SHORT, || {
                let now: u64 = self.exec("it", "cat /var/tmp/tick").parse().unwrap();
                (now > before).then_some(())
            });
            self.cluster.tow(["rm", name.as_str()]).finish(BOOT).ok();
        }
    }

    fn check_stop_and_start(&mut self) {
        self.run("echo kept > /var/tmp/kept").ok();
        let process = self.cluster.process(&[self.process]);
        self.cluster.tow(["stop", "it"]).finish(BOOT).ok();
        wait_for("the process to exit", SHORT, || (!process.alive()).then_some(()));
        assert_eq!(self.inspect()["phase"], "stopped");
        let (memory, mib) = short_or_long(("256m", 256u64), ("768m", 768));
        let resize = ["resize", "it", "--cpus", "1", "--memory", memory];
        self.cluster.tow(resize).finish(SHORT).ok();
        self.cluster.tow(["start", "it"]).finish(BOOT).ok();
        assert_eq!(self.inspect()["shape"]["memory_mib"], mib);
        self.memory = memory;
        let sizes = "cat /var/tmp/kept; grep -c ^processor /proc/cpuinfo; \
                     sed -n 's/^MemTotal: *\\([0-9]*\\) kB/\\1/p' /proc/meminfo";
        let output = self.run(sizes).ok().out();
        let lines: Vec<&str> = output.lines().collect();
        assert_eq!(lines[0], "kept");
        if self.kind.own_kernel {
            assert_eq!(lines[1], "1", "{output}");
            let kib: u64 = lines[2].parse().unwrap();
            assert!(kib < mib << 10 && kib > (mib - 168) << 10, "{output}");
        }

        // Off a terminal, nobody can agree to the end of this process.
        let job = ["exec", "--no-sync", "--detach", "it", "--", "sleep", "1000"];
        self.cluster.tow(job).finish(SHORT).ok();
        let resize = ["resize", "it", "--memory", "512m"];
        let running = self.cluster.tow(resize).finish(SHORT).expect(1);
        assert!(running.err().contains("`tow stop it`"), "{}", running.err());
    }

    fn check_killed(&self) {
        let exec = ["exec", "--no-sync", "it", "--", "sh", "-c", "touch /var/tmp/on; sleep 1000"];
        let running = self.cluster.tow(exec);
        self.wait_for_file("/var/tmp/on");
        self.cluster.process(&[self.process]).kill();
        let done = running.finish(SHORT).expect(125);
        for output in ["stopped", "tow start it"] {
            assert!(done.err().contains(output), "{output} is not in: {}", done.err());
        }
        self.cluster.tow(["start", "it"]).finish(BOOT).ok();
        assert_eq!(self.run("cat /var/tmp/kept").ok().out(), "kept");
    }

    fn check_removed(&self) {
        self.cluster.tow(["rm", "it"]).finish(BOOT).ok();
        let gone = || self.cluster.find(&[self.process]).is_none();
        wait_for("the process to exit", SHORT, || gone().then_some(()));
        let root = self.cluster.root().display().to_string();
        wait_for("the mounts to be released", SHORT, || {
            let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
            (!mounts.contains(&format!("{root}/data/towline/node/sandboxes"))).then_some(())
        });
    }
}
