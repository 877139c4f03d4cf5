"""`make bench-reclaim`: prints what a microVM keeps on its host after deletions and after a build.

    host.py FOLDER_OF_THE_BINARIES [--only disk|memory]

The memory is measured after six idle minutes. Under emulation it needs QEMU 8.2 or newer on the PATH.
"""
import argparse
import os
import re
import sys
import time
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/scenarios"))
import harness
from clusters import Embedded, Sandbox

MIB = 1 << 20
DISK_GOAL_MIB = 10
MEMORY_SLACK_MIB = 100
IDLE_S = 360
# Allocates memory and writes files, as a build does.
BUILD = f"""dd if=/dev/zero of=/dev/null bs={200 * MIB} count=1
for number in $(seq 200); do head -c {MIB} /dev/zero >/object-$number; done; sync"""


def row(figure: str, goal: str, result: str, is_met: bool) -> None:
    print(f"| {figure} | {goal} | {result} | {'yes' if is_met else '**no**'} |", flush=True)


def folder(box: Sandbox) -> Path:
    return next(box.client.root.rglob(f"sandboxes/{box.inspect()['id']}"))


def mib(text: str, name: str) -> int:
    """Returns a field of /proc/meminfo or of a process's status."""
    return int(re.findall(rf"(?m)^{name}:\s*(\d+) kB", text)[0]) >> 10


def disk(box: Sandbox) -> None:
    box.sh(f"head -c {150 * MIB} /dev/urandom >/big; sync; rm /big")
    box.client.tow("checkpoint", box.name)
    charged = box.client.json("checkpoint", "ls", box.name)[0]["charged_bytes"] / MIB
    allocated = (folder(box) / "upper.img").stat().st_blocks * 512 / MIB
    row("disk file and checkpoint after 150 MiB were written and deleted", f"≤ {DISK_GOAL_MIB} MiB",
        f"{allocated:.1f} and {charged:.1f} MiB", max(allocated, charged) <= DISK_GOAL_MIB)


def memory(box: Sandbox) -> None:
    box.sh(BUILD)
    time.sleep(IDLE_S)
    (vmm,) = harness.processes((folder(box) / "vm").resolve())
    resident = mib(Path(f"/proc/{vmm}/status").read_text(), "VmRSS")
    guest = box.sh("cat /proc/meminfo")
    used = mib(guest, "MemTotal") - mib(guest, "MemAvailable")
    row("an idle microVM after a build, on the host", f"≤ what the guest uses, plus {MEMORY_SLACK_MIB} MiB",
        f"{resident} MiB for {used} in use", resident <= used + MEMORY_SLACK_MIB)


ROWS = {measure.__name__: measure for measure in [disk, memory]}
parser = argparse.ArgumentParser()
parser.add_argument("binaries")
parser.add_argument("--only", choices=ROWS, action="append")
arguments = parser.parse_args()
environment = {"PATH": f"{os.environ['PATH']}{os.pathsep}{harness.PATH}", "TOWLINE_ACCEL": "auto"}
with harness.session(arguments.binaries):
    cluster = Embedded(env=environment)
    print("| figure | goal | measured | met |\n|---|---|---|---|")
    for name in arguments.only or ROWS:
        sandbox = cluster.create(isolation="vm", memory="1g")
        ROWS[name](sandbox)
        sandbox.remove()
