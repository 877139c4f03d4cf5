//! Two users in different projects and an operator share a cluster of two nodes, but not their images.
#![allow(clippy::unwrap_used, reason = "helpers of tests")]

use towline_end_to_end::busybox::{Busybox, create};
use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::run::Finished;
use towline_end_to_end::{Fleet, or_skip};

/// Enrolls a user with a context of the same name, which becomes current.
fn enroll(fleet: &Fleet, name: &str, role: &str, project: &str) {
    let socket = fleet.admin_socket("m1").display().to_string();
    let token =
        ["token", "create", "--role", role, "--project", project, "--admin-socket", &socket];
    let file = fleet.laptop.root().join(format!("{name}.token")).display().to_string();
    std::fs::write(&file, fleet.laptop.tow(token).finish(SHORT).ok().out()).unwrap();
    let member = fleet.endpoint("m1");
    let login = ["login", "--name", name, "--user", name, "--token-file", &file, &member];
    fleet.laptop.tow(login).finish(SHORT).ok();
}

#[test]
fn images_belong_to_their_project_and_a_saved_one_is_on_two_nodes() {
    let busybox = or_skip!(Busybox::find());
    let fleet = or_skip!(Fleet::on_lan(&["m1"], &["n1", "n2"]));
    let laptop = &fleet.laptop;
    let tow = |user: &str, line: &str| -> Finished {
        laptop.tow(["--context", user].into_iter().chain(line.split(' '))).finish(BOOT)
    };
    let refused = |user: &str, line: &str, reason: &str| {
        let output = tow(user, line).expect(1).err();
        assert!(output.contains(reason), "{user}, {line}: {output}");
    };
    let archive = laptop.root().join("app.tar").display().to_string();
    enroll(&fleet, "root", "operator", "default");
    enroll(&fleet, "bob", "user", "blue");
    enroll(&fleet, "ada", "user", "red");
    busybox.import(laptop);
    create(laptop, "work", &[]).unwrap();
    let write = ["exec", "--no-sync", "work", "--", "sh", "-c", "echo private > /note"];
    laptop.tow(write).finish(BOOT).ok();
    let saved = laptop.json(["save", "--json", "work", "app:1"]).remove(0);
    let digest = saved["digest"].as_str().unwrap();

    assert_eq!(tow("bob", "image ls --json").ok().out(), "");
    refused("bob", &format!("image export {digest} {archive}"), digest);
    refused("bob", "image rm app:1", "app:1");
    refused("bob", "image ls --all-projects", "operator");
    let by_digest = format!("create --no-sync --isolation process --image {digest}");
    assert!(tow("bob", &by_digest).expect(1).err().contains(digest));

    // `tow save` has waited for the second copy.
    assert_eq!(saved["second_copy"], true);
    let node = laptop.inspect("work")["node"].clone();
    let other = if fleet.node("n1")["id"] == node { "n2" } else { "n1" };
    let records = laptop.root().join("data").join(other).join("cache/images/images");
    assert!(records.join(digest.trim_start_matches("sha256:")).exists());

    // Given the content, Bob can use the same name in his own project.
    tow("ada", &format!("image export base:1 {archive}")).ok();
    let base = tow("bob", &format!("image import {archive} app:1")).ok().out();
    assert_ne!(base, digest);
    assert!(tow("ada", "image inspect app:1").ok().out().contains(digest));

    refused("bob", "image tag --shared app:1 common:1", "operator");
    tow("root", &format!("image import --shared {archive} common:1")).ok();
    refused("bob", "image rm common:1", "operator");
    for user in ["bob", "root"] {
        tow(user, "prune --images --force").ok();
    }
    let all = laptop.json(["--context", "root", "image", "ls", "--all-projects", "--json"]);
    let names: Vec<_> =
        all.iter().map(|it| (it["project"].as_str(), it["name"].as_str())).collect();
    let red = Some("red");
    assert_eq!(names, [(None, Some("common:1")), (red, Some("app:1")), (red, Some("base:1"))]);
}
