//! Join tokens that are spent, signing keys and the audit log's limits.

use serde_json::Value;
use towline_end_to_end::cluster::SHORT;
use towline_end_to_end::run::wait_for;
use towline_sdk::v1::{ListAuditRequest, TokenSpec};

use crate::support::{Site, assert_fails, with_both_programs};

const TOKENS: &str = r#"
variable "keep" { default = null }
resource "towline_token" "expired" { ttl = "1s" }
resource "towline_token" "revoked" { keep_valid = var.keep }
resource "towline_token" "used" { role = "user" }
"#;

const SETTINGS: &str = r#"
variable "rotation" { default = null }
resource "towline_project" "ml" { name = "ml" }
resource "towline_signing_key" "ml" {
  project  = towline_project.ml.name
  rotation = var.rotation
}
resource "towline_signing_key" "shared" {}
resource "towline_audit_retention" "cluster" { retention = "365d" }
"#;

with_both_programs!(a_spent_token_is_no_drift);

fn a_spent_token_is_no_drift(program: &'static str) {
    let site = Site::start(program);
    let mut workspace = site.workspace("module");
    workspace.write("main.tf", TOKENS);
    workspace.apply().ok();
    let tokens = workspace.instances("towline_token");
    site.delete::<TokenSpec>(tokens[1]["id"].as_str().unwrap());
    let file = site.fleet.laptop.root().join("login.token");
    std::fs::write(&file, tokens[2]["token"].as_str().unwrap()).unwrap();
    let endpoint = site.fleet.endpoint("m1");
    let login = ["login", &endpoint, "--user=ada", "--token-file", file.to_str().unwrap()];
    site.fleet.laptop.tow(login).finish(SHORT).ok();
    let valid = || site.admin(async |admin| admin.list_tokens().await).len();
    wait_for("the expiry", SHORT, || (valid() == 0).then_some(()));

    // A released state has no `keep_valid`.
    let mut state: Value = serde_json::from_str(&workspace.read("terraform.tfstate")).unwrap();
    for resource in state["resources"].as_array_mut().unwrap() {
        let attributes = resource["instances"][0]["attributes"].as_object_mut().unwrap();
        attributes.remove("keep_valid").unwrap();
    }
    workspace.write("terraform.tfstate", &state.to_string());
    workspace.assert_converged();

    workspace.set("TF_VAR_keep", "true");
    workspace.run(&["apply", "-auto-approve", "-replace=towline_token.used"]).ok();
    assert_eq!(valid(), 2);
    let tokens = workspace.instances("towline_token");
    assert_eq!(tokens[0]["uses_left"], 0);
    site.delete::<TokenSpec>(tokens[1]["id"].as_str().unwrap());
    assert_eq!(workspace.plan(), ["towline_token.revoked create"]);
    workspace.destroy().ok();
    assert_eq!(valid(), 0);
}

with_both_programs!(keys_and_audit_entries_are_not_lost_by_accident);

fn keys_and_audit_entries_are_not_lost_by_accident(program: &'static str) {
    let site = Site::start(program);
    let tow = |line: &str| site.fleet.laptop.tow(line.split(' ')).finish(SHORT).ok().out();
    let keys =
        |project| site.admin(async |admin| admin.signing_keys(Some(project), true).await).keys;
    let shared = keys("");
    let workspace = site.workspace("module");
    let apply = |flag| workspace.run(&["apply", "-auto-approve", flag]).ok().out();
    workspace.write("main.tf", SETTINGS);
    workspace.apply().ok();
    apply("-var=rotation=2");
    assert!(apply("-var=rotation=1").contains("Key not rotated"));
    apply("-replace=towline_signing_key.ml");
    assert_eq!(keys("ml").len(), 2);

    site.admin(async |admin| admin.rotate_signing_key(Some("ml")).await);
    tow("audit enable --retention 30d");
    assert_eq!(workspace.plan(), ["towline_audit_retention.cluster update"]);
    tow("audit enable --entries 5000");
    assert_fails(workspace.run(&["apply", "plan"]), &["Changed since the plan"]);
    workspace.apply().ok();
    let key = &workspace.instances("towline_signing_key")[0];
    assert_eq!(key["key_id"], keys("ml")[0].id);
    assert_eq!(key["public_key_pem"], tow("key export --project ml") + "\n");

    for (address, id, error) in [
        ("towline_signing_key.ml", "ml", "non-existent"),
        ("towline_signing_key.shared", "*", "non-existent"),
        ("towline_audit_retention.cluster", "*", "Invalid import id"),
    ] {
        workspace.run(&["state", "rm", address]).ok();
        assert_fails(workspace.run(&["import", address, "nothing"]), &[error]);
        workspace.run(&["import", address, id]).ok();
    }
    workspace.assert_converged();
    assert!(apply("-var=rotation=7").contains("Key not rotated"));
    assert_eq!(keys("ml").len(), 3);

    workspace.destroy().ok();
    assert_eq!(keys(""), shared);
    let log = site.admin(async |admin| admin.list_audit(ListAuditRequest::default()).await);
    let settings = log.status.unwrap().settings.unwrap();
    assert_eq!((settings.retention_s, settings.entries_max), (365 * 24 * 3600, 5000));
}
