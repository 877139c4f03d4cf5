"""Tests of the runner itself."""
import os
import pty
import subprocess
import sys

import pytest
import reports
import rust
import scenarios
import table
from execution import Executor, run_command
from reports import Case

TABLE = """
[skips]
always = ["no GPU"]
without_root = []
[prerequisites]
broken = { install = "false" }
hardware = { check = "false", missing = "a GPU" }
[suites.slow]
about = ""
only_here = true
env = { A = "1", B = "1" }
shards.one = { rust = { crate = ["slow::*"] }, env = { B = "2" }, run = ["false", "test $A$B = 12"] }
shards.two = { needs = ["broken"], run = ["true"] }
shards.three = { needs = ["hardware"], run = ["echo 'SKIPPED: no GPU'"] }
shards.four = { run = ["echo 'SKIPPED: no tool'"] }
"""


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Runs a shard of TABLE, and returns whether it passed and which steps did."""
    monkeypatch.setattr("execution.ROOT", tmp_path)
    monkeypatch.setattr("execution.REPORTS", tmp_path)
    monkeypatch.setattr("rust.run", lambda *_: True)
    parsed = table.parse(TABLE)

    def run_shard(name):
        has_passed = Executor(parsed).run(parsed.select(name)[0])
        return has_passed, [case.failure is None for case in reports.read(tmp_path / name / "steps.xml")]

    return run_shard


def test_a_failed_step_fails_the_shard_but_stops_no_other(run):
    assert run("slow/one") == (False, [False, True, True])


def test_a_failed_installation_stops_the_shard(run):
    assert run("slow/two") == (False, [False])


def test_a_hung_command_is_ended_with_its_children():
    # The child holds the output open, so this returns only if it is ended too.
    assert not run_command("sleep infinity & wait", dict(os.environ), 0.002, [])


def test_an_installation_can_read_a_password_from_the_terminal():
    child, terminal = pty.fork()
    if child == 0:
        command = 'read -r password </dev/tty; [ "$password" = secret ]'
        os._exit(0 if run_command(command, dict(os.environ), 1, [], may_prompt=True) else 1)

    os.write(terminal, b"secret\n")
    _, status = os.waitpid(child, 0)
    os.close(terminal)
    assert status == 0


def test_only_a_listed_skip_passes(run):
    assert run("slow/three") == (True, [True])
    assert run("slow/four") == (False, [True])


def test_missing_hardware_is_an_obstacle():
    parsed = table.parse(TABLE)
    assert [Executor(parsed).obstacle(shard) for shard in parsed.shards] == [None, None, "a GPU", None]


def test_tests_of_other_suites_are_counted():
    lines, has_passed = reports.summarize([Case("", name, skip="runs in the suite slow") for name in "ab"], [])
    assert has_passed and lines == ["NOT RUN    2 tests, each of which runs in the suite slow"]


def test_many_skips_for_one_reason_take_one_line():
    cases = [Case("", str(number), skip="needs root") for number in range(11)] + [Case("", "a", skip="needs KVM")]
    lines, has_passed = reports.summarize(cases, ["needs"])
    assert has_passed and lines == ["SKIPPED 11 tests, which the JUnit reports name: needs root", "SKIPPED a: needs KVM"]


def test_an_ignored_test_needs_a_suite_and_a_pattern_needs_a_test():
    def errors(name):
        found = rust.table_errors(table.parse(TABLE), [rust.Test("crate", "", "", name, is_ignored=True)])
        return [case.failure for case in found]

    assert errors("slow::boot") == []
    assert errors("fast::boot") == ["no suite", "no test"]


def test_kvm_is_tried_only_with_hardware_virtualisation():
    assert rust.accelerator("flags\t: fpu svm_lock hypervisor\n") == {"TOWLINE_ACCEL": "tcg"}
    assert rust.accelerator("flags\t: fpu svm\n") == rust.accelerator("flags\t: vmx fpu\n") == {}


def test_a_suite_that_was_asked_for_fails_if_it_cannot_run():
    env = os.environ | {"TOWLINE_GPUS": ""}
    done = subprocess.run([sys.executable, table.ROOT / "tests/runner", "run", "gpu"], env=env, check=False,
                          capture_output=True, text=True)
    assert done.returncode == 1 and "FAILED gpu: needs a GPU" in done.stdout


def test_modules_share_a_process_and_the_others_get_their_own():
    assert [os.path.basename(name) for name in scenarios.node_ids("test_ssh A B test_git")] == [
        "test_ssh.py::A", "test_ssh.py::B", "test_git.py"]
    expanded = scenarios.expand(["test_ssh test_git", "*"])
    assert "test_etc" in expanded and "test_git" not in expanded
