"""Runs shards: their prerequisites, commands, Rust tests and scenarios, each as a timed step."""
import contextlib
import functools
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import reports
import rust
import scenarios
from reports import Case
from table import ROOT, Shard, Table

REPORTS = ROOT / "target/test-reports"
# The deadline of one shell command.
COMMAND_MINUTES = 180


def run_command(command: str, env: dict[str, str], minutes: float, skips: list[str], may_prompt: bool = False) -> bool:
    """Runs a shell command for at most `minutes`, and adds the lines with which it reports skips to `skips`.

    A command normally gets its own process group, so that the deadline also ends its children. The
    terminal would then stop a sudo that asks for a password, so one that `may_prompt` stays in ours.
    """
    options = ["--foreground"] if may_prompt else []
    words = ["timeout", *options, "--verbose", "--kill-after=1m", f"{minutes}m", "sh", "-ec", command]
    with subprocess.Popen(words, env=env, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True,
                          errors="replace") as process:
        try:
            for line in process.stdout or []:
                print(line, end="", flush=True)
                if reports.SKIPPED.match(line):
                    skips.append(line)
        except KeyboardInterrupt:
            # `timeout` has its own process group, which the terminal's signal does not reach.
            process.send_signal(signal.SIGINT)
            raise
    return process.returncode == 0


@contextlib.contextmanager
def heartbeat(title: str) -> Iterator[None]:
    """Repeats a step's title each minute in a log, where cargo and nextest show no progress bar."""
    def repeat() -> None:
        minutes = 0
        while not sys.stdout.isatty() and not has_ended.wait(60):
            minutes += 1
            print(f"{title} ({minutes} min)", flush=True)

    has_ended = threading.Event()
    threading.Thread(target=repeat, daemon=True).start()
    try:
        yield
    finally:
        has_ended.set()


class Executor:
    def __init__(self, table: Table, command_minutes: float = COMMAND_MINUTES) -> None:
        self.command_minutes = command_minutes
        self.table = table
        target = Path(os.environ.get("CARGO_TARGET_DIR") or ROOT / "target").resolve()
        self.env = {**os.environ, "TOWLINE_TARGET": str(target)}
        self.installed: dict[str, bool] = {}
        self.accepted_skips = table.skips + (table.skips_without_root if os.geteuid() else [])

    def obstacle(self, shard: Shard) -> str | None:
        """Returns the prerequisite that this machine lacks and that cannot be installed."""
        for name in shard.needs:
            prerequisite = self.table.prerequisites[name]
            if subprocess.run(["sh", "-c", prerequisite.check], env=self.env, capture_output=True,
                              check=False).returncode:
                return prerequisite.missing
        return None

    def run(self, shard: Shard) -> bool:
        """Runs a shard. Only a failed installation stops it, so that one run reports all failures."""
        folder = REPORTS / shard.name
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        # The caller's variables win, so that a long form can be made longer.
        defaults = {name: value.replace("$TOWLINE_TARGET", self.env["TOWLINE_TARGET"])
                    for name, value in shard.env.items()}
        env = defaults | self.env
        steps: list[Case] = []
        missing = {name for name in shard.needs if self.table.prerequisites[name].install and not self.installed.get(name)}
        count = len(missing) + len(shard.run) + bool(shard.rust) + bool(shard.scenarios)

        def step(name: str, action: Callable[[list[str]], bool]) -> bool:
            title = f"== {shard.name}, step {len(steps) + 1} of {count}: {name}"
            print(title, flush=True)
            began = time.monotonic()
            skips: list[str] = []
            with heartbeat(title):
                has_passed = action(skips)
            steps.append(Case("step", name, time.monotonic() - began, None if has_passed else "failed",
                              output="".join(skips)))
            return has_passed

        def install(name: str) -> bool:
            command = self.table.prerequisites[name].install
            if command and not self.installed.get(name):
                may_prompt = os.geteuid() != 0
                action = functools.partial(run_command, command, self.env, self.command_minutes, may_prompt=may_prompt)
                self.installed[name] = step(name, action)
            return self.installed.get(name, True)

        if all(install(name) for name in shard.needs):
            for command in shard.run:
                step(command, functools.partial(run_command, command, env, self.command_minutes))
            if shard.rust:
                step("Rust tests", lambda _: rust.run(self.table, shard, env, folder))
            if shard.scenarios:
                step("scenarios", lambda _: scenarios.run(shard, env, folder))
        reports.write(folder / "steps.xml", steps)

        cases = [case for path in sorted(folder.glob("*.xml")) for case in reports.read(path)]
        lines, has_passed = reports.summarize(cases, self.accepted_skips)
        print(f"== {shard.name}: minutes per step, with JUnit reports in {folder.relative_to(ROOT)}")
        for case in steps:
            print(f"{case.seconds / 60:6.1f}  {case.name}")
        passed = [case for case in cases if case.group != "step" and case.failure is None and case.skip is None]
        print(*([f"PASSED  {len(passed):4} tests"] if passed else []), *lines, sep="\n")
        sys.stdout.flush()
        return has_passed
