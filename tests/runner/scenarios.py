"""Runs a shard's scenarios with pytest. Each selection has its own process, namespaces and clusters."""
import concurrent.futures
import re
import subprocess
import time
from pathlib import Path

from table import ROOT, Shard

FOLDER = ROOT / "tests/scenarios"
# The start of the line in which a module says how much it has run.
COUNTED = "COUNTED: "
# On this signal pytest still cleans up and writes its report.
DEADLINE = ["timeout", "--foreground", "--signal=INT", "--kill-after=2m", "45m"]


def expand(selections: list[str]) -> list[str]:
    """Replaces `*` with all modules that are not named."""
    others = sorted({path.stem for path in FOLDER.glob("test_*.py")} - set(" ".join(selections).split()))
    return [name for selection in selections for name in (others if selection == "*" else [selection])]


def node_ids(selection: str) -> list[str]:
    """Returns pytest's names for a selection such as `test_ssh Long InMicroVm test_git`."""
    found = []
    for part in re.split(r" (?=test_)", selection):
        module, *classes = part.split()
        path = FOLDER / f"{module}.py"
        found += [f"{path}::{name}" for name in classes] or [str(path)]
    return found


def run_selection(selection: str, env: dict[str, str], folder: Path) -> bool:
    tests = node_ids(selection)
    report = folder / f"{selection.replace(' ', '.')[:200]}.xml"
    began = time.monotonic()
    done = subprocess.run([*DEADLINE, "/usr/bin/python3", "-m", "pytest", "--quiet", f"--junit-xml={report}", *tests],
                          env=env, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
                          text=True, errors="replace", check=False)
    has_passed = done.returncode == 0
    lines = done.stdout.strip().splitlines()
    counts = [line.removeprefix(COUNTED) for line in lines if line.startswith(COUNTED)]
    details = "; ".join([*lines[-1:], *counts]) if has_passed else f"\n{done.stdout}"
    print(f"{'PASS' if has_passed else 'FAIL':>12} [{time.monotonic() - began:8.3f}s] {selection}: {details}", flush=True)
    return has_passed


def run(shard: Shard, env: dict[str, str], folder: Path) -> bool:
    with concurrent.futures.ThreadPoolExecutor(shard.jobs) as pool:
        results = list(pool.map(lambda selection: run_selection(selection, env, folder), expand(shard.scenarios)))
    return all(results)
