//! Rolling upgrade of members and node agents from an older commit, with a rollback, while
//! sandboxes run and more are created. Nothing is lost, and new features are refused until every
//! member is upgraded. Clients and guest agents of either version work with both.
#![allow(clippy::unwrap_used, reason = "helpers of tests")]
#![expect(clippy::print_stdout, reason = "prints progress")]

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use towline_end_to_end::busybox::{Busybox, SMALL, create};
use towline_end_to_end::cluster::{BOOT, SHORT, bin_dir};
use towline_end_to_end::lan::Lan;
use towline_end_to_end::run::{StopOnDrop, wait_for};
use towline_end_to_end::{Cluster, Fleet, Running, or_skip, skipped};

const MEMBERS: [&str; 3] = ["m1", "m2", "m3"];
const NODES: [&str; 2] = ["n1", "n2"];

/// Returns whether the binaries in a directory are of a release before 0.4.0.
fn is_before_0_4(binaries: &std::path::Path) -> bool {
    let output =
        std::process::Command::new(binaries.join("tow")).arg("--version").output().unwrap();
    let version = String::from_utf8_lossy(&output.stdout);
    ["tow 0.1.", "tow 0.2.", "tow 0.3."].iter().any(|old| version.starts_with(old))
}

#[test]
fn a_cluster_is_upgraded_and_back_under_load() {
    let Some(old) = std::env::var_os("TOWLINE_OLD_BIN_DIR").map(PathBuf::from) else {
        skipped!("TOWLINE_OLD_BIN_DIR names no older binaries: make test-upgrade builds them");
    };
    let busybox = or_skip!(Busybox::find());
    let fleet = or_skip!(Fleet::on_lan_with_build(Some(&old), &MEMBERS, &NODES));
    let laptop = &fleet.laptop;
    busybox.import(laptop);
    create(laptop, "kept", &[]).unwrap();
    let exec = |script: &str| {
        let exec = ["exec", "--no-sync", "kept", "--", "sh", "-c", script];
        laptop.tow(exec).finish(BOOT).ok().out()
    };
    exec("echo work > /kept; exec sleep 100000 > /dev/null 2>&1 &");
    fleet.log_in("ops", "operator");
    // No release before 0.4.0 can store the command with which a sandbox follows its folder.
    let folder = laptop.folder("before");
    let flags = SMALL.iter().copied().filter(|flag| *flag != "--no-sync");
    laptop
        .tow_in(&folder, ["create", "--name", "bound"].into_iter().chain(flags))
        .finish(BOOT)
        .ok();
    let renamed = folder.with_file_name("after");
    std::fs::rename(&folder, &renamed).unwrap();
    let follow = || laptop.tow_in(&renamed, ["inspect", "."]).finish(SHORT);

    let over = AtomicBool::new(false);
    let count = AtomicUsize::new(0);
    let made = std::thread::scope(|scope| {
        let over = StopOnDrop(&over);
        let load = scope.spawn(|| {
            let mut made = Vec::new();
            for number in 0.. {
                if over.0.load(Ordering::Relaxed) {
                    break;
                }
                let name = format!("made-{number}");
                match create(laptop, &name, &[]) {
                    Ok(()) => {
                        count.fetch_add(1, Ordering::Relaxed);
                        made.push(name);
                    }
                    Err(why) => println!("{name}: {why}"),
                }
                if made.len() > 8 {
                    let gone = made.remove(0);
                    laptop.tow(["rm", "--force", &gone]).finish(BOOT).ok();
                }
            }
            made
        });
        let replace = |name: &str, build: Option<&PathBuf>| {
            println!(
                "{name} now runs the {} build",
                if build.is_some() { "older" } else { "newer" }
            );
            fleet.kill(name);
            fleet.upgrade(name, build.map(PathBuf::as_path));
            if NODES.contains(&name) {
                fleet.start_node_agent(name);
                fleet.until_node_is(name, "ready");
            } else {
                fleet.start_member(name);
                fleet.until_caught_up(MEMBERS.len());
            }
            // The mixed-version cluster keeps working.
            let before = count.load(Ordering::Relaxed);
            wait_for("more sandboxes to be made", BOOT, || {
                (count.load(Ordering::Relaxed) > before + 1).then_some(())
            });
        };
        replace("m1", None);
        replace("m2", None);
        // A new leader refuses commands that the old member cannot apply.
        wait_for("a newer member to lead", SHORT, || {
            laptop.tow(["member", "transfer", "m1"]).finish(SHORT);
            (fleet.leader() == "m1").then_some(())
        });
        if is_before_0_4(&old) {
            let refused = follow().expect(1).err();
            assert!(refused.contains("version"), "{refused}");
        }
        replace("m3", None);
        // No new feature was used, so a rollback is possible.
        replace("m2", Some(&old));
        replace("m1", Some(&old));
        replace("m1", None);
        replace("m2", None);
        for node in NODES {
            replace(node, None);
        }
        over.0.store(true, Ordering::Relaxed);
        load.join().unwrap()
    });
    println!("{} sandboxes were made meanwhile", count.load(Ordering::Relaxed));
    for name in made.iter().map(String::as_str).chain(["kept"]) {
        wait_for(&format!("{name} to run"), BOOT, || {
            (laptop.inspect(name)["phase"] == "running").then_some(())
        });
    }
    assert_eq!(exec("cat /kept"), "work");
    wait_for("the new command to be accepted", SHORT, || (follow().code == 0).then_some(()));
    assert_eq!(laptop.inspect("bound")["folder"], renamed.to_str().unwrap());
}

