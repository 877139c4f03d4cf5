"""Runs the test suites of tests/suites.toml."""
import argparse
import json
import os
import sys
import time

import rotation
import selection
from execution import Executor
from table import GATE, ROOT, Shard, load


def run_shard(executor: Executor, shard: Shard, times: int) -> bool:
    commit = rotation.current_commit()
    began = time.monotonic()
    has_passed = all(executor.run(shard) for _ in range(times))
    minutes = (time.monotonic() - began) / 60
    print(f"== {shard.name} {'passed' if has_passed else 'FAILED'} in {minutes:.1f} min", flush=True)
    rotation.record(shard, rotation.Pass(time.time(), commit, minutes / times) if has_passed else None)
    return has_passed


def run_shards(executor: Executor, shards: list[Shard], *, are_named: bool, once: bool = False) -> list[str]:
    """Runs shards, and returns the names of those that failed. A named one also fails if it cannot run."""
    failed = []
    for shard in shards:
        if obstacle := executor.obstacle(shard):
            print(f"{'FAILED' if are_named else 'SKIPPED'} {shard.name}: needs {obstacle}", flush=True)
            failed += [shard.name] if are_named else []
        elif not run_shard(executor, shard, 1 if once else shard.repeat):
            failed.append(shard.name)
    return failed


def plan(executor: Executor) -> tuple[list[Shard], list[Shard]]:
    """Returns the shards that changes and failures call for, and then the others, each in order."""
    shards = [shard for shard in executor.table.shards if shard.heavy and not executor.obstacle(shard)]
    queue = rotation.read_queue()
    changed = rotation.changed_paths(queue)
    waiting = [shard for name in queue.waiting for shard in shards if shard.name == name and selection.fits(shard)]
    touched = selection.touched(shards, changed, rotation.git("ls-files"))
    due = selection.unique([*selection.required(shards, changed), *waiting, *touched])
    passes = {shard.name: passed.time for shard in shards if (passed := rotation.last_pass(shard))}
    others = [shard for shard in shards if shard not in due]
    return due, selection.overdue(others, passes, time.strftime("%F", time.gmtime()))


def rotate(executor: Executor, minutes: float) -> list[str]:
    """Runs the shards of the plan that fit, and returns the names of those that failed."""
    due, overdue = plan(executor)
    rotation.write_queue(rotation.Queue(rotation.current_commit(), [shard.name for shard in due]))
    end = time.monotonic() + 60 * minutes
    failed = []
    for shard in [*due, *overdue]:
        if selection.fits(shard, (end - time.monotonic()) / 60) and not run_shard(executor, shard, 1):
            failed.append(shard.name)
    if waiting := rotation.read_queue().waiting:
        print(f"== first in line next time: {' '.join(waiting)}")
    return failed


def print_plan(executor: Executor) -> None:
    due, overdue = plan(executor)
    chosen = selection.within([*due, *overdue])
    for shard in chosen:
        print(f"{shard.name:28} {shard.minutes:>3g} min  {'due' if shard in due else 'overdue'}")
    if waiting := [shard.name for shard in due if shard not in chosen]:
        print(f"no time for: {' '.join(waiting)}")


def print_status(executor: Executor) -> None:
    suite = None
    for shard in executor.table.shards:
        if shard.suite != suite:
            suite = shard.suite
            print(f"{suite}: {shard.about}")
        remark = ""
        if obstacle := executor.obstacle(shard):
            remark = f"; needs {obstacle}"
        elif shard.heavy and not selection.fits(shard):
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
    rotation_command = commands.add_parser("rotate", help="run the heavy shards that are touched or overdue")
    rotation_command.add_argument("minutes", type=float, nargs="?", default=selection.MINUTES)
    commands.add_parser("plan", help="print the shards that `rotate` would run")
    commands.add_parser("list", help="list the suites with their last pass")
    commands.add_parser("names", help="print the shards that need no GPU as JSON")
    arguments = parser.parse_args()

    os.chdir(ROOT)
    table = load()
    executor = Executor(table, 1.5 * selection.MINUTES) if arguments.command == "rotate" else Executor(table)
    everything = [shard for shard in table.shards if shard.heavy or shard.name == GATE]
    failed = []
    match arguments.command:
        case "run":
            if unknown := [name for name in arguments.names if not table.select(name)]:
                parser.error(f"there is no suite `{unknown[0]}`; `make suites` lists them")
            selected = [shard for name in arguments.names for shard in table.select(name)]
            failed = run_shards(executor, selected, are_named=True, once=arguments.once)
        case "all":
            failed = run_shards(executor, everything, are_named=False)
        case "rotate":
            failed = rotate(executor, arguments.minutes)
        case "plan":
            print_plan(executor)
        case "names":
            print(json.dumps([shard.name for shard in everything if "gpu" not in shard.needs]))
    if arguments.command in ("all", "list"):
        print_status(executor)
    if failed:
        print(f"error: failed; repeat with: make test SUITE='{' '.join(failed)}'", file=sys.stderr)
    return 1 if failed else 0


sys.exit(main())
