"""`make bench-events`: prints the feed's share of a compile, and the delay of `tow events -f`.

    feed.py FOLDER_OF_THE_BINARIES [FILES]

gcc compiles generated files in a microVM with the local image. The difference between two compiles is
larger than the feed's cost, so that cost is added up instead: the time in the sensors, all other CPU
time of the guest outside the workload, and all CPU time of the node agent. It is an upper bound.
"""
import json
import os
import statistics
import subprocess
import sys
import time
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/scenarios"))
import harness
from clusters import Sandbox, embedded

FILES = int(sys.argv[2]) if sys.argv[2:] else 20
EVENTS = 40
GOAL_PERCENT, GOAL_MS = 2, 250
# Runs in the sandbox as root. Each line of input starts a compile, whose seconds it prints.
COMPILE = r"""
import ctypes, json, os, struct, subprocess, sys

def bpf(command, number):
    attributes = ctypes.create_string_buffer(struct.pack("I", number), 16)
    return ctypes.CDLL(None).syscall(321, command, attributes, 16), struct.unpack("4I", attributes)[1]

def field(path, name):
    return int(next(line for line in open(path) if line.startswith(name)).split()[1])

def seconds():
    workload = field("/tmp/cgroups/workload/cpu.stat", "usage_usec") / 1e6
    # The root cgroup counts timer ticks, which an emulated CPU loses.
    guest = sum(int(line.split()[7]) for line in open("/proc/schedstat") if line.startswith("cpu")) / 1e9
    sensors = sum(field(f"/proc/self/fdinfo/{program}", "run_time_ns") for program in programs) / 1e9
    return [workload, guest, sensors]

programs, found = [], bpf(11, 0)
while found[0] == 0:
    programs.append(bpf(13, found[1])[0])
    found = bpf(11, found[1])
os.chdir("/tmp")
subprocess.run("mkdir cgroups; mount -t cgroup2 none cgroups; echo 1 > /proc/sys/kernel/bpf_stats_enabled", shell=True)
function = "int f{0}(int *a, int n) {{ int s = {0}; while (n--) s = s * 31 + a[n] / {0}; return printf(\"%d\", s); }}\n"
open("a.c", "w").write("#include <stdio.h>\n" + "".join(function.format(n) for n in range(1, 30)))
for line in sys.stdin:
    before = seconds()
    for number in range(int(line)):
        subprocess.run(["gcc", "-O2", "-c", "a.c", "-o", f"{number}.o"], check=True)
    print(json.dumps([len(programs), *(now - then for now, then in zip(seconds(), before))]), flush=True)
"""


def node_seconds() -> float:
    [pid] = [pid for pid, command in harness.processes(harness.root).items() if "towline-node-agent" in command]
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def start(*words: str) -> subprocess.Popen[str]:
    command, pipe = embedded().command(*words), subprocess.PIPE
    return subprocess.Popen(command, env=embedded().env, stdin=pipe, stdout=pipe, text=True)


def ask(process: subprocess.Popen[str], line: object) -> str:
    assert process.stdin and process.stdout
    print(line, file=process.stdin, flush=True)
    return process.stdout.readline()


def row(figure: str, goal: str, result: str, is_met: bool) -> None:
    print(f"| {figure} | {goal} | {result} | {'yes' if is_met else '**no**'} |", flush=True)


def cost(box: Sandbox) -> None:
    compiler = start("exec", "--no-sync", "-u", "root", box.name, "--", harness.PYTHON, "-c", COMPILE)
    ask(compiler, 1)
    before = node_seconds()
    programs, workload, guest, sensors = json.loads(ask(compiler, FILES))
    assert programs, "the guest has no sensors"
    parts = {"sensors": sensors, "rest of the guest": guest - workload, "node agent": node_seconds() - before}
    percent = 100 * sum(parts.values()) / workload
    detail = ", ".join(f"{name} {100 * value / workload:.2f} %" for name, value in parts.items())
    row(f"CPU time, of a compile that takes {workload:.0f} s", f"< {GOAL_PERCENT} %", f"{percent:.2f} % ({detail})",
        percent < GOAL_PERCENT)
    compiler.communicate()


def delay(box: Sandbox) -> None:
    """Each time includes the way of a line of input to the shell that then writes a file."""
    follower = start("events", "-f", "--kind=file", box.name)
    shell = start("exec", "--no-sync", box.name, "--", "sh", "-c", "while read name; do : > /tmp/$name; echo; done")
    assert follower.stdout
    times = []
    for number in range(EVENTS + 1):
        began = time.perf_counter()
        ask(shell, f"mark-{number}-")
        next(line for line in follower.stdout if f"mark-{number}-" in line)
        times.append((time.perf_counter() - began) * 1000)
    median, worst = statistics.median(times[1:]), max(times[1:])
    row("From a write to `tow events -f`", f"≤ {GOAL_MS} ms", f"{median:.0f} ms (at most {worst:.0f} ms)", worst <= GOAL_MS)
    follower.kill()
    shell.communicate()


def main() -> None:
    box = embedded().create(image="local", isolation="vm", memory="1g")
    print("| Figure | Goal | Result | Met |\n|---|---|---|---|")
    cost(box)
    delay(box)


with harness.session(sys.argv[1]):
    main()
