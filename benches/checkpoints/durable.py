"""`make bench-checkpoints`: prints the costs of checkpoints, drains and recoveries.

    durable.py FOLDER_OF_THE_BINARIES [--small] [--runs N] [--only sent,stall,build,drain,kill]

Two nodes keep their data on an XFS loop image each, and run `process` sandboxes. All data is random,
so compression saves nothing. It needs 12 GiB in /tmp. `--small` only checks that the benchmark works.
"""
import argparse
import functools
import itertools
import re
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/scenarios"))
import harness
import images
from clusters import Fleet, Sandbox
from harness import run, wait_for
from network import unique

FIGURES = ["sent", "stall", "build", "drain", "kill"]
parser = argparse.ArgumentParser()
parser.add_argument("binaries")
parser.add_argument("--small", action="store_true")
parser.add_argument("--runs", type=int, default=3)
parser.add_argument("--only", type=lambda text: text.split(","), default=FIGURES)
OPTIONS = parser.parse_args()
# The data on a disk of 4 GiB, and the data of a sandbox that moves.
DATA_MIB, RUNS = (128, 1) if OPTIONS.small else (2048, OPTIONS.runs)
BUILD_S, INTERVAL_S = (6, 2) if OPTIONS.small else (90, 30)
NODES, LEASE_S, MIB = ["a", "b"], 12, 1 << 20


def row(figure: str, goal: str, result: str, is_met: bool | None) -> None:
    met = {True: "yes", False: "**no**", None: ""}[is_met]
    print(f"| {figure} | {goal} | {result} | {met} |", flush=True)


def seconds(action: Callable[[], object]) -> float:
    began = time.monotonic()
    action()
    return time.monotonic() - began


def loopback_bytes() -> int:
    """Only the nodes use this namespace's loopback device, to reach each other."""
    found = re.search(r"lo: *(\d+)", Path("/proc/self/net/dev").read_text())
    assert found
    return int(found[1])


def image() -> Path:
    probe = harness.root / "probe"
    run("cc", "-O2", "-static", "-o", probe, Path(__file__).with_name("probe.c"))
    function = "int f{0}(int *a, int n) {{ int s = {0}; while (n--) s = s * 31 + a[n] / {0}; return s; }}\n"
    source = "".join(function.format(number) for number in range(1, 1000))
    programs = ["/usr/bin/gcc", "/usr/bin/as", run("gcc", "-print-prog-name=cc1").out]
    return images.build("bench", programs, files={"/bin/probe": probe.read_bytes(), "/source.c": source})


