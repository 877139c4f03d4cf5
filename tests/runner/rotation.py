"""Records each shard's last pass on this machine, and chooses the shards that are due."""
import dataclasses
import hashlib
import json
import os
import time
from pathlib import Path

from table import Shard

RECORDS = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "towline-tests/passes")


@dataclasses.dataclass(frozen=True)
class Pass:
    time: float
    commit: str
    minutes: float

    def __str__(self) -> str:
        day = time.strftime("%Y-%m-%d", time.gmtime(self.time))
        return f"passed on {day} at {self.commit[:8]} in {self.minutes:.1f} min"


def record_path(shard: Shard) -> Path:
    return RECORDS / f"{shard.name.replace('/', '.')}.json"


def last_pass(shard: Shard) -> Pass | None:
    try:
        return Pass(**json.loads(record_path(shard).read_text()))
    except (OSError, ValueError, TypeError):
        return None


def record(shard: Shard, passed: Pass) -> None:
    RECORDS.mkdir(parents=True, exist_ok=True)
    record_path(shard).write_text(json.dumps(dataclasses.asdict(passed)))


def by_urgency(shards: list[Shard], passes: dict[str, Pass | None], commit: str) -> list[Shard]:
    """Sorts shards by their last pass. Those without one come first, in an order that the commit decides."""
    def key(shard: Shard) -> tuple[float, bytes]:
        passed = passes[shard.name]
        return passed.time if passed else 0, hashlib.sha256(f"{commit} {shard.name}".encode()).digest()

    return sorted(shards, key=key)


def fits(shard: Shard, minutes: float) -> bool:
    return shard.minutes is not None and shard.minutes <= minutes
