"""Reads tests/suites.toml, whose header describes each key."""
import dataclasses
import fnmatch
import tomllib
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
GATE = "gate"

# Patterns of test names, by package.
RustTests = dict[str, list[str]]


@dataclasses.dataclass(frozen=True)
class Prerequisite:
    check: str = "true"
    missing: str = ""
    install: str = ""


@dataclasses.dataclass(frozen=True)
class Shard:
    """The unit that is run and recorded. A suite without shards is one shard of its own name."""

    name: str
    about: str
    minutes: float | None = None
    needs: list[str] = dataclasses.field(default_factory=list)
    paths: list[str] = dataclasses.field(default_factory=list)
    required_by: list[str] = dataclasses.field(default_factory=list)
    env: dict[str, str] = dataclasses.field(default_factory=dict)
    run: list[str] = dataclasses.field(default_factory=list)
    rust: RustTests = dataclasses.field(default_factory=dict)
    omit: RustTests = dataclasses.field(default_factory=dict)
    scenarios: list[str] = dataclasses.field(default_factory=list)
    jobs: int = 2
    repeat: int = 1
    only_here: bool = False
    only_changed: bool = False
    heavy: bool = True

    @property
    def suite(self) -> str:
        return self.name.partition("/")[0]

    def has_rust_test(self, package: str, test: str) -> bool:
        return matches(self.rust, package, test) and not matches(self.omit, package, test)


@dataclasses.dataclass(frozen=True)
class Table:
    prerequisites: dict[str, Prerequisite]
    shards: list[Shard]
    skips: list[str]
    skips_without_root: list[str]

    def select(self, name: str) -> list[Shard]:
        """Returns a suite's shards, or the one shard with this name."""
        return [shard for shard in self.shards if name in (shard.name, shard.suite)]


def matches(tests: RustTests, package: str, test: str) -> bool:
    return any(fnmatch.fnmatchcase(package, packages) and fnmatch.fnmatchcase(test, pattern)
               for packages, patterns in tests.items() for pattern in patterns)


def shards_of(name: str, suite: dict[str, Any]) -> list[Shard]:
    shards = suite.pop("shards", None)
    if shards is None:
        return [Shard(name=name, **suite)]
    found = []
    for part, own in shards.items():
        joined = {key: suite.get(key, []) + own.get(key, []) for key in ["needs", "paths"]}
        env = suite.get("env", {}) | own.get("env", {})
        found.append(Shard(name=f"{name}/{part}", **(suite | own | joined | {"env": env})))
    return found


def parse(text: str) -> Table:
    document = tomllib.loads(text)
    prerequisites = {name: Prerequisite(**keys) for name, keys in document["prerequisites"].items()}
    shards = [shard for name, suite in document["suites"].items() for shard in shards_of(name, suite)]
    for shard in shards:
        if unknown := set(shard.needs) - set(prerequisites):
            raise ValueError(f"{shard.name} needs {sorted(unknown)}, which `[prerequisites]` lacks")
    return Table(prerequisites, shards, document["skips"]["always"], document["skips"]["without_root"])


def load() -> Table:
    return parse((ROOT / "tests/suites.toml").read_text())
