"""Chooses the shards that a change needs. It reads no file and no clock."""
import fnmatch
import hashlib
import re
from collections.abc import Iterable

from table import Shard

# The time that the shards get after the gate. No longer shard is chosen.
MINUTES = 22


def covers(pattern: str, path: str) -> bool:
    """A pattern covers a file, a folder, or a Rust module with its folder. `*` also matches a slash."""
    return any(fnmatch.fnmatchcase(path, pattern + ending) for ending in ["", ".rs", "/*"])


def patterns(shard: Shard) -> list[str]:
    """Returns the paths that a shard names, with its scenarios and the scripts that it runs."""
    words = " ".join(shard.scenarios).split()
    modules = [f"tests/scenarios/{word}.py" for word in words if word.startswith("test_")]
    return [*shard.paths, *modules, *re.findall(r"\btests/[\w/.-]+\.sh", " ".join(shard.run))]


def matching(candidates: list[str], changed: list[str]) -> list[str]:
    return [pattern for pattern in candidates if any(covers(pattern, path) for path in changed)]


def fits(shard: Shard, minutes: float = MINUTES) -> bool:
    return shard.minutes is not None and shard.minutes <= minutes


def required(shards: list[Shard], changed: list[str]) -> list[Shard]:
    """Returns the shards that run after this change, whatever else is waiting."""
    return [shard for shard in shards if matching(shard.required_by, changed)]


def touched(shards: list[Shard], changed: list[str], files: list[str]) -> list[Shard]:
    """Returns the shards that cover a changed path. The most specific comes first, which is the one whose
    matching pattern covers the fewest of all `files`. Among equals, the shortest comes first."""
    ranked = []
    for shard in shards:
        sizes = [sum(covers(pattern, path) for path in files) for pattern in matching(patterns(shard), changed)]
        if sizes and fits(shard):
            ranked.append((min(sizes), shard.minutes, shard))
    return [shard for *_, shard in sorted(ranked, key=lambda entry: entry[:2])]


def overdue(shards: list[Shard], last_passes: dict[str, float], day: str) -> list[Shard]:
    """Sorts shards by their last pass. Those without one come first, in an order that the day decides.
    A machine that keeps no records thus reaches all of them, and a new commit does not change the plan."""
    def key(shard: Shard) -> tuple[float, bytes]:
        return last_passes.get(shard.name, 0), hashlib.sha256(f"{day} {shard.name}".encode()).digest()

    return sorted(filter(fits, shards), key=key)


def unique(shards: Iterable[Shard]) -> list[Shard]:
    return list({shard.name: shard for shard in shards}.values())


def within(shards: list[Shard], minutes: float = MINUTES) -> list[Shard]:
    """Returns the shards that run if each takes its stated time."""
    chosen = []
    for shard in shards:
        if fits(shard, minutes):
            chosen.append(shard)
            minutes -= shard.minutes or 0
    return chosen
