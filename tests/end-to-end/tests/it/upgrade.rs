//! Rolling upgrade of members and node agents from an older commit, with a rollback, while
//! sandboxes run and more are created. Nothing is lost, and new features are refused until every
//! member is upgraded.
#![allow(clippy::unwrap_used, reason = "helpers of tests")]
#![expect(clippy::print_stdout, reason = "prints progress")]

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use towline_end_to_end::busybox::{Busybox, create};
use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::run::{StopOnDrop, wait_for};
use towline_end_to_end::{Fleet, skipped};

const MEMBERS: [&str; 3] = ["m1", "m2", "m3"];
const NODES: [&str; 2] = ["n1", "n2"];

#[test]
fn a_cluster_is_upgraded_and_back_under_load() {
    let Some(old) = std::env::var_os("TOWLINE_OLD_BIN_DIR").map(PathBuf::from) else {
        skipped!("TOWLINE_OLD_BIN_DIR names no older binaries: make test-upgrade builds them");
    };
    let busybox = match Busybox::find() {
        Ok(busybox) => busybox,
        Err(why) => skipped!("{why}"),
    };
    let fleet = match Fleet::on_lan_with_build(Some(&old), &MEMBERS, &NODES) {
        Ok(fleet) => fleet,
        Err(why) => skipped!("{why}"),
    };
    let laptop = &fleet.laptop;
    busybox.import(laptop);
    create(laptop, "kept", &[]).unwrap();
    let exec = |script: &str| {
        let exec = ["exec", "--no-sync", "kept", "--", "sh", "-c", script];
        laptop.tow(exec).finish(BOOT).ok().out()
    };
    exec("echo work > /kept; exec sleep 100000 > /dev/null 2>&1 &");
    fleet.log_in("ops", "operator");
    // A user's image name belongs to a project, which the older build cannot store.
    let tag = || laptop.tow("--context fleet image tag base:1 mine:1".split(' ')).finish(SHORT);

    let (over, count) = (AtomicBool::new(false), AtomicUsize::new(0));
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
        let refused = tag().expect(1).err();
        assert!(refused.contains("version"), "{refused}");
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
    // All members support project images now.
    wait_for("project images to be accepted", SHORT, || (tag().code == 0).then_some(()));
    let images = laptop.json(["--context", "fleet", "image", "ls", "--json"]);
    let mut owners: Vec<_> =
        images.iter().map(|it| (it["name"].as_str(), it["project"].as_str())).collect();
    owners.sort_unstable();
    assert_eq!(owners, [(Some("base:1"), None), (Some("mine:1"), Some("default"))]);
}
