"""`make bench-compare`: prints the delays of everyday edits with two builds of Towline.

    edits.py FOLDER_OF_THE_NEW_BINARIES FOLDER_OF_THE_OLD_BINARIES [RUNS]

Each build has an embedded cluster, and a `process` sandbox for a git repository of 10,000 files. The
builds take turns, so that a change in the machine's speed affects both alike.
"""
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/scenarios"))
import harness
from clusters import Embedded

RUNS = int(sys.argv[3]) if sys.argv[3:] else 100
WARM_UP_RUNS = 5
DIRECTORIES, FILES_PER_DIRECTORY = 100, 100
# The pause before each run, as between a person's edits. It lets the previous run's rounds end.
PAUSE_S = 0.15

# Runs on either side. It prints the content of a file each time that sync has replaced it.
WATCHER = r"""
import ctypes, os, sys
IN_MOVED_TO = 0x80
libc = ctypes.CDLL(None)
events = libc.inotify_init()
libc.inotify_add_watch(events, os.path.dirname(sys.argv[1]).encode(), IN_MOVED_TO)
print("ready", flush=True)
while os.read(events, 4096):
    print(open(sys.argv[1]).read().strip(), flush=True)
"""


class Build(Embedded):
    """An embedded cluster of one build, with a synced folder."""

    def __init__(self, name: str, binaries: str) -> None:
        self.binaries = Path(binaries).resolve()
        super().__init__(name)

        self.folder = self.root / "work"
        create_repository(self.folder)
        self.tow("run", "--image=local", "--isolation=process", "--", "true")

        self.remote_watcher = start(self, self.command("exec", "--", harness.PYTHON, "-c", WATCHER, "1/1.c"))
        self.local_watcher = start(self, [harness.PYTHON, "-c", WATCHER, "2/2.c"])
        writer = "echo ready; while read text; do echo $text > 2/2.c; done"
        self.remote_writer = start(self, self.command("exec", "--", "sh", "-c", writer))

    def command(self, *words: object) -> list[str]:
        return [str(self.binaries / "tow"), *map(str, words)]


def create_repository(folder: Path) -> None:
    for directory in range(DIRECTORIES):
        (folder / str(directory)).mkdir()
        for file in range(FILES_PER_DIRECTORY):
            (folder / f"{directory}/{file}.c").write_text(f"int f{directory}_{file};\n" * 50)

    commit = "git -c user.name=Tester -c user.email=tester@example.org -c gc.auto=0 commit -qm first"
    harness.run("sh", "-ec", f"git init -q; git add -A; {commit}; git gc -q", cwd=folder)


def start(build: Build, command: list[str]) -> subprocess.Popen[str]:
    pipe = subprocess.PIPE
    process = subprocess.Popen(command, env=build.env, cwd=build.folder, stdin=pipe, stdout=pipe, text=True)
    harness.cleanup.callback(process.terminate)
    wait_for_line(process, "ready")
    return process


def wait_for_line(process: subprocess.Popen[str], expected: str) -> None:
    assert process.stdout
    for line in process.stdout:
        if line.strip() == expected:
            return
    raise AssertionError(f"a process ended before it printed {expected}")


def local_edit(build: Build, text: str) -> None:
    (build.folder / "1/1.c").write_text(text)
    wait_for_line(build.remote_watcher, text)


def remote_edit(build: Build, text: str) -> None:
    print(text, file=build.remote_writer.stdin, flush=True)
    wait_for_line(build.local_watcher, text)


def command_after_an_edit(build: Build, text: str) -> None:
    (build.folder / "3/3.c").write_text(text)
    assert build.tow("run", "--", "cat", "3/3.c").out == text


def command_that_edits(build: Build, text: str) -> None:
    build.tow("run", "--", "sh", "-c", f"printf {text} > 4/4.c")
    assert (build.folder / "4/4.c").read_text() == text


def compare(label: str, work: Callable[[Build, str], None], new: Build, old: Build) -> None:
    milliseconds: dict[Build, list[float]] = {new: [], old: []}
    for run in range(WARM_UP_RUNS + RUNS):
        for build in (new, old) if run % 2 else (old, new):
            time.sleep(PAUSE_S)
            began = time.perf_counter()
            work(build, f"edit-{run}")
            if run >= WARM_UP_RUNS:
                milliseconds[build].append((time.perf_counter() - began) * 1000)

    ratio = statistics.median(milliseconds[new]) / statistics.median(milliseconds[old])
    print(f"| {label} | {describe(milliseconds[new])} | {describe(milliseconds[old])} | {ratio:.2f} × |", flush=True)


def describe(milliseconds: list[float]) -> str:
    lower, median, upper = statistics.quantiles(milliseconds, n=4)
    return f"{median:.2f} ms ({lower:.2f} to {upper:.2f})"


def main() -> None:
    new, old = Build("new", sys.argv[1]), Build("old", sys.argv[2])
    os.sync()

    print(f"| Median and quartiles of {RUNS} runs | New | Old | Ratio |\n|---|---|---|---|")
    compare("An edit reaches the sandbox", local_edit, new, old)
    compare("An edit in the sandbox reaches the folder", remote_edit, new, old)
    compare("An edit and a command that reads it", command_after_an_edit, new, old)
    compare("A command that edits a file", command_that_edits, new, old)


with harness.session(sys.argv[1]):
    main()
