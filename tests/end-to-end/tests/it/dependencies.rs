//! With the local image, a project's virtualenv and the user's own programs work on the first run.
#![allow(clippy::unwrap_used, reason = "helpers of tests: a panic is the failure")]

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use towline_end_to_end::cluster::BOOT;
use towline_end_to_end::run::Running;
use towline_end_to_end::{Cluster, or_skip, skipped};

const PYTHON: &str = "/usr/bin/python3";

/// Creates a virtualenv with a module `answer`, and returns its `site-packages`.
fn virtualenv(cluster: &Cluster, path: &Path, answer: u32) -> PathBuf {
    let mut create = cluster.command(PYTHON, cluster.root());
    create.args(["-m", "venv", "--without-pip"]).arg(path);
    Running::start(&mut create, None).finish(BOOT).ok();
    let version = fs::read_dir(path.join("lib")).unwrap().next().unwrap().unwrap();
    let packages = version.path().join("site-packages");
    fs::write(packages.join("answer.py"), format!("print({answer})\n")).unwrap();
    packages
}

fn script(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, format!("#!/bin/sh\necho {text}\n")).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
}

#[test]
fn virtualenvs_and_own_programs_follow_each_command() {
    if !Path::new(PYTHON).exists() {
        skipped!("no Python: make test installs it");
    }
    let cluster = or_skip!(Cluster::up_without_vms());
    let home = cluster.home();
    let folder = cluster.folder("project");
    script(&home.join("bin/own"), "own");
    script(&home.join("bin/unread"), "old");
    script(&home.join("tools/linked"), "linked");
    fs::create_dir_all(home.join(".local/bin")).unwrap();
    symlink(home.join("tools/linked"), home.join(".local/bin/linked")).unwrap();
    fs::write(folder.join(".gitignore"), ".venv/\n").unwrap();
    let packages = virtualenv(&cluster, &folder.join(".venv"), 42);
    let tow = |active: Option<&Path>, words: &[&str]| {
        let mut command = cluster.tow_command(&folder, words);
        let mut path = format!("{}/bin:/usr/bin:/bin", home.display());
        if let Some(active) = active {
            path = format!("{}/bin:{path}", active.display());
            command.env("VIRTUAL_ENV", active);
        }
        Running::start(command.env("PATH", path), None).finish(BOOT)
    };
    let first = ["run", "--name", "box", "--", ".venv/bin/python", "-c", "import answer"];
    assert_eq!(tow(None, &first).ok().out(), "42");
    assert!(!packages.join("__pycache__").exists(), "nothing comes back");

    fs::write(packages.join("later.py"), "print('later')\n").unwrap();
    let later = ["exec", "box", "python", "-c", "import later"];
    assert_eq!(tow(Some(&folder.join(".venv")), &later).ok().out(), "later");
    let elsewhere = home.join("environments/other");
    virtualenv(&cluster, &elsewhere, 7);
    let answer = ["run", "--", "python", "-c", "import answer"];
    assert_eq!(tow(Some(&elsewhere), &answer).ok().out(), "7");
    let deactivated = ["run", "--", "sh", "-c", "own; linked; echo ${VIRTUAL_ENV:-none}"];
    assert_eq!(tow(None, &deactivated).ok().out(), "own\nlinked\nnone");

    script(&home.join("bin/newer"), "newer");
    assert_eq!(tow(None, &["run", "--", "newer"]).ok().out(), "newer");
    script(&home.join("bin/unread"), "rewritten");
    assert_eq!(tow(None, &["exec", "box", "unread"]).ok().out(), "rewritten");

    let without = ["run", "--rm", "--no-dependencies", "--", "sh", "-c", "newer; test -e .venv"];
    assert_eq!(tow(None, &without).expect(1).out(), "newer");
}

#[test]
fn with_an_oci_image_a_failure_names_the_line_to_add() {
    let cluster = or_skip!(Cluster::up_without_vms().and_then(Cluster::on_busybox));
    let folder = cluster.folder("project");
    fs::write(folder.join(".gitignore"), "node_modules\n").unwrap();
    script(&folder.join("web/node_modules/.bin/tool"), "tool");
    let line = "up: /web/node_modules/";
    let run = || cluster.tow_in(&folder, ["run", "--", "web/node_modules/.bin/tool"]).finish(BOOT);
    for failed in [run().expect(127), cluster.sh(&folder, "false").expect(1)] {
        assert!(failed.err().contains(line), "{}", failed.err());
    }
    assert_eq!(cluster.sh(&folder, "true").ok().err(), "");
    fs::write(folder.join(".towignore"), line).unwrap();
    assert_eq!(run().ok().out(), "tool");
}
