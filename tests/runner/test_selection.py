"""Tests of the choice of shards after a change."""
import collections
import tomllib
from pathlib import Path

import pytest
import rotation
import selection
import table

SHARDS = [shard for shard in table.load().shards if shard.heavy]
FILES = [str(path.relative_to(table.ROOT)) for folder in table.ROOT.iterdir() if folder.name not in ("target", ".git")
         for path in [folder, *folder.rglob("*")] if path.is_file() and "node_modules" not in path.parts]
COMMITS = tomllib.loads(Path(__file__).with_name("commits.toml").read_text())


def chosen(changed):
    here = [shard for shard in SHARDS if not {"cloud-hypervisor", "gpu", "internet"} & set(shard.needs)]
    due = selection.unique([*selection.required(here, changed), *selection.touched(here, changed, FILES)])
    return [shard.name for shard in selection.within(due)]


@pytest.mark.parametrize("commit", COMMITS)
def test_a_commit_runs_the_shards_that_can_notice_it(commit):
    found = chosen(COMMITS[commit]["changed"])
    expected = COMMITS[commit]["runs"]
    assert set(expected) <= set(found) and bool(found) == bool(expected), found


@pytest.mark.parametrize("shard", SHARDS, ids=lambda shard: shard.name)
def test_a_shard_names_paths_that_exist(shard):
    assert shard.paths
    named = [*selection.patterns(shard), *shard.required_by]
    assert selection.matching(named, FILES) == named


@pytest.mark.parametrize("path", ["proto/schema/towline/v1/raft.proto", "control-plane/core/src/versions.rs",
                                  "client/sync/tests/golden/new-format"])
def test_a_new_format_runs_the_upgrade_from_the_newest_release_first(path):
    newest = table.load().select("upgrade")[-1]
    assert chosen([path, "tests/scenarios/test_ssh.py"])[0] == newest.name


def test_the_most_specific_shard_comes_first():
    wide = table.Shard("wide", "", minutes=1, paths=["src"])
    narrow = table.Shard("narrow", "", minutes=9, paths=["src/sync"])
    other = table.Shard("other", "", minutes=1, paths=["src/syn"])
    files = ["src/sync.rs", "src/sync/live.rs", "src/main.rs"]
    assert selection.touched([wide, other, narrow], ["src/sync.rs"], files) == [narrow, wide]


def test_a_failed_shard_is_first_in_line_until_it_passes(tmp_path, monkeypatch):
    monkeypatch.setattr("rotation.RECORDS", tmp_path)
    rotation.write_queue(rotation.Queue("commit", ["left-over"]))
    rotation.record(SHARDS[0], None)
    assert rotation.read_queue() == rotation.Queue("commit", [SHARDS[0].name, "left-over"])
    rotation.record(SHARDS[0], rotation.Pass(1, "commit", 1))
    assert rotation.read_queue().waiting == ["left-over"]


def test_every_shard_that_fits_gets_its_turn():
    passes = {}
    for day in range(1, len(SHARDS) + 1):
        passes |= {shard.name: day for shard in selection.within(selection.overdue(SHARDS, passes, str(day)))}
    assert set(passes) == {shard.name for shard in SHARDS if selection.fits(shard)}


def test_without_records_the_day_chooses():
    firsts = collections.Counter(selection.overdue(SHARDS, {}, str(day))[0].name for day in range(2000))
    assert set(firsts) == {shard.name for shard in SHARDS if selection.fits(shard)}
