//! Tests of `towline-node-agent doctor`.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::path::Path;
use std::process::Command;

use serde_json::Value;

/// Runs `doctor --json` and returns its exit code and checks.
fn doctor(config: Option<&Path>) -> (Option<i32>, Vec<Value>) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_towline-node-agent"));
    command.args(["doctor", "--json"]);
    if let Some(config) = config {
        command.arg("--config").arg(config);
    }
    let output = command.output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let checks = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    (output.status.code(), checks)
}

fn grade<'a>(checks: &'a [Value], name: &str) -> &'a str {
    let check = checks.iter().find(|check| check["name"] == name);
    check.unwrap_or_else(|| panic!("no {name} in {checks:?}"))["grade"].as_str().unwrap()
}

#[test]
fn missing_configuration_is_a_note() {
    let (code, checks) = doctor(None);
    assert_eq!(grade(&checks, "configuration"), "note");
    let missing = checks.iter().any(|check| check["grade"] == "missing");
    assert_eq!(code, Some(i32::from(missing)), "{checks:?}");
    for check in &checks {
        let todo = check["todo"].as_str().unwrap();
        assert_eq!(
            check["grade"] == "ok",
            todo.is_empty(),
            "exactly the failed checks have advice: {check}"
        );
    }
}

#[test]
fn unusable_configuration_fails_its_checks() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node-agent.toml");
    let data = dir.path().join("data");
    let text = format!(
        "name = \"n\"\ncontrol_plane = [\"127.0.0.1:1\"]\ndata_dir = {data:?}\n\
         vmm = \"cloud-hypervisor\"\ncloud_hypervisor = \"/bin/true\"\nguest_agent = \"/nonexistent\"\n\
         kernel = \"node-agent.toml\"\n"
    );
    std::fs::write(&path, text).unwrap();
    let (code, checks) = doctor(Some(&path));
    assert_eq!(code, Some(1));
    for name in ["cloud-hypervisor", "guest agent", "guest kernel", "driver"] {
        assert_eq!(grade(&checks, name), "missing", "{checks:?}");
    }
    assert_ne!(grade(&checks, "data_dir"), "missing");
    assert!(!data.exists(), "doctor creates nothing");
}
