"""A folder keeps its sandbox through what a laptop does in a month: updates, logouts and restarts."""
import os
import random
import shutil
import unittest
import urllib.request
from pathlib import Path

import harness
from clusters import Embedded
from harness import PYTHON, processes, run, wait_for
from network import unique
from test_messages import Terminal

PORT = 28471
SERVE_ONCE = f"import http.server as h; h.HTTPServer(('', {PORT}), h.SimpleHTTPRequestHandler).handle_request()"


class Laptop:
    """An embedded cluster with one project, whose sandbox has the local image and a file outside the folder."""

    def __init__(self, isolation):
        self.client = Embedded(unique())
        self.home = Path(self.client.env["HOME"])
        self.folder = self.client.root / "work/app"
        run("git", "init", "--quiet", self.folder)
        self.version = 0
        self.update_tool()
        flags = self.client.flags(image="local", isolation=isolation, memory="512m")
        self.tow("run", "--name", "box", *flags, "--", "sh", "-c", "echo kept >/var/tmp/state")

    def tow(self, *words, **options):
        return self.client.tow(*words, cwd=self.folder, **options)

    def sh(self, script):
        return self.tow("run", "--", "sh", "-ec", script).out

    def update_tool(self):
        """Replaces a program by a rename, as a package manager does."""
        self.version += 1
        new = self.home / ".local/bin/tool.new"
        new.parent.mkdir(parents=True, exist_ok=True)
        new.write_text(f"#!/bin/sh\necho {self.version}\n")
        new.chmod(0o755)
        new.rename(new.with_suffix(""))

    def log_out(self):
        runtime = Path(self.client.env["XDG_RUNTIME_DIR"])
        shutil.rmtree(runtime)
        runtime.mkdir(mode=0o700)

    def open_another_session(self):
        runtime = self.client.root / unique()
        runtime.mkdir(mode=0o700)
        self.client.env["XDG_RUNTIME_DIR"] = str(runtime)

    def shut_down(self):
        self.tow("down")

    def sleep(self):
        self.tow("sleep", "box")

    def daemons(self):
        return [pid for pid, command in processes(self.client.root).items() if command.endswith("/tow daemon ")]


class Month(unittest.TestCase):
    def test_no_order_of_events_costs_the_disk_the_folder_or_a_port(self):
        seed = int(os.environ.get("TOWLINE_SEED", "1"))
        laptop = Laptop("process")
        laptop.tow("ports", "box", "--publish", PORT)
        events = [laptop.update_tool, laptop.log_out, laptop.open_another_session, laptop.shut_down, laptop.sleep]
        played = events * (8 if harness.LONG else 1)
        random.Random(seed).shuffle(played)
        for number, event in enumerate(played):
            with self.subTest(seed=seed, number=number, event=event.__name__):
                event()
                (laptop.folder / "up").write_text(f"{number}\n")
                found = laptop.sh("cat /var/tmp/state up; tool; cp up down")
                self.assertEqual(found.split(), ["kept", str(number), str(laptop.version)])
                self.assertEqual((laptop.folder / "down").read_text(), f"{number}\n")
                self.assertEqual(self.fetch_once(laptop), f"{number}\n")
                self.assertEqual(len(laptop.daemons()), 1)
        self.assertEqual([it["name"] for it in laptop.client.json("ls")], ["box"])
        harness.counts["events of a laptop"] += len(played)

    def fetch_once(self, laptop):
        """Fetches a file through the published port, from a server that then ends."""
        def fetch():
            try:
                return urllib.request.urlopen(f"http://127.0.0.1:{PORT}/up", timeout=30).read().decode()
            except OSError:
                return None

        laptop.tow("run", "--detach", "--", PYTHON, "-c", SERVE_ONCE)
        fetched = wait_for("the published port", fetch)
        wait_for("the server to end", lambda: "http.server" not in laptop.tow("top", "box").out)
        return fetched

    def test_processes_are_ended_for_an_update_only_with_consent(self):
        laptop = Laptop("process")
        laptop.tow("run", "--detach", "--", "sleep", "3600")
        laptop.update_tool()
        self.assertIn("tow restart box", laptop.tow("run", "--", "true").err)
        self.assertEqual(laptop.tow("run", "--", "true").err, "")
        self.assertIn("sleep 3600", laptop.tow("top", "box").out)

        laptop.tow("restart", "box")
        laptop.tow("run", "--detach", "--", "sleep", "3600")
        laptop.update_tool()
        terminal = Terminal(f"{harness.binaries}/tow run -- tool", laptop.client, laptop.folder)
        terminal.until("Restart it?")
        self.assertEqual(laptop.sh("cat /var/tmp/state"), "kept")
        terminal.type("y\n")
        self.assertEqual(terminal.screen()[-1], str(laptop.version))

    def test_a_new_folder_at_the_same_path_does_not_get_the_sandbox(self):
        laptop = Laptop("process")
        shutil.rmtree(laptop.folder)
        self.assertEqual([it["folder_gone"] for it in laptop.client.json("ls")], [True])
        run("git", "init", "--quiet", laptop.folder)
        self.assertIn("(folder gone)", laptop.tow("ls").out)

    def test_purge_names_the_sandboxes_and_needs_consent(self):
        laptop = Laptop("process")
        del laptop.client.env["TOWLINE_CACHE"]
        cache = laptop.home / ".cache/towline"
        cache.mkdir(parents=True)
        refused = laptop.tow("down", "--purge", check=False)
        self.assertNotEqual(refused.returncode, 0)
        self.assertIn("this deletes sandbox box", refused.err)
        self.assertEqual(laptop.sh("cat /var/tmp/state"), "kept")

        laptop.tow("down", "--purge", "--yes")
        for path in [cache, laptop.client.root / "data/towline", laptop.client.root / "state/towline"]:
            self.assertFalse(path.exists(), path)
        self.assertTrue((laptop.folder / ".git").is_dir())
        wait_for("the daemon to exit", lambda: not laptop.daemons())
        self.assertIn("--yes", laptop.tow("down", "--purge", check=False).err)


class MicroVm(unittest.TestCase):
    def test_the_doctor_restores_a_guest_and_a_wrong_clock_is_corrected(self):
        client = Embedded(unique(), node="guest_ping_s = 5\n")
        checks = {check["name"]: check for check in client.json("doctor")}
        self.assertEqual(checks["microVM"]["grade"], "ok", checks["microVM"])

        box = client.create(isolation="vm")
        box.sh("busybox date -s 2001-01-01 >/dev/null")
        wait_for("the clock to be corrected", lambda: int(box.sh("busybox date +%Y")) > 2001)
