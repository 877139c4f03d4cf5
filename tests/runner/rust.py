"""Runs a shard's Rust tests with nextest."""
import dataclasses
import json
import os
import subprocess
from pathlib import Path

import reports
from reports import Case
from table import GATE, ROOT, RustTests, Shard, Table, matches

NEXTEST = ["--workspace", "--locked", "--cargo-quiet", "--run-ignored", "all"]
# Its tests read the checkout, so their result can change while their executable does not.
ALWAYS_CHANGED = "towline-tidy"
CPUINFO = Path("/proc/cpuinfo")


@dataclasses.dataclass(frozen=True)
class Test:
    package: str
    binary: str
    executable: str
    name: str
    is_ignored: bool


def list_tests() -> list[Test]:
    listing = subprocess.run(["cargo", "nextest", "list", *NEXTEST, "--message-format", "json"],
                             stdout=subprocess.PIPE, check=True).stdout
    return [Test(binary["package-name"], binary["binary-id"], binary["binary-path"], name, case["ignored"])
            for binary in json.loads(listing)["rust-suites"].values()
            for name, case in binary["testcases"].items()]


def owner(table: Table, test: Test) -> Shard | None:
    """Returns the suite that runs a test instead of the gate."""
    exclusive = (shard for shard in table.shards if shard.only_here)
    return next((shard for shard in exclusive if shard.has_rust_test(test.package, test.name)), None)


def table_errors(table: Table, tests: list[Test]) -> list[Case]:
    """Returns a failure for each test without a suite, and for each pattern without a test."""
    errors = [Case(test.binary, f"{test.name} is ignored, and belongs to no suite", failure="no suite")
              for test in tests if test.is_ignored and not owner(table, test)]
    for shard in table.shards:
        for package, patterns in [*shard.rust.items(), *shard.omit.items()]:
            for pattern in patterns:
                if not any(matches({package: [pattern]}, test.package, test.name) for test in tests):
                    errors.append(Case(shard.name, f"{package} has no test {pattern}", failure="no test"))
    return errors


def expression(tests: RustTests) -> str:
    terms = [f"(package(#{package}) & test(#{pattern}))"
             for package, patterns in tests.items() for pattern in patterns]
    return f"({' | '.join(terms) or 'none()'})"


def version(test: Test) -> str:
    return f"{test.executable} {os.stat(test.executable).st_mtime_ns}"


def accelerator(cpuinfo: str) -> dict[str, str]:
    """Returns the variable that spares tests a hopeless trial of KVM.

    A machine without hardware virtualisation can still have a /dev/kvm. Each node would then wait 30
    seconds for its trial.
    """
    has_virtualisation = not {"vmx", "svm"}.isdisjoint(cpuinfo.split())
    return {} if has_virtualisation else {"TOWLINE_ACCEL": "tcg"}


def run(table: Table, shard: Shard, env: dict[str, str], folder: Path) -> bool:
    tests = list_tests()
    passed_file = Path(env["TOWLINE_TARGET"], "passed-executables")
    passed = passed_file.read_text().splitlines() if shard.only_changed and passed_file.exists() else []
    unchanged = {test.binary for test in tests if test.package != ALWAYS_CHANGED and version(test) in passed}

    terms = [expression(shard.rust), f"!{expression(shard.omit)}"]
    terms += [f"!binary_id(={binary})" for binary in sorted(unchanged)]
    if not shard.heavy:
        terms += [f"!{expression(other.rust)}" for other in table.shards if other.only_here]
        not_run = table_errors(table, tests)
        for test in tests:
            other = owner(table, test)
            if other or test.binary in unchanged or not shard.has_rust_test(test.package, test.name):
                reason = f"{reports.ELSEWHERE}the suite {other.suite if other else GATE}"
                not_run.append(Case(test.binary, test.name, skip=reason))
        reports.write(folder / "rust-not-run.xml", not_run)

    profile = "long" if shard.heavy else "default"
    report = ROOT / "target/nextest" / profile / "junit.xml"
    report.unlink(missing_ok=True)
    command = ["cargo", "nextest", "run", *NEXTEST, "--profile", profile, "--filterset", " & ".join(terms)]
    env = accelerator(CPUINFO.read_text() if CPUINFO.exists() else "") | env
    has_passed = subprocess.run(command, env=env, check=False).returncode == 0
    if report.exists():
        report.rename(folder / "rust.xml")
    if has_passed and not shard.heavy:
        passed_file.write_text("\n".join({version(test) for test in tests}))
    return has_passed
