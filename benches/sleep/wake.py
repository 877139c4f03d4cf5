"""`make bench-sleep`: prints the costs of a wake, of sleeping sandboxes, and of many starts at once.

    wake.py FOLDER_OF_THE_BINARIES [--small] [--only wake,asleep,burst] [--burst-isolation vm]

The wake uses a VM under emulation, and the sleeping sandboxes use process isolation. `--small` only
checks that the benchmark works.
"""
import argparse
import contextlib
import re
import statistics
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/scenarios"))
import harness
from clusters import Embedded, Sandbox
from harness import wait_for
from network import unique

parser = argparse.ArgumentParser()
parser.add_argument("binaries")
parser.add_argument("--small", action="store_true")
parser.add_argument("--only", type=lambda text: text.split(","), default=["wake", "asleep", "burst"])
parser.add_argument("--burst-isolation", choices=["process", "vm"], default="process")
OPTIONS = parser.parse_args()
RUNS, SLEEPERS, BURST, QUIET_S = (3, 10, 10, 5) if OPTIONS.small else (15, 1000, 50, 30)
# The sandboxes that are awake at one time while the sleeping ones are created.
BATCH = 5 if OPTIONS.small else 20


def row(figure: str, goal: str, result: str, is_met: bool) -> None:
    print(f"| {figure} | {goal} | {result} | {'yes' if is_met else '**no**'} |", flush=True)


def seconds(action: Callable[[], object]) -> float:
    began = time.monotonic()
    action()
    return time.monotonic() - began


def run_new(laptop: Embedded, isolation: str, *flags: str) -> Sandbox:
    """Creates a sandbox, and runs a command in it."""
    box = Sandbox(laptop, unique())
    laptop.tow("run", "--no-sync", "--new", "--name", box.name, "--image=base:1", f"--isolation={isolation}",
               "--cpus=1", "--memory=256m", "--disk=256m", *flags, "--", "true")
    return box


def wake(laptop: Embedded) -> None:
    """Times the same `tow run` in the stopped and in the sleeping sandbox of an empty folder."""
    box = Sandbox(laptop, unique())

    def command() -> None:
        laptop.tow("run", "--name", box.name, *laptop.flags(isolation="vm"), "--", "true")

    def start() -> float:
        laptop.tow("stop", box.name)
        return seconds(command)

    command()
    wait_for("a warm start", lambda: start() and box.inspect()["start"] == "warm", 600)
    starts, sleeps, wakes = [], [], []
    for _ in range(RUNS):
        starts.append(start())
        sleeps.append(seconds(lambda: laptop.tow("sleep", box.name)))
        wakes.append(seconds(command))
        assert box.inspect()["start"] == "resumed"
    warm, sleep, woken = (statistics.median(it) * 1000 for it in (starts, sleeps, wakes))
    row("wake, until a command answers", f"≤ a warm start ({warm:.0f} ms)",
        f"{woken:.0f} ms; falling asleep takes {sleep:.0f} ms", woken <= warm)
    box.remove()


def node_figures(laptop: Embedded) -> dict[str, float]:
    """Measures the node agent, once the threads and the timers of its earlier work have ended."""
    time.sleep(15 if OPTIONS.small else 75)
    running = harness.processes(laptop.root)
    [agent] = [Path(f"/proc/{pid}") for pid, command in running.items() if "towline-node-agent --config" in command]

    def switches() -> dict[str, int]:
        found = {}
        for task in agent.glob("task/*"):
            with contextlib.suppress(OSError):
                found[task.name] = int(re.findall(r"\nvoluntary_ctxt_switches:\s*(\d+)", (task / "status").read_text())[0])
        return found

    before = switches()
    time.sleep(QUIET_S)
    wake_ups = sum(count - before.get(task, 0) for task, count in switches().items())
    return {"processes": len(running), "files": len(list(agent.glob("fd/*"))), "wake-ups": wake_ups / QUIET_S,
            "KiB": int(re.findall(r"RssAnon:\s*(\d+)", (agent / "status").read_text())[0])}


def asleep(laptop: Embedded) -> None:
    def add(count: int) -> None:
        for _ in range(count // BATCH):
            with ThreadPoolExecutor(BATCH) as pool:
                list(pool.map(lambda _: run_new(laptop, "process", "--idle=2s"), range(BATCH)))
            wait_for("their sleep", lambda: all(it["state"] == "asleep" for it in laptop.json("ls")), 180)

    # The first batch brings the node agent's pools and caches to their size.
    add(BATCH)
    before = node_figures(laptop)
    add(SLEEPERS)
    after = node_figures(laptop)
    more = {name: after[name] - before[name] for name in after}
    figure = f"{SLEEPERS:,} sleeping sandboxes"
    row(f"{figure}: more processes and open files", "none", f"{more['processes']} and {more['files']}",
        more["processes"] <= 0 and more["files"] < SLEEPERS / 100 + 2)
    row(f"{figure}: the node agent's wake-ups", "none for each",
        f"{after['wake-ups']:.1f} a second; {before['wake-ups']:.1f} without them", more["wake-ups"] < 2)
    row(f"{figure}: the node agent's memory", "≤ 50 KiB each", f"{more['KiB'] / SLEEPERS:.1f} KiB",
        more["KiB"] <= 50 * SLEEPERS)
    laptop.remove_all()


def burst(laptop: Embedded) -> None:
    def create(at_once: int) -> float:
        with ThreadPoolExecutor(at_once) as pool:
            took = seconds(lambda: list(pool.map(lambda _: run_new(laptop, OPTIONS.burst_isolation), range(BURST))))
        laptop.remove_all()
        return took

    run_new(laptop, OPTIONS.burst_isolation).remove()
    serial, parallel = create(1), create(BURST)
    row(f"{BURST} sandboxes at once with `tow run`, {OPTIONS.burst_isolation} isolation",
        f"≤ 0.6 × one after another ({serial:.1f} s)", f"{parallel:.1f} s", parallel <= 0.6 * serial)


def main() -> None:
    # A ready guest is not a warm start, and would be counted among the processes.
    laptop = Embedded(node="cpus = 256\nready_guests = 0\n")
    print("| figure | goal | measured | met |\n|---|---|---|---|")
    for part in wake, asleep, burst:
        if part.__name__ in OPTIONS.only:
            part(laptop)


harness.LONG = True
with harness.session(OPTIONS.binaries):
    main()