class Bench:
    def __init__(self) -> None:
        self.fleet = Fleet()
        self.tow = self.fleet.operator.tow
        # The fleet's first node has no reflinks, and must hold no copies.
        self.tow("node", "drain", "n1")
        for name in NODES:
            folder, disk = self.fleet.root / name, self.fleet.root / f"{name}.xfs"
            folder.mkdir()
            run("truncate", "--size=24G", disk)
            run("mkfs.xfs", "-q", "-m", "reflink=1", disk)
            device = run("losetup", "--find", "--show", "--direct-io=on", disk).out
            run("mount", device, folder)
            # The device stays until it is unmounted.
            run("losetup", "--detach", device)
            harness.cleanup.callback(run, "umount", "--lazy", folder)
            self.fleet.add_node(name)
        self.tow("image", "import", "--shared", image(), "bench:1")
        # Both nodes fetch the image.
        box = self.create(0)
        self.tow("move", box.name, "--node", next(name for name in NODES if name != self.node_of(box)))
        self.remove(box)
        self.idle_mib = min(self.memory_mib("VmRSS"))
        self.peak_mib = 0.0

    def memory_mib(self, field: str) -> list[float]:
        agents = [pid for pid, command in harness.processes(harness.root).items()
                  if re.fullmatch(r"\S*towline-node-agent --config \S*/[ab]\.toml ", command)]
        found = [re.search(rf"{field}:\s*(\d+)", Path(f"/proc/{pid}/status").read_text()) for pid in agents]
        return [int(match[1]) / 1024 for match in found if match]

    def note_memory(self) -> None:
        self.peak_mib = max(self.peak_mib, *self.memory_mib("VmHWM"))

    def create(self, data_mib: int, *flags: str) -> Sandbox:
        box = Sandbox(self.fleet.operator, unique())
        self.tow("run", "--detach", "--restart", "--no-sync", "--new", "--name", box.name, "--image=bench:1",
                 "--isolation=process", "--cpus=1", "--memory=512m", "--disk=4g", *flags, "--", "probe", "beat")
        box.sh(f"dd if=/dev/urandom of=/data bs=1M count={data_mib}; sync")
        return box

    def remove(self, box: Sandbox) -> None:
        """Also waits until the nodes have freed the space, which would disturb the next figure."""
        objects = lambda: [path for name in NODES for path in (self.fleet.root / name).glob("checkpoints/**/" + "?" * 64)]
        box.remove()
        for checkpoint in self.fleet.operator.json("checkpoint", "ls"):
            if checkpoint["kind"] == "manual":
                self.tow("checkpoint", "rm", checkpoint["name"])
        wait_for("the collection", lambda: not objects(), 120)
        for name in NODES:
            run("fstrim", self.fleet.root / name)

    def node_of(self, box: Sandbox) -> str:
        return self.fleet.node_of(box.inspect())

    def checkpoint(self, box: Sandbox) -> None:
        """Takes a checkpoint, and waits for its copy."""
        name = unique()
        self.tow("checkpoint", box.name, "--name", name)
        listed = lambda: self.fleet.operator.json("checkpoint", "ls")
        wait_for("a copy", lambda: any(it["name"] == name and it["off_node"] for it in listed()), 600)

    def gap(self, box: Sandbox, action: Callable[[], object]) -> tuple[float, float]:
        """Returns the times of the beats before and after the interruption that `action` causes."""
        def longest() -> tuple[float, float] | None:
            lines = box.exec("cat", "/beats", check=False).out.splitlines()
            beats = [float(line) for line in lines if re.fullmatch(r"\d{10}\.\d{3}", line)]
            pairs = [pair for pair in itertools.pairwise(beats) if pair[1] > began]
            return max(pairs, key=lambda pair: pair[1] - pair[0]) if pairs and beats[-1] > ended else None

        began = time.time()
        action()
        ended = time.time()
        return wait_for("a beat", longest)

    def sent(self) -> None:
        box = self.create(DATA_MIB)
        self.checkpoint(box)
        folder = self.fleet.root / self.node_of(box)
        [disk], copy = folder.glob("sandboxes/*/upper.img"), folder / "copy.img"
        files = "mkdir /new; for n in $(seq 2048); do head -c 16384 /dev/urandom >/new/$n; done"
        for figure, script, goal in [
            ("64 MiB changed on a 4 GiB disk", f"probe scatter /data 32 {MIB}; {files}", 1.5),
            ("4 MiB changed in scattered pieces of 4 KiB", "probe scatter /data 1024 4096", None),
        ]:
            run("cp", "--reflink=always", disk, copy)
            box.sh(f"{script}; sync")
            before = loopback_bytes()
            self.checkpoint(box)
            sent = (loopback_bytes() - before) / MIB
            stats = run("rsync", "--inplace", "--no-whole-file", "--ignore-times", "-z", "--stats", disk, copy).out
            totals = re.findall(r"Total bytes \w+: ([\d,]+)", stats)
            rsync = sum(int(total.replace(",", "")) for total in totals) / MIB
            copy.unlink()
            ratio = sent / int(figure.split()[0])
            row(f"Bytes sent for {figure}", f"≤ {goal} ×" if goal else "",
                f"{ratio:.2f} × ({sent:.1f} MiB; `rsync -z --inplace` {rsync:.1f} MiB)", ratio <= goal if goal else None)
        self.remove(box)

    def stall(self) -> None:
        for data_mib, pieces in [(16, 0), (DATA_MIB, 0), (DATA_MIB, DATA_MIB * 8)]:
            box = self.create(data_mib)
            self.checkpoint(box)
            if pieces:
                box.sh(f"probe scatter /data {pieces} 4096")
                self.checkpoint(box)
            command = self.fleet.operator.command("exec", "--no-sync", box.name, "--", "probe", "stall")
            with subprocess.Popen(command, env=self.fleet.operator.env, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as probe:
                stalls = []
                for _ in range(3 * RUNS):
                    box.sh(f"probe scatter /data 4 {MIB}")
                    longest_ms(probe)
                    self.checkpoint(box)
                    stalls.append(longest_ms(probe))
                time.sleep(RUNS)
                idle = longest_ms(probe)
            data = f"{data_mib} MiB of data" + (f", overwritten in {pieces} places" if pieces else "")
            row(f"The longest write during a checkpoint, with {data}", "≤ 100 ms",
                f"{statistics.median(stalls):.0f} ms (at most {max(stalls):.0f} ms; {idle:.0f} ms without)", max(stalls) <= 100)
            self.remove(box)

    def build(self) -> None:
        def build(files: int, *flags: str) -> float:
            box = self.create(0, *flags)
            script = f"mkdir /out; cd /out; for n in $(seq {files}); do gcc -g -save-temps -nostdinc -c /source.c -o $n.o; done"
            took = seconds(lambda: box.sh(script))
            self.remove(box)
            return took

        files = round(10 * BUILD_S / build(10))
        pairs = [(build(files), build(files, f"--checkpoint-every={INTERVAL_S}s")) for _ in range(RUNS)]
        without, with_them = (statistics.median(times) for times in zip(*pairs))
        row(f"A build with a checkpoint every {INTERVAL_S} s", "≤ 1.05 ×",
            f"{with_them / without:.2f} × ({with_them:.1f} against {without:.1f} s)", with_them <= 1.05 * without)

    def drain(self) -> None:
        def drain() -> None:
            node = self.node_of(box)
            self.tow("node", "drain", node)
            wait_for("the move", lambda: self.node_of(box) != node, 600)
            self.tow("node", "uncordon", node)

        restarts, drains = [], []
        for _ in range(RUNS):
            box = self.create(DATA_MIB)
            before, after = self.gap(box, functools.partial(self.tow, "restart", box.name))
            restarts.append(after - before)
            before, after = self.gap(box, drain)
            drains.append(after - before)
            self.remove(box)
        restart, moved = statistics.median(restarts), statistics.median(drains)
        row(f"Downtime of a drained sandbox with {DATA_MIB} MiB of data", "≤ a stop and a start, plus 1 s",
            f"{moved:.2f} s (a stop and a start {restart:.2f} s)", moved <= restart + 1)

    def kill(self) -> None:
        box = self.create(DATA_MIB, "--on-node-loss=restore", f"--checkpoint-every={INTERVAL_S}s")
        starts, recoveries = [], []
        for _ in range(RUNS):
            self.tow("stop", box.name)
            began = time.time()
            starts.append(self.gap(box, lambda: self.tow("start", box.name))[1] - began)
            self.checkpoint(box)
            self.note_memory()
            node, began = self.node_of(box), time.time()

            def kill(node: str = node) -> None:
                self.fleet.power_off(node)
                wait_for("the recovery", lambda: self.node_of(box) != node, 600)

            recoveries.append(self.gap(box, kill)[1] - began)
            self.fleet.start(node)
            wait_for("the node", lambda node=node: self.fleet.nodes()[node]["state"] == "ready")
            for displaced in self.fleet.root.glob(f"{node}/displaced/*"):
                displaced.unlink()
        start, recovery = statistics.median(starts), statistics.median(recoveries)
        row("From the kill of a node until the command runs again", f"≤ the lease's {LEASE_S} s and a start, plus 2 s",
            f"{recovery:.1f} s (a start {start:.2f} s)", recovery <= LEASE_S + start + 2)
        self.remove(box)


def longest_ms(probe: subprocess.Popen[bytes]) -> float:
    assert probe.stdin and probe.stdout
    probe.stdin.write(b"?")
    probe.stdin.flush()
    return 1000 * float(probe.stdout.readline())


def main() -> None:
    bench = Bench()
    print("| Figure | Goal | Result | Met |\n|---|---|---|---|")
    for figure in FIGURES:
        if figure in OPTIONS.only:
            getattr(bench, figure)()
            bench.note_memory()
    growth = bench.peak_mib - bench.idle_mib
    row("A node agent's highest RSS during all of these", "≤ 128 MiB over idle",
        f"{growth:.0f} MiB over {bench.idle_mib:.0f} MiB", growth <= 128)


with harness.session(OPTIONS.binaries):
    harness.TIMEOUT *= 5
    try:
        main()
    except AssertionError:
        print(harness.log_tails(), file=sys.stderr)
        raise
