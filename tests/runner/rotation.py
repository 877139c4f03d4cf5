"""Records each shard's last pass on this machine, and the shards that are waiting for their turn."""
import dataclasses
import json
import os
import subprocess
import time
from pathlib import Path

from table import ROOT, Shard

RECORDS = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "towline-tests/passes")


@dataclasses.dataclass(frozen=True)
class Pass:
    time: float
    commit: str
    minutes: float

    def __str__(self) -> str:
        day = time.strftime("%Y-%m-%d", time.gmtime(self.time))
        return f"passed on {day} at {self.commit[:8]} in {self.minutes:.1f} min"


@dataclasses.dataclass
class Queue:
    # The commit of the last rotation.
    commit: str = ""
    # The shards that failed, or were touched and did not fit, in the order in which they will run.
    waiting: list[str] = dataclasses.field(default_factory=list)


def record_path(shard: Shard) -> Path:
    return RECORDS / f"{shard.name.replace('/', '.')}.json"


def last_pass(shard: Shard) -> Pass | None:
    try:
        return Pass(**json.loads(record_path(shard).read_text()))
    except (OSError, ValueError, TypeError):
        return None


def write(path: Path, value: Pass | Queue) -> None:
    RECORDS.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(dataclasses.asdict(value)))


def read_queue() -> Queue:
    try:
        return Queue(**json.loads((RECORDS / "queue").read_text()))
    except (OSError, ValueError, TypeError):
        return Queue()


def write_queue(queue: Queue) -> None:
    write(RECORDS / "queue", queue)


def record(shard: Shard, passed: Pass | None) -> None:
    """Records a pass, which ends a shard's wait, or a failure, which makes it first in line."""
    queue = read_queue()
    queue.waiting = [name for name in queue.waiting if name != shard.name]
    if passed:
        write(record_path(shard), passed)
    elif shard.heavy:
        queue.waiting.insert(0, shard.name)
    write_queue(queue)


def git(*words: str) -> list[str]:
    """Returns the lines that git prints, or none if it fails."""
    done = subprocess.run(["git", "-c", "core.quotePath=false", *words], cwd=ROOT, capture_output=True, text=True,
                          check=False)
    return done.stdout.splitlines() if done.returncode == 0 else []


def current_commit() -> str:
    return next(iter(git("rev-parse", "HEAD")), "unknown")


def changed_paths(queue: Queue) -> list[str]:
    """Returns the paths that differ from the last rotation. Without one, the change is what the upstream
    branch lacks, or else the last commit."""
    base = git("rev-parse", "--verify", f"{queue.commit}^{{commit}}")
    if not base:
        upstream = git("merge-base", "HEAD", "origin/main")
        base = upstream if upstream and upstream != [current_commit()] else ["HEAD^"]
    return git("diff", "--name-only", "--no-renames", *base)
