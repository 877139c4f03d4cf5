//! The short test: OpenTofu with no provider block, against an embedded cluster.

use std::path::Path;
use std::process::Command;

use towline_end_to_end::cluster::{SHORT, bin_dir};
use towline_end_to_end::terraform::{Workspace, check_prerequisites};
use towline_end_to_end::{Cluster, Running, skipped};

use crate::support::{assert_fails, busybox_layout};

const CONFIG: &str = r#"
variable "layout" {}

resource "towline_project" "ml" { name = "ml" }
resource "towline_quota" "ml" {
  project = towline_project.ml.name
  cpus    = 8
}
resource "towline_user" "ada" {
  name    = "ada"
  project = towline_project.ml.name
}
resource "towline_token" "ada" {
  role = "user"
  name = towline_user.ada.name
}
resource "towline_token" "expired" { ttl = "1s" }
resource "towline_signing_key" "ml" { project = towline_project.ml.name }
resource "towline_audit_retention" "cluster" { retention = "365d" }
resource "towline_node_pool" "gpu" {
  name         = "gpu"
  max_size     = 2
  idle_timeout = "600s"
}
resource "towline_image" "base" {
  name = "base:1"
  path = var.layout
}
resource "towline_policy" "corp" {
  name     = "corp"
  document = "[egress]\nallow = [\"*.corp.example\"]\n"
}
resource "towline_secret" "forge" {
  name     = "FORGE"
  hosts    = ["forge.corp.example"]
  value_wo = "planted-value"
}
resource "towline_disk" "data" {
  name     = "data"
  size_mib = 16
}
resource "towline_sandbox" "dev" {
  name       = "dev"
  image      = towline_image.base.name
  isolation  = "process"
  cpus       = 1
  memory_mib = 128
  policy     = towline_policy.corp.name
  allow      = ["Docs.example"]
  secrets    = [towline_secret.forge.name]
  env        = { GREETING = "a \"b\" $${c}" }
  idle       = "1h"
  metadata   = { "a=b" = "c" }
  disk_mounts = { "/data" = towline_disk.data.name }
}
resource "towline_checkpoint" "first" {
  name    = "first"
  sandbox = towline_sandbox.dev.name
}
data "towline_nodes" "all" { min_ready = 1 }
"#;

const MISTAKES: &str = r#"
resource "towline_node_pool" "wrong" {
  name     = "wrong"
  min_size = 1.5
  labels   = { good = "yes", bad = "a b" }
}
"#;

/// Returns the examples of the resources' reference pages, which form one configuration.
fn examples() -> String {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs");
    let folders = ["resources", "data-sources", "ephemeral-resources"];
    let pages = folders.iter().flat_map(|folder| docs.join(folder).read_dir().unwrap());
    let pages = pages.map(|page| std::fs::read_to_string(page.unwrap().path()).unwrap());
    pages.map(|page| page.split("```").nth(1).unwrap().replacen("hcl", "", 1)).collect()
}

#[test]
fn opentofu_manages_the_current_context() {
    let prerequisites = check_prerequisites(&bin_dir(), "tofu");
    let cluster = match prerequisites.and_then(|()| Cluster::up_without_vms()) {
        Ok(cluster) => cluster,
        Err(why) => skipped!("{why}"),
    };
    let mut tofu = Workspace::new(&cluster, "tofu", "module").unwrap();
    tofu.write("main.tf", &examples());
    tofu.run(&["validate"]).ok();
    tofu.write("main.tf", MISTAKES);
    assert_fails(tofu.run(&["validate"]), &["main.tf line 4", "main.tf line 5", "element `bad`"]);

    tofu.write("main.tf", CONFIG);
    tofu.set("TF_VAR_layout", busybox_layout(&cluster, "1").to_str().unwrap());
    tofu.apply().ok();
    tofu.assert_converged();
    assert!(!tofu.read("terraform.tfstate").contains("planted-value"));
    let greeting =
        cluster.tow(["exec", "--no-sync", "dev", "--", "sh", "-c", "echo \"$GREETING\""]);
    assert_eq!(greeting.finish(SHORT).ok().out(), "a \"b\" ${c}");

    tofu.write("main.tf", &CONFIG.replace("name = \"ml\"", "name = \"ai\""));
    assert_fails(tofu.run(&["plan"]), &["renames project `ml`, which still has user `ada`"]);
    tofu.write("main.tf", CONFIG);

    cluster.tow(["stop", "dev"]).finish(SHORT).ok();
    assert_eq!(tofu.plan(), ["towline_sandbox.dev update"]);
    tofu.run(&["apply", "plan"]).ok();
    assert_eq!(cluster.inspect("dev")["phase"], "running");

    cluster.tow(["sleep", "--discard-memory", "dev"]).finish(SHORT).ok();
    tofu.write("main.tf", &CONFIG.replace("\"1h\"", "\"2h\""));
    tofu.apply().ok();
    tofu.assert_converged();
    let asleep = cluster.inspect("dev");
    assert_eq!((&asleep["state"], &asleep["idle_s"]), (&"asleep".into(), &7200.into()));
    assert_eq!(asleep["metadata"], serde_json::json!({ "a=b": "c" }));

    cluster.tow(["access", "revoke", "ada"]).finish(SHORT).ok();
    tofu.apply().ok();
    assert_eq!(tofu.instances("towline_user")[0]["revoked"], true);
    let promoted = CONFIG.replace("name    = \"ada\"", "name = \"ada\"\nrole = \"operator\"");
    let with_new_token = CONFIG.replace("role = \"user\"", "role = \"user\"\nuses = 2");
    for config in [promoted, with_new_token] {
        tofu.write("main.tf", &config);
        assert_fails(tofu.apply(), &["User is revoked"]);
    }
    assert_eq!(cluster.json(["project", "ls", "--json"])[1]["users"], serde_json::json!([]));
    assert!(cluster.json(["token", "ls", "--json"]).iter().all(|token| token["name"] != "ada"));

    tofu.destroy().ok();
    assert!(cluster.json(["ls", "--json"]).is_empty());
    for kind in ["image", "disk", "checkpoint"] {
        assert!(cluster.json([kind, "ls", "--json"]).is_empty());
    }
}

#[test]
fn running_the_plugin_directly_explains_how_to_use_it() {
    let mut command = Command::new(bin_dir().join(towline_end_to_end::terraform::PROVIDER));
    let finished = Running::start(command.env_clear(), None).finish(SHORT);
    assert!(finished.stdout.is_empty());
    assert_fails(finished, &["required_providers"]);
}
