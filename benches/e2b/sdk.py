"""`make bench-e2b`: prints the time of a command through E2B's Python SDK, and of creations at once.

    sdk.py FOLDER_OF_THE_BINARIES [--runs N] [--sandboxes N] [--isolation vm]

The default is process isolation, so that emulation has no effect.
"""
import argparse
import json
import statistics
import sys
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/scenarios"))
import e2b_api
import harness

RATIO_GOAL = 0.6

# The two take turns in one sandbox. The SDK runs each command in a login shell.
COMMANDS = """
import json, subprocess, time
def milliseconds(work):
    began = time.perf_counter()
    work()
    return (time.perf_counter() - began) * 1000
box = Sandbox.create(timeout=3600, metadata={{"towline.name": "measured"}})
direct = lambda: subprocess.run({command}, env={env}, cwd="/", check=True, stdin=subprocess.DEVNULL)
print(json.dumps([(milliseconds(lambda: box.commands.run("true")), milliseconds(direct)) for _ in range({runs})]))
box.kill()
"""

CREATIONS = """
import asyncio, json, time
async def ready():
    box = await AsyncSandbox.create(timeout=3600, request_timeout=900)
    await box.commands.run("true")
    return box
async def in_turn(count):
    return [await ready() for _ in range(count)]
async def at_once(count):
    return await asyncio.gather(*(ready() for _ in range(count)))
async def seconds(way, count):
    began = time.perf_counter()
    boxes = await way(count)
    elapsed = time.perf_counter() - began
    await asyncio.gather(*(box.kill() for box in boxes))
    return elapsed
async def main():
    await seconds(in_turn, 1)
    print(json.dumps([await seconds(at_once, {count}), await seconds(in_turn, {count})]))
asyncio.run(main())
"""


def row(figure: str, goal: str, measured: str, is_met: bool) -> None:
    print(f"| {figure} | {goal} | {measured} | {'yes' if is_met else '**no**'} |", flush=True)


def main(args: argparse.Namespace) -> None:
    api = e2b_api.Cluster(ingress=f'isolation = "{args.isolation}"\nmemory_mib = 256\n', node="cpus = 256\n",
                          env={"TOWLINE_ACCEL": "auto"} if args.isolation == "vm" else {})
    print("| figure | goal | measured | met |\n|---|---|---|---|")
    command = [str(word) for word in api.command("exec", "measured", "--", "true")]
    pairs = json.loads(api.python(COMMANDS.format(command=command, env=api.env, runs=args.runs)).out)
    sdk, tow = (statistics.median(times) for times in zip(*pairs, strict=True))
    row('`commands.run("true")` through the SDK', "≤ `tow exec`", f"{sdk:.1f} against {tow:.1f} ms", sdk <= tow)
    key = api.variables(f"--max-sandboxes={args.sandboxes}")
    at_once, in_turn = json.loads(api.python(CREATIONS.format(count=args.sandboxes), key).out)
    row(f"{args.sandboxes} sandboxes created at once, until each has run a command",
        f"≤ {RATIO_GOAL} × one after another; no failure",
        f"{at_once / in_turn:.2f} × ({at_once:.1f} against {in_turn:.1f} s)", at_once <= RATIO_GOAL * in_turn)


parser = argparse.ArgumentParser()
parser.add_argument("binaries")
parser.add_argument("--runs", type=int, default=500)
parser.add_argument("--sandboxes", type=int, default=50)
parser.add_argument("--isolation", choices=["process", "vm"], default="process")
arguments = parser.parse_args()
harness.LONG, harness.TIMEOUT = True, 3600
with harness.session(arguments.binaries):
    main(arguments)