#[test]
fn a_microvm_that_the_release_hibernated_wakes_with_its_memory() {
    let Some(old) = std::env::var_os("TOWLINE_OLD_BIN_DIR").map(PathBuf::from) else {
        skipped!("TOWLINE_OLD_BIN_DIR names no older binaries: make test-upgrade builds them");
    };
    let cluster = or_skip!(Cluster::prepare_in(&old)).with("TOWLINE_WARM", "off").with_own_images();
    if cluster.tow(["sleep", "--help"]).finish(SHORT).code != 0 {
        skipped!("this release has no sleep");
    }
    cluster.tow(["up", "--detach"]).finish(BOOT).ok();
    or_skip!(Busybox::find()).import(&cluster);
    let create =
        "create --no-sync --name sleeper --image base:1 --cpus 1 --memory 256m --disk 256m";
    cluster.tow(create.split(' ')).finish(BOOT).ok();
    cluster
        .tow(["exec", "sleeper", "--", "sh", "-c", "echo memory >/dev/shm/mark"])
        .finish(BOOT)
        .ok();
    cluster.tow(["sleep", "sleeper"]).finish(BOOT).ok();
    cluster.tow(["down"]).finish(BOOT).ok();

    let new = |line: &str| {
        let mut command = cluster.command(bin_dir().join("tow"), cluster.root());
        Running::start(command.args(line.split(' ')), None).finish(BOOT).ok().out()
    };
    new("start sleeper");
    assert_eq!(new("exec sleeper -- cat /dev/shm/mark"), "memory");
}

#[test]
fn an_old_client_works_with_each_mixture_of_servers() {
    use_each_mixture(true);
}

#[test]
fn a_new_client_works_with_each_mixture_of_servers() {
    use_each_mixture(false);
}

/// Upgrades a member and a node in both orders, and works in each state. The first sandbox keeps the
/// old guest agent throughout.
fn use_each_mixture(is_client_old: bool) {
    let Some(old) = std::env::var_os("TOWLINE_OLD_BIN_DIR").map(PathBuf::from) else {
        skipped!("TOWLINE_OLD_BIN_DIR names no older binaries: make test-upgrade builds them");
    };
    for order in [["m1", "n1"], ["n1", "m1"]] {
        let fleet = if is_client_old {
            let lan = Lan::new(&["laptop", "m1", "n1"]).unwrap();
            Fleet::on_given_lan(lan, Cluster::prepare_in(&old).unwrap(), &["m1"], &["n1"])
        } else {
            Fleet::on_lan_with_build(Some(&old), &["m1"], &["n1"]).unwrap()
        };
        Busybox::find().unwrap().import(&fleet.laptop);
        work(&fleet.laptop, "first", "old");
        for name in order {
            println!("{name} now runs the newer build");
            fleet.kill(name);
            fleet.upgrade(name, Some(&bin_dir()));
            if name == "m1" {
                fleet.start_member(name);
            } else {
                fleet.start_node_agent(name);
            }
            fleet.until_node_is("n1", "ready");
            work(&fleet.laptop, "first", name);
            work(&fleet.laptop, name, name);
            fleet.laptop.tow(["stop", name]).finish(BOOT).ok();
            work(&fleet.laptop, name, "restarted");
            fleet.laptop.tow(["rm", name]).finish(BOOT).ok();
        }
        fleet.laptop.tow(["rm", "first"]).finish(BOOT).ok();
    }
}

