"""Tests how tests/setup/packages.sh gets root for an ordinary user. Its tools are mocks, so nothing is installed."""
import os
import subprocess

import pytest
import table

MOCKS = {
    "id": "echo 1000",
    # Like a sudo that has no cached password.
    "sudo": '[ "$1" != -n ] && echo "sudo $*"',
    "apt-get": "exit 1",
    "apt-cache": "exit 1",
}


@pytest.fixture
def install(tmp_path):
    for name, script in MOCKS.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)

    def run(stderr):
        return subprocess.run([table.ROOT / "tests/setup/packages.sh"], env={"PATH": f"{tmp_path}:/usr/bin:/bin"},
                              stdout=subprocess.PIPE, stderr=stderr, text=True, check=False)

    return run


def test_sudo_may_ask_for_a_password_on_a_terminal(install):
    terminal, far_end = os.openpty()
    with open(terminal, "rb", buffering=0) as screen, open(far_end, "wb") as stderr:
        done = install(stderr)
        assert b"installing with sudo:" in screen.read(4096)
    assert (done.returncode, done.stdout.splitlines()[0]) == (0, "sudo apt-get update -qq")


def test_without_a_terminal_it_names_the_command(install):
    done = install(subprocess.PIPE)
    assert (done.returncode, done.stdout) == (1, "")
    assert "apt-get update && apt-get install" in done.stderr
