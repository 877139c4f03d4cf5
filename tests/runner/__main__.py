"""Runs the test suites of tests/suites.toml."""
import argparse
import json
import os
import subprocess
import sys
import time

import rotation
from execution import Executor
from table import GATE, ROOT, Shard, load

# No longer shard is chosen in rotation.
ROTATION_MINUTES = 15


def current_commit() -> str:
    found = subprocess.run(["git", "rev-parse", "HEAD"], capture_output=True, text=True, check=False)
    return found.stdout.strip() or "unknown"


def run_shard(executor: Executor, shard: Shard, times: int) -> bool:
    commit = current_commit()
    began = time.monotonic()
    has_passed = all(executor.run(shard) for _ in range(times))
    minutes = (time.monotonic() - began) / 60
    print(f"== {shard.name} {'passed' if has_passed else 'FAILED'} in {minutes:.1f} min", flush=True)
    if has_passed:
        rotation.record(shard, rotation.Pass(time.time(), commit, minutes / times))
    return has_passed


def run_shards(executor: Executor, shards: list[Shard], *, once: bool = False) -> list[str]:
    """Runs each shard that can run here, and returns the names of those that failed."""
    failed = []
    for shard in shards:
        if obstacle := executor.obstacle(shard):
            print(f"SKIPPED {shard.name}: needs {obstacle}", flush=True)
        elif not run_shard(executor, shard, 1 if once else shard.repeat):
            failed.append(shard.name)
    return failed


def rotate(executor: Executor, minutes: float) -> list[str]:
    """Runs the shards that are most due while they fit, and returns the names of those that failed."""
    end = time.monotonic() + 60 * min(minutes, ROTATION_MINUTES)
    shards = [shard for shard in executor.table.shards if shard.heavy and not executor.obstacle(shard)]
    passes = {shard.name: rotation.last_pass(shard) for shard in shards}
    failed = []
    for shard in rotation.by_urgency(shards, passes, current_commit()):
        minutes_left = (end - time.monotonic()) / 60
        if rotation.fits(shard, minutes_left) and not run_shard(executor, shard, 1):
            failed.append(shard.name)
    return failed


def print_status(executor: Executor) -> None:
    suite = None
    for shard in executor.table.shards:
        if shard.suite != suite:
            suite = shard.suite
            print(f"{suite}: {shard.about}")
        remark = ""
        if obstacle := executor.obstacle(shard):
            remark = f"; needs {obstacle}"
        elif shard.heavy and not rotation.fits(shard, ROTATION_MINUTES):
            remark = "; not in rotation"
        minutes = "not timed" if shard.minutes is None else f"{shard.minutes:g} min"
        print(f"  {shard.name:26} {minutes:>9}  {rotation.last_pass(shard) or 'never run'}{remark}")


def main() -> int:
    parser = argparse.ArgumentParser(prog="tests/runner", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    run = commands.add_parser("run", help="run suites or shards")
    run.add_argument("names", nargs="+")
    run.add_argument("--once", action="store_true", help="ignore `repeat`, as the rotation does")
    commands.add_parser("all", help="run every suite")
    commands.add_parser("rotate", help="run the heavy shards that are due").add_argument("minutes", type=float)
    commands.add_parser("list", help="list the suites with their last pass")
    commands.add_parser("names", help="print the shards of `all` as JSON")
    arguments = parser.parse_args()

    os.chdir(ROOT)
    table = load()
    executor = Executor(table, 2 * ROTATION_MINUTES) if arguments.command == "rotate" else Executor(table)
    everything = [shard for shard in table.shards if shard.heavy or shard.name == GATE]
    failed = []
    match arguments.command:
        case "run":
            if unknown := [name for name in arguments.names if not table.select(name)]:
                parser.error(f"there is no suite `{unknown[0]}`; `make suites` lists them")
            selected = [shard for name in arguments.names for shard in table.select(name)]
            failed = run_shards(executor, selected, once=arguments.once)
        case "all":
            failed = run_shards(executor, everything)
        case "rotate":
            failed = rotate(executor, arguments.minutes)
        case "names":
            print(json.dumps([shard.name for shard in everything]))
    if arguments.command in ("all", "rotate", "list"):
        print_status(executor)
    if failed:
        print(f"error: failed; repeat with: make test SUITE='{' '.join(failed)}'", file=sys.stderr)
    return 1 if failed else 0


sys.exit(main())
