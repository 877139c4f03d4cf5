//! Tests of other modules again, with the system calls that a client uses on macOS.
#![allow(clippy::unwrap_used, reason = "helpers of tests: a panic is the failure")]

use std::process::Command;

use towline_end_to_end::cluster::CALLS;
use towline_end_to_end::{Cluster, or_skip, skipped};

/// Runs a test of this executable in a child process, whose clusters inherit the variable.
fn repeat(test: &str) {
    let mut command = Command::new(std::env::current_exe().unwrap());
    let output = command.args(["--exact", "--nocapture", test]).env(CALLS, "portable").output();
    let output = output.unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stdout.contains("ok. 1 passed"), "{stdout}{stderr}");
    if let Some((_, reason)) = stdout.split_once("SKIPPED: ") {
        skipped!("{}", reason.lines().next().unwrap_or_default());
    }
}

#[test]
fn pipes_and_exit_codes() {
    let cluster = or_skip!(Cluster::up_without_vms()).with(CALLS, "portable");
    let folder = cluster.folder("plain");
    crate::run::exit_codes(&cluster, &folder);
    crate::run::streams(&cluster, &folder);
}

#[test]
fn terminal() {
    repeat("sessions::terminal_forwards_size_interrupt_and_detach");
}

#[test]
fn job_control() {
    repeat("shell::shell_preferences_and_job_control_work_as_they_do_locally");
}

#[test]
fn ports() {
    repeat("ports::busy_port_is_reported_and_a_foreground_port_closes_with_its_command");
}

#[test]
fn cp() {
    repeat("ports::cp_copies_both_ways_like_docker");
}
