"""Bounds the work of everyday commands by counts, which do not depend on the machine's speed.

`make bench` measures the times. A bound leaves a margin above today's count, so raise one only for
work that a feature needs.
"""
import collections
import os
import re
import subprocess
import unittest

import harness
from clusters import embedded, fleet
from harness import processes, run
from network import network, unique

LONG_AGO = 1_600_000_000
MIB = 1 << 20
# A busy machine can only add work, because a command that takes long reports progress and follows
# events. One run within the bounds therefore shows the true count.
ATTEMPTS = 10


def create_folder(client, files, size):
    """Creates a folder of old files with random content, in directories of 25."""
    folder = client.root / "work" / unique()
    for number in range(files):
        path = folder / f"{number // 25}/source-{number}"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(os.urandom(size))
        os.utime(path, (LONG_AGO, LONG_AGO))
    return folder


def create_sandbox(client, folder, **shape):
    name = unique()
    client.tow("run", "--new", "--name", name, *client.flags(**shape), "--", "true", cwd=folder)
    return name


class Commands(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.client = embedded()
        cls.folder = create_folder(cls.client, files=100, size=10)
        cls.name = create_sandbox(cls.client, cls.folder)

    def costs(self, words, cwd):
        """Runs `tow` twice, and returns its counts."""
        log = self.client.root / unique()
        command = self.client.command(*words)
        run("strace", "--follow-forks", "--summary-only", "--summary-columns=name,calls", "-o", log, *command,
            env=self.client.env, cwd=cwd)
        calls = collections.Counter({name: int(count) for name, count in re.findall(r"(?m)^(\w+) +(\d+)$", log.read_text())})

        # Only a debug build calls `fcntl` before each `close`.
        costs = {"system calls": calls["total"] - calls["fcntl"], "connections": calls["connect"],
                 "threads and processes": calls["clone"] + calls["clone3"] + calls["vfork"]}

        # This library is part of glibc, and prints its counts when the program exits. It aborts if another
        # thread frees memory meanwhile. The count may then be missing, which costs an attempt.
        summary = run(*command, env=self.client.env | {"LD_PRELOAD": "libmemusage.so"}, cwd=cwd, check=False).err
        allocations = re.findall(r"(?:malloc|calloc|realloc)\|(?:\x1b\[\d+m)? +(\d+)", summary)
        return costs | {"allocations": sum(map(int, allocations)) if len(allocations) == 3 else 0}

    def assert_costs(self, words, cwd, bounds):
        for _ in range(ATTEMPTS):
            costs = self.costs(words, cwd)
            if all(0 < costs[name] <= bound for name, bound in bounds.items()):
                return
        self.fail(f"`tow {' '.join(words)}` costs {costs}, but its bounds are {bounds}")

    def test_a_command_in_the_folder(self):
        bounds = {"system calls": 850, "connections": 4, "threads and processes": 2, "allocations": 3500}
        self.assert_costs(["exec", "--", "true"], self.folder, bounds)
        self.assert_costs(["run", "--", "true"], self.folder, bounds)

    def test_a_command_outside_the_folder(self):
        bounds = {"system calls": 380, "connections": 1, "threads and processes": 2, "allocations": 1400}
        self.assert_costs(["exec", self.name, "--", "true"], self.client.env["HOME"], bounds)


class Removals(unittest.TestCase):
    def test_each_side_examines_each_file_once_and_reads_none(self):
        files = 500
        client = embedded()
        folder = create_folder(client, files, size=10)
        name = create_sandbox(client, folder)
        sandbox_id = client.json("inspect", name)[0]["id"]
        [guest_agent] = [pid for pid, command in processes(client.root).items()
                         if "towline-process-sandbox" in command and sandbox_id in command]

        logs = {side: client.root / unique() for side in ["client", "guest"]}
        with self.trace(client.daemon_pid(), logs["client"]) as daemon, self.trace(guest_agent, logs["guest"]) as guest:
            try:
                client.tow("rm", name, cwd=folder)
            finally:
                daemon.terminate()
                guest.terminate()

        for side, log in logs.items():
            calls = collections.Counter(re.findall(r"(?m)^\d+ +(\w+)\([^\n]*source-\d+", log.read_text()))
            self.assertFalse([call for call in calls if call.startswith("open")], f"{side}: {calls}")
            self.assertTrue(0 < calls.total() <= 1.5 * files, f"{side}: {calls} for {files} files")

    def test_a_microvm_examines_only_the_directories_that_have_changed(self):
        files = 2000
        client = embedded()
        folder = create_folder(client, files, size=10)
        (folder / ".towignore").write_text("scratch/\n")
        name = create_sandbox(client, folder, isolation="vm")
        self.addCleanup(client.tow, "rm", "--force", name, check=False)

        def shell(script):
            return client.tow("exec", "--", "sh", "-ec", script, cwd=folder).out

        def opened_inodes():
            return int(shell("cat /proc/sys/fs/inode-nr").split()[0])

        before = opened_inodes()
        shell("echo edited >3/source-80")
        client.tow("sync", cwd=folder)
        self.assertLess(opened_inodes() - before, files // 10)

        # No watcher sees a write through a link in an ignored directory.
        shell("mkdir scratch; ln 7/source-180 scratch/link; echo unseen >scratch/link; rm scratch/link")
        client.tow("sync", cwd=folder)
        self.assertEqual((folder / "7/source-180").read_bytes(), b"unseen\n")
        repairs = client.root / "state/towline/sync/metrics.prom"
        self.assertIn("towline_sync_repairs_total 1\n", repairs.read_text())
        repairs.unlink()

        # The search for repositories skips directories too, but none with a new repository.
        shell("mkdir -p 9/scratch/clone/.git")
        self.assertIn("9/scratch/clone", client.tow("rm", name, cwd=folder, check=False).err)

    def trace(self, pid, log):
        """Starts to record the calls in which a process names a file, and waits until that has begun."""
        tracer = subprocess.Popen(["strace", "--follow-forks", "--trace=%file", "-o", log, f"--attach={pid}"],
                                  stderr=subprocess.PIPE, text=True)
        harness.cleanup.callback(tracer.kill)
        self.assertIn("attached", tracer.stderr.readline())
        return tracer


class Uploads(unittest.TestCase):
    def bytes_of_new_sandbox(self, client, folder):
        """Creates a sandbox, and returns its name and the bytes that the node has received meanwhile."""
        def sent():
            devices = run(*network().far, "cat", "/proc/net/dev").out
            return int(re.findall(r"(?m)^ *wire:(.*)", devices)[0].split()[8])

        before = sent()
        name = create_sandbox(client, folder)
        return name, sent() - before

    def test_a_second_upload_sends_little_of_the_content(self):
        content_bytes = 16 * MIB
        folder = create_folder(fleet().operator, files=256, size=content_bytes // 256)
        first, first_bytes = self.bytes_of_new_sandbox(fleet().operator, folder)
        self.assertGreater(first_bytes, content_bytes)

        # The node's chunk store has the content, even after the first sandbox is gone.
        fleet().operator.tow("rm", "--force", first)
        _, second_bytes = self.bytes_of_new_sandbox(fleet().operator, folder)
        self.assertLess(second_bytes, content_bytes // 20)

    def test_another_user_of_the_same_folder_sends_all_of_it(self):
        content_bytes = 4 * MIB
        project = unique()
        fleet().operator.tow("project", "create", project)
        folder = create_folder(fleet().operator, files=64, size=content_bytes // 64)

        for user in [fleet().user(project), fleet().user(project)]:
            _, sent_bytes = self.bytes_of_new_sandbox(user, folder)
            self.assertGreater(sent_bytes, content_bytes)
