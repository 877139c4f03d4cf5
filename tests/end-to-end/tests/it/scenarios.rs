//! Runs the short form of the Python tests in `tests/scenarios`, which use real clients and servers
//! in namespaces that have no route out.

use std::process::Command;

use towline_end_to_end::cluster::{BOOT, bin_dir, in_path};
use towline_end_to_end::{Running, skipped};

const RUN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../scenarios/run.py");

/// Runs test modules, which share their clusters.
#[expect(clippy::print_stdout, reason = "skips are collected from the test output")]
fn run(modules: &[&str]) {
    if !rustix::process::geteuid().is_root() {
        skipped!("network namespaces need root");
    }
    let tools = ["python3", "busybox", "curl", "git", "ip", "openssl", "pgrep"];
    if let Some(tool) = tools.iter().find(|tool| !in_path(tool)) {
        skipped!("`{tool}` is not installed: make test installs it");
    }
    let mut command = Command::new("/usr/bin/python3");
    command.arg(RUN).arg(bin_dir()).args(modules);
    println!("{}", Running::start(&mut command, None).finish(10 * BOOT).ok().out());
}

#[test]
fn clients_work_with_secrets_and_bypasses_fail() {
    run(&["test_clients", "test_bypasses", "test_secrets"]);
}

#[test]
fn changes_limits_and_file_rules_apply() {
    run(&["test_changes", "test_files"]);
}

#[test]
fn a_folder_that_ignores_case_loses_no_file() {
    run(&["test_names"]);
}

#[test]
fn the_node_writes_a_new_sandboxs_folder() {
    run(&["test_initial_upload"]);
}

#[test]
fn an_agent_uses_sandboxes_over_mcp() {
    run(&["test_mcp"]);
}

#[test]
fn a_fleet_decides_alike_and_stores_no_value() {
    run(&["test_fleet"]);
}

#[test]
fn an_image_is_scanned_for_vulnerabilities() {
    run(&["test_scans"]);
}

#[test]
fn the_audit_log_outlives_its_leader_and_people_sign_on() {
    run(&["test_audit", "test_sso", "test_http"]);
}

#[test]
fn a_saved_image_is_attested_and_a_policy_admits_only_signed_ones() {
    run(&["test_attestations", "test_admission"]);
}

#[test]
fn the_feed_names_a_builds_processes_files_and_hosts() {
    run(&["test_events", "test_monitoring"]);
}

#[test]
fn an_image_is_hardened_and_rebased() {
    run(&["test_hardening"]);
}

#[test]
fn services_follow_their_owner() {
    run(&["test_services"]);
}

#[test]
fn people_who_leave_a_project_lose_their_access() {
    run(&["test_leavers"]);
}

#[test]
fn openssh_reaches_sandboxes_and_scoped_tokens_limit_their_holders() {
    run(&["test_ssh", "test_tokens"]);
}

#[test]
fn a_container_runs_under_the_sandboxs_policy() {
    run(&["test_containers"]);
}

#[test]
fn dockerfiles_devcontainers_and_the_docker_socket_work() {
    run(&["test_builds", "test_devcontainers", "test_remote_docker"]);
}

#[test]
fn private_copies_and_run_sets_are_reviewed_and_applied() {
    run(&["test_review", "test_run_sets"]);
}

#[test]
fn disks_gain_a_journal_and_are_repaired() {
    run(&["test_disks"]);
}

#[test]
fn git_operations_and_refs_span_both_sides() {
    run(&["test_git"]);
}

#[test]
fn no_removal_loses_work_silently() {
    run(&["test_removal"]);
}

#[test]
fn the_gateway_runs_each_server_in_its_own_sandbox() {
    run(&["test_gateway"]);
}

#[test]
fn a_coding_agent_edits_without_seeing_its_key() {
    run(&["test_agents"]);
}

#[test]
fn the_console_follows_a_sandbox_in_chromium() {
    run(&["test_console"]);
}

#[test]
fn process_sandboxes_share_gpus() {
    run(&["test_gpus"]);
}