/// Runs a command in a sandbox that syncs with a repository. Files and branches must travel both ways.
fn work(laptop: &Cluster, sandbox: &str, step: &str) {
    let folder = laptop.folder(sandbox);
    let git = |script: &str| {
        let mut command = laptop.command("sh", &folder);
        Running::start(command.args(["-ec", script]), None).finish(SHORT).ok().out()
    };
    git(&format!(
        "git init -q -b main; echo {step} >up; git add -A
        git -c user.name=Test -c user.email=test@example.com commit -qm {step}"
    ));
    let flags = SMALL.iter().copied().filter(|flag| *flag != "--no-sync");
    let script =
        format!("cat up >down; cat .git/refs/heads/main >.git/refs/heads/at-{step}; exit 7");
    let run =
        ["run", "--name", sandbox].into_iter().chain(flags).chain(["--", "sh", "-c", &script]);
    laptop.tow_in(&folder, run).finish(BOOT).expect(7);
    assert_eq!(
        git(&format!("cat down; git log -1 --format=%s at-{step}")),
        format!("{step}\n{step}")
    );
    git("git fsck");
}

#[test]
fn an_old_client_ends_no_command_and_prunes_no_sleeper_by_surprise() {
    let Some(old) = std::env::var_os("TOWLINE_OLD_BIN_DIR").map(PathBuf::from) else {
        skipped!("TOWLINE_OLD_BIN_DIR names no older binaries: make test-upgrade builds them");
    };
    let fleet = or_skip!(Fleet::on_lan(&["m1"], &NODES));
    let laptop = &fleet.laptop;
    or_skip!(Busybox::find()).import(laptop);
    fleet.log_in("ops", "operator");
    let old_tow = |line: &str| {
        let mut command = laptop.command(old.join("tow"), laptop.root());
        Running::start(command.args(line.split(' ')), None).finish(BOOT)
    };
    create(laptop, "busy", &[]).unwrap();
    laptop.tow(["exec", "--no-sync", "-d", "busy", "--", "sleep", "99999"]).finish(BOOT).ok();
    // Later clients know how to wait for the command, so their drain is not refused.
    if is_before_0_4(&old) {
        let refusal = old_tow("node drain n1 n2 --stop-after 1h");
        assert!(refusal.code != 0 && refusal.err().contains("upgrade"), "{}", refusal.err());
    }
    assert!(laptop.tow(["top", "busy"]).finish(BOOT).ok().out().contains("99999"));

    laptop.tow(["project", "set", "default", "--default-idle", "2s"]).finish(SHORT).ok();
    create(laptop, "sleeper", &[]).unwrap();
    wait_for("the sleep", BOOT, || {
        (laptop.inspect("sleeper")["lifecycle"] == "asleep").then_some(())
    });
    old_tow("prune --force");
    assert_eq!(laptop.inspect("sleeper")["lifecycle"], "asleep");
}

#[test]
fn a_microvm_of_the_release_has_a_whole_checkpoint_or_none() {
    let Some(old) = std::env::var_os("TOWLINE_OLD_BIN_DIR").map(PathBuf::from) else {
        skipped!("TOWLINE_OLD_BIN_DIR names no older binaries: make test-upgrade builds them");
    };
    let fleet = or_skip!(Fleet::on_lan_with_build(Some(&old), &["m1"], &["n1"]));
    or_skip!(Busybox::find()).import(&fleet.laptop);
    let tow = |line: &str| fleet.laptop.tow(line.split(' ')).finish(BOOT);
    tow("create --no-sync --name old --image base:1 --cpus 1 --memory 256m --disk 256m").ok();
    for name in ["m1", "n1"] {
        fleet.kill(name);
        fleet.upgrade(name, None);
    }
    fleet.start_member("m1");
    fleet.start_node_agent("n1");
    wait_for("the sandbox", BOOT, || {
        (tow("exec old -- busybox cp /bin/sh /unflushed").code == 0).then_some(())
    });

    let taken = tow("checkpoint old --name safe");
    if taken.code != 0 {
        assert!(taken.err().contains("restart"), "{}", taken.err());
        tow("restart old").ok();
        tow("checkpoint old --name safe").ok();
    }
    tow("restore safe --discard").ok();
    tow("exec old -- busybox cmp /bin/sh /unflushed").ok();
}
