"""Cached chunks, hot layers and rehearsed guests make a start faster, and change nothing else."""
import os
import random
import re
import subprocess
import time
import unittest
from pathlib import Path

import harness
from clusters import Embedded, Fleet, Sandbox, embedded, fleet
from harness import long_only, processes, run, wait_for
from network import unique

DESCRIBE = """find . -type f | sort | xargs stat -c '%n %a %s %Y %u %h'; find . -type f | sort | xargs md5sum"""
LONG_AGO = 1_600_000_000
MIB = 1 << 20


def write(path, content):
    """Writes a file that is old enough for its digest to be cached. All of its versions have the same time."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    os.utime(path, (LONG_AGO, LONG_AGO))


def describe(folder):
    return run("busybox", "sh", "-ec", DESCRIBE, cwd=folder).out


def start(client, folder, *flags, **shape):
    """Creates another sandbox of a folder."""
    name = unique()
    client.tow("run", "--new", "--name", name, *client.flags(**shape), *flags, "--", "true", cwd=folder)
    return Sandbox(client, name)


def warm_cluster(**options):
    client = Embedded(unique(), env={"TOWLINE_LOG": "warn,towline_node_agent=debug"}, warm=True, **options)
    harness.clients.append(client)
    return client


def count_in_log(client, text):
    return (client.root / "data/towline/log/node-agent.log").read_text().count(text)


class FurtherSandboxes(unittest.TestCase):
    def setUp(self):
        self.client = fleet().operator
        self.folder = self.client.root / "work" / unique()
        self.random = random.Random(int(os.environ.get("TOWLINE_SEED", "1")))
        for number in range(60):
            self.add(number)

    def add(self, number):
        size = self.random.choice([0, 5, 4096, 5000, 65536, 200_000])
        hole = bytes(self.random.choice([0, 0, 3 << 16]))
        write(self.folder / f"{number % 7}/{number}", hole + self.random.randbytes(size))

    def test_each_sandbox_gets_the_folder_as_it_is_now(self):
        first = start(self.client, self.folder)
        self.client.tow("sync", "pause", cwd=self.folder)
        first.sh(f"for file in {self.folder}/*/*; do echo guest >$file; done; sync")
        for _ in range(8 if harness.LONG else 2):
            edited, removed, renamed, private = self.random.sample(sorted(self.folder.glob("*/*")), 4)
            write(edited, self.random.randbytes(edited.stat().st_size))
            removed.unlink()
            renamed.rename(renamed.with_name(unique()))
            private.chmod(0o600)
            self.add(self.random.randrange(100))
            box = start(self.client, self.folder)
            self.assertEqual(box.sh(f"cd {self.folder}; {DESCRIBE}"), describe(self.folder))
            box.remove()

    def test_no_block_of_a_hidden_file_returns(self):
        secret = unique() + "-confidential"
        write(self.folder / "3/list.csv", secret.encode())

        def is_on_disk(box):
            disk = fleet().root / "node/sandboxes" / box.inspect()["id"] / "upper.img"
            with disk.open("rb") as file:
                return secret.encode() in file.read(128 * MIB)

        self.assertTrue(is_on_disk(start(self.client, self.folder)))
        policy = self.client.policy('[files]\nhide = ["*.csv"]')
        self.assertFalse(is_on_disk(start(self.client, self.folder, "--policy", policy)))


class Flushes(unittest.TestCase):
    @long_only
    def test_a_new_sandbox_waits_for_at_most_eight(self):
        client = embedded()
        folder = client.root / "work" / unique()
        write(folder / "file", b"text")
        start(client, folder).remove()

        def count():
            logs = [client.root / unique() for _ in range(2)]
            strace = ["strace", "-f", "-ttt", "-e", "trace=fsync,fdatasync,syncfs", "-o"]
            servers = [f"-p{pid}" for pid in processes(client.root)]
            with subprocess.Popen([*strace, logs[0], *servers], stderr=subprocess.DEVNULL) as tracer:
                time.sleep(1)
                words = client.command("run", "--rm", *client.flags(), "--", "sh", "-c", "echo; sleep 1")
                with subprocess.Popen([*strace, logs[1], *words], env=client.env, cwd=folder,
                                      stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as command:
                    command.stdout.readline()
                    first_byte = time.time()
                tracer.terminate()
            self.assertEqual(command.returncode, 0)
            times = re.findall(r"([\d.]+) \w*sync\w*\(", "".join(log.read_text() for log in logs))
            return sum(float(flushed) < first_byte for flushed in times)

        # A start that a busy machine delays also reports its progress.
        wait_for("a start with four to eight flushes", lambda: 4 <= count() <= 8, 120)


class HotLayers(unittest.TestCase):
    def check(self, client, isolation, node="data/towline/node"):
        tools = Path(client.env["HOME"], ".local/bin")
        for name, size in {"large": 9 * MIB, "small": 5, "linked": 5, "deep/" + "x" * 150: 70_000}.items():
            write(tools / name, os.urandom(size))
        (tools / "small").chmod(0o755)
        os.link(tools / "linked", tools / "other-name")
        script = f"cd {tools}; export LC_ALL=C; {DESCRIBE}"

        def create(has_layer):
            box = client.create(image="local", isolation=isolation, memory="512m")
            layer = client.root / node / "sandboxes" / box.inspect()["id"] / "local.hot.v1"
            self.assertEqual(layer.exists(), has_layer)
            return box

        def has_large():
            layers = (client.root / node / "hot").glob("[0-9]*")
            return any("bin/deep" in run("unsquashfs", "-l", layer, check=False).out for layer in layers)

        expected = describe(tools)
        self.assertEqual(create(has_layer=False).sh(script), expected)
        wait_for("the hot layer", has_large, 180)
        second = create(has_layer=True)
        # Through FUSE, a file that has changed since the boot could not be read.
        write(tools / "large", os.urandom(9 * MIB))
        if isolation == "vm":
            fork = Sandbox(client, client.tow("fork", second.name).out)
            client.tow("sleep", second.name)
            self.assertEqual(fork.sh(script), expected)
        self.assertEqual(second.sh(script), expected)
        second.sh(f"cd {tools}; echo more >>small; rm -r deep; test ! -e deep")

        # A layer is used only while all of its files are unchanged and may be served.
        (tools / "small").chmod(0o700)
        third = client.create(image="local", isolation=isolation, memory="512m")
        self.assertEqual(third.sh(f"cd {tools}; test ! -e small; md5sum large"), run("md5sum", "large", cwd=tools).out)

    @long_only
    def test_a_process_sandbox_sees_the_same_files(self):
        self.check(warm_cluster(), "process")

    @long_only
    def test_a_remote_node_builds_a_layer_from_what_it_has_fetched(self):
        self.check(Fleet("warm", port=7520, warm=True).operator, "process", node="node")

    @long_only
    def test_a_microvm_keeps_its_layer_through_a_fork_and_a_sleep(self):
        self.check(warm_cluster(), "vm")


class Rehearsals(unittest.TestCase):
    @long_only
    def test_a_rehearsal_leaves_no_trace(self):
        client = warm_cluster(default_pool=True)
        folder = client.root / "work" / unique()
        for number in range(200):
            write(folder / str(number), os.urandom(5000))
        state = """cut -d' ' -f2,3 /proc/mounts; ls -A /tmp /run/towline; cat /proc/sys/kernel/randomize_va_space \
            /proc/sys/kernel/modprobe /proc/sys/net/ipv4/ip_unprivileged_port_start"""
        expected = start(client, folder, isolation="vm").sh(state)
        self.assertIn("\n2\n", expected)

        wait_for("a ready guest", lambda: count_in_log(client, "guest ready"), 300)
        box = start(client, folder, isolation="vm")
        self.assertEqual(box.inspect()["start"], "ready")
        self.assertEqual(box.sh(state), expected)
        events = client.tow("events", "--json", box.name).out
        self.assertNotRegex(events, "rehearsal|login")
        client.tow("checkpoint", box.name, cwd=folder)
        client.tow("sleep", box.name)
        self.assertEqual(box.sh(f"cd {folder}; {DESCRIBE}"), describe(folder))
        self.assertEqual(box.inspect()["start"], "resumed")
        client.tow("stop", box.name)
        run("e2fsck", "-nf", client.root / "data/towline/node/sandboxes" / box.inspect()["id"] / "upper.img")
