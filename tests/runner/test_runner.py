"""Tests of the runner itself."""
import collections
import os

import pytest
import reports
import rotation
import rust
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


def test_only_a_listed_skip_passes(run):
    assert run("slow/three") == (True, [True])
    assert run("slow/four") == (False, [True])


def test_missing_hardware_is_an_obstacle():
    parsed = table.parse(TABLE)
    assert [Executor(parsed).obstacle(shard) for shard in parsed.shards] == [None, None, "a GPU", None]


def test_tests_of_other_suites_are_counted():
    lines, has_passed = reports.summarize([Case("", name, skip="runs in the suite slow") for name in "ab"], [])
    assert has_passed and lines == ["NOT RUN    2 tests, each of which runs in the suite slow"]


def test_an_ignored_test_needs_a_suite_and_a_pattern_needs_a_test():
    def errors(name):
        found = rust.table_errors(table.parse(TABLE), [rust.Test("crate", "", "", name, is_ignored=True)])
        return [case.failure for case in found]

    assert errors("slow::boot") == []
    assert errors("fast::boot") == ["no suite", "no test"]


def rotated_shards():
    return [shard for shard in table.load().shards if shard.heavy and rotation.fits(shard, 15)]


def test_rotation_reaches_every_shard():
    shards = rotated_shards()
    passes = dict.fromkeys(shard.name for shard in shards)
    for day in range(1, len(shards) + 1):
        minutes_left = 15
        for shard in rotation.by_urgency(shards, passes, f"commit {day}"):
            if rotation.fits(shard, minutes_left):
                minutes_left -= shard.minutes
                passes[shard.name] = rotation.Pass(day, "", shard.minutes)
    assert shards and all(passes.values())


def test_without_records_the_commit_chooses():
    shards = rotated_shards()
    passes = dict.fromkeys(shard.name for shard in shards)
    firsts = collections.Counter(rotation.by_urgency(shards, passes, str(commit))[0].name for commit in range(2000))
    assert set(firsts) == set(passes)
