"""Runs the scenarios in new network and mount namespaces, which have no route out.

    /usr/bin/python3 -m pytest tests/scenarios/test_ssh.py -k rsync

TOWLINE_LONG=1 adds the slow tests. TOWLINE_BIN_DIR names other binaries than cargo's debug build.
"""
import contextlib
import os
import tomllib
from collections.abc import Generator
from typing import Any

import harness
import pytest

CHECKOUT = harness.HERE.parents[1]


def pytest_sessionstart(session: pytest.Session) -> None:
    target = CHECKOUT / os.environ.get("CARGO_TARGET_DIR", "target")
    stack = contextlib.ExitStack()
    session.config.add_cleanup(stack.close)
    if os.geteuid() == 0:
        stack.enter_context(harness.session(os.environ.get("TOWLINE_BIN_DIR") or target / "debug"))


def suite_of(module: str) -> str:
    suites = tomllib.loads((CHECKOUT / "tests/suites.toml").read_text())["suites"]
    for name, suite in suites.items():
        for shard in [suite, *suite.get("shards", {}).values()]:
            if name != "gate" and any(selection.split()[0] == module for selection in shard.get("scenarios", [])):
                return name
    raise pytest.UsageError(f"{module} has long tests, but belongs to no suite in tests/suites.toml")


def pytest_collection_modifyitems(items: list[pytest.Function]) -> None:
    for item in items:
        is_long = any(getattr(owner, "is_long_only", False) for owner in (item.cls, item.function))
        if is_long and not harness.LONG:
            item.add_marker(pytest.mark.skip(f"runs in the suite {suite_of(item.path.stem)}"), append=False)
        elif os.geteuid() != 0:
            item.add_marker(pytest.mark.skip("network namespaces need root"))


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport() -> Generator[None, Any, None]:
    report = (yield).get_result()
    if report.failed:
        report.sections.append(("The ends of the logs", harness.log_tails()))


@pytest.fixture(autouse=True, scope="module")
def leaves_no_sandbox() -> Generator[None, None, None]:
    """Removes a module's sandboxes, because the next module in this process shares its clusters."""
    yield
    for client in harness.clients:
        client.remove_all()


@pytest.fixture(autouse=True)
def sync_misses_nothing() -> Generator[None, None, None]:
    """Fails a test in which a fresh scan found a change that sync had missed."""
    yield
    patterns = [f"{'*/' * depth}state/towline/sync/metrics.prom" for depth in (1, 2, 3)]
    files = [file for pattern in patterns for file in harness.root.glob(pattern)] if harness.root else []
    repairs = {str(file): file.read_text() for file in files}
    for file in files:
        file.unlink()
    assert not repairs


def pytest_terminal_summary(terminalreporter: Any) -> None:
    if harness.counts:
        terminalreporter.write_line("COUNTED: " + ", ".join(f"{count} {what}" for what, count in harness.counts.items()))
