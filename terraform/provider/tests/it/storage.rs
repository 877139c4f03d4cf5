//! Named disks, checkpoints, moves and restores.

use serde_json::Value;
use towline_end_to_end::cluster::SHORT;
use towline_end_to_end::terraform::Workspace;

use crate::support::{Site, assert_fails, with_both_programs};

const CONFIG: &str = r#"
variable "layout" {}
variable "pool" { default = null }
variable "restore" { default = null }
variable "state" { default = null }

resource "towline_image" "base" {
  name = "base:1"
  path = var.layout
}
resource "towline_disk" "data" {
  name     = "data"
  size_mib = 16
}
resource "towline_sandbox" "dev" {
  name         = "dev"
  image        = towline_image.base.name
  isolation    = "process"
  cpus         = 1
  memory_mib   = 128
  disk_mib     = 256
  on_node_loss = "restore"
  disk_mounts  = { "/data" = towline_disk.data.name }
  pool         = var.pool
  restore_to   = var.restore
  state        = var.state
}
"#;

const COPY: &str = r#"
resource "towline_checkpoint" "good" {
  name    = "good"
  sandbox = towline_sandbox.dev.name
}
resource "towline_sandbox" "copy" {
  name            = "copy"
  from_checkpoint = towline_checkpoint.good.id
  isolation       = "process"
  cpus            = 1
  memory_mib      = 128
}
"#;

const IMPORTS: [(&str, &str); 4] = [
    ("towline_checkpoint.good", "good"),
    ("towline_disk.data", "default/data"),
    ("towline_sandbox.copy", "copy"),
    ("towline_sandbox.dev", "dev"),
];

#[track_caller]
fn tow(site: &Site, words: &[&str]) -> String {
    site.fleet.laptop.tow([&["--context", "terraform"], words].concat()).finish(SHORT).ok().out()
}

#[track_caller]
fn write_files(site: &Site, word: &str) {
    let script = format!("echo {word} > /file; echo {word} > /data/file");
    tow(site, &["exec", "--no-sync", "dev", "--", "sh", "-c", &script]);
}

#[track_caller]
fn assert_files(site: &Site, sandbox: &str, word: &str) {
    let read = tow(site, &["exec", "--no-sync", sandbox, "--", "cat", "/file", "/data/file"]);
    assert_eq!(read, format!("{word}\n{word}"));
}

/// Applies a plan that only changes `dev` in place, and checks that the next one is empty.
#[track_caller]
fn update(workspace: &Workspace<'_>) {
    assert_eq!(workspace.plan(), ["towline_sandbox.dev update"]);
    workspace.run(&["apply", "plan"]).ok();
    workspace.assert_converged();
}

with_both_programs!(disks_survive);

fn disks_survive(program: &'static str) {
    let site = Site::start(program);
    let mut workspace = site.workspace("module");
    workspace.write("main.tf", CONFIG);
    workspace.apply().ok();
    let token = site.fleet.laptop.root().join("login.token");
    let create = ["token", "create", "--role", "operator", "--name", "terraform"];
    std::fs::write(&token, site.fleet.laptop.tow(create).finish(SHORT).ok().out()).unwrap();
    let endpoint = site.fleet.endpoint("m1");
    let token = token.to_str().unwrap();
    let login = ["login", &endpoint, "--name=terraform", "--user=terraform", "--token-file", token];
    site.fleet.laptop.tow(login).finish(SHORT).ok();

    write_files(&site, "one");
    workspace.write("copy.tf", COPY);
    workspace.apply().ok();
    assert_files(&site, "copy", "one");
    check_released_state(&workspace);

    write_files(&site, "two");
    workspace.set("TF_VAR_restore", "absent");
    assert_fails(workspace.apply(), &["no checkpoint `absent`"]);
    workspace.set("TF_VAR_restore", "good");
    update(&workspace);
    assert_files(&site, "dev", "one");

    tow(&site, &["move", "dev", "--node", "n2"]);
    tow(&site, &["restore", "--sandbox", "dev", "good"]);
    tow(&site, &["move", "dev", "--node", "n1"]);
    workspace.assert_converged();

    write_files(&site, "three");
    workspace.set("TF_VAR_state", "paused");
    update(&workspace);
    workspace.set("TF_VAR_pool", "cpu");
    update(&workspace);
    assert_eq!(workspace.instances("towline_sandbox")[1]["node_id"], site.fleet.node("n2")["id"]);

    workspace.run(&[&["state", "rm"][..], &IMPORTS.map(|(address, _)| address)].concat()).ok();
    for (address, id) in IMPORTS {
        workspace.run(&["import", address, id]).ok();
    }
    workspace.assert_converged();
    workspace.set("TF_VAR_state", "running");
    update(&workspace);
    assert_files(&site, "dev", "three");

    // The pool has no other node, so the sandbox waits for its recovery.
    site.fleet.kill("n2");
    site.fleet.until_node_is("n2", "suspect");
    tow(&site, &["node", "lost", "n2"]);
    workspace.assert_converged();

    workspace.destroy().ok();
    for kind in ["checkpoint", "disk"] {
        assert_eq!(tow(&site, &[kind, "ls", "--json"]), "");
    }
}

/// Checks that a state without the storage attributes causes no change.
fn check_released_state(workspace: &Workspace<'_>) {
    let mut state: Value = serde_json::from_str(&workspace.read("terraform.tfstate")).unwrap();
    let mut resources = state["resources"].as_array_mut().unwrap().iter_mut();
    let sandbox = resources.find(|resource| resource["name"] == "dev").unwrap();
    let attributes = sandbox["instances"][0]["attributes"].as_object_mut().unwrap();
    let added = [
        "checkpoint_every",
        "disk_clones",
        "disk_mounts",
        "from_checkpoint",
        "movable",
        "restore_to",
    ];
    for name in added {
        attributes.remove(name).unwrap();
    }
    workspace.write("terraform.tfstate", &state.to_string());
    workspace.assert_converged();
}
