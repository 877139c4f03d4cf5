"""Sandboxes hibernate and wake under QEMU, also while their node agent and their VMM are killed."""
import contextlib
import functools
import itertools
import os
import re
import shutil
import signal
import subprocess
import time
import unittest
import urllib.request

import harness
from clusters import Embedded, Fleet, Sandbox
from container_images import archive
from harness import long_only, processes, wait_for
from network import ECHO, INSIDE, network, unique
from test_node_loss import check_file_system
from test_services import WEB

IDLE_S = 3
METRICS = "127.0.0.1:7599"
# A server whose only state is a variable.
COUNTER = "httpd -f -p 8000 & mkfifo /answer /ask; while read line < /ask; do echo $((n += 1)) > /answer; done"


@functools.cache
def fleet():
    return Fleet("hibernation", 7560, node=f'metrics_listen = "{METRICS}"\n', node_env={"TOWLINE_LOG": "info"})


def metric(name):
    text = urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{METRICS}/metrics").read()
    found = re.search(rf"^towline_{re.escape(name)} (\S+)$", text.decode(), re.MULTILINE)
    return float(found[1]) if found else 0


class Sleeper(Sandbox):
    def __init__(self, test, *flags, client=None, **shape):
        client = client or fleet().operator
        super().__init__(client, client.create(*flags, **({"isolation": "vm"} | shape)).name)
        test.addCleanup(self.remove)
        self.folder = next(fleet().root.rglob(f"sandboxes/{self.inspect()['id']}"))

    def vmms(self):
        return list(processes((self.folder / "vm").resolve()))

    def until_asleep(self):
        wait_for("the sleep", lambda: self.inspect()["state"] == "asleep", 180)
        return self.inspect()

    def sleep(self):
        self.client.tow("sleep", self.name)

    def boot_id(self):
        return self.sh("cat /proc/sys/kernel/random/boot_id")

    def count(self):
        return int(self.sh("until [ -p /ask ]; do sleep 0.1; done; timeout 60 sh -c 'echo > /ask'; cat /answer"))

    def notes(self):
        return self.client.tow("events", self.name).out

    def assert_stays_awake(self):
        deadline = time.monotonic() + 4 * IDLE_S
        while time.monotonic() < deadline:
            assert self.inspect()["state"] == "running"
            time.sleep(0.5)


@long_only
class Hibernation(unittest.TestCase):
    def test_an_idle_server_frees_the_node_and_continues_with_its_state(self):
        box = Sleeper(self, f"--idle={IDLE_S}s")
        box.background(COUNTER)
        before = metric('node_wake_seconds_count{outcome="resumed"}')
        for count in 1, 2:
            self.assertEqual(box.count(), count)
            self.assertTrue(box.until_asleep()["sleep"]["memory_kept"])
            self.assertEqual(box.vmms(), [])
            self.assertEqual([metric(f'node_reserved{{resource="{it}"}}') for it in ["cpus", "memory_bytes"]], [0, 0])
            self.assertEqual(metric("node_hibernated_sandboxes"), 1)
            self.assertEqual([path.stat().st_mode & 0o077 for path in box.folder.glob("memory/saved")], [0])
        self.assertGreater(metric('node_wake_seconds_count{outcome="resumed"}'), before)
        self.assertRegex(box.notes(), "(?s)asleep: its memory is saved.*woke up: its processes continue")
        descriptors = f"/proc/{fleet().servers['node'].pid}/fd"
        opened = lambda: harness.run("ls", "-l", descriptors, check=False).out
        wait_for("the node agent to close its files", lambda: box.folder.name not in opened())
        # Neither a checkpoint nor a new node agent costs it its memory.
        box.client.tow("checkpoint", box.name)
        fleet().restart("node")
        time.sleep(5)
        began = time.time()
        self.assertEqual(box.count(), 3)
        self.assertGreaterEqual(int(box.sh("date +%s")), int(began) - 1)
        self.assertEqual(box.sh("cat /run/towline/fork"), "")
        self.assertEqual(box.curl("http://docs.corp.example/"), "hello 200")
        box.until_asleep()
        box.client.tow("stop", box.name)
        wait_for("the image's removal", lambda: not list(box.folder.glob("*memory*")))

    def test_a_command_a_connection_and_a_computation_each_keep_it_awake(self):
        box = Sleeper(self, f"--idle={IDLE_S}s")
        # Only a server's processes do not count as a command.
        for script, program in [("exec sleep 1000", "sleep"),
                                (f"sleep 1000 | nc {INSIDE} {ECHO} & exec httpd -f -p 8001", "nc"),
                                ("yes >/dev/null & exec httpd -f -p 8002", "yes")]:
            with self.subTest(program):
                box.background(script)
                box.assert_stays_awake()
                box.sh(f"killall {program}")
                box.until_asleep()

    def test_without_its_memory_it_stops_unless_a_server_would_be_lost(self):
        box = Sleeper(self, f"--idle={IDLE_S}s", isolation="process")
        box.background("exec nc -l -p 8000")
        box.assert_stays_awake()
        box.sh("echo kept > /file; killall nc")
        self.assertFalse(box.until_asleep()["sleep"]["memory_kept"])
        self.assertIn("its memory was not saved: only a VM can hibernate", box.notes())
        self.assertEqual(box.sh("cat /file"), "kept")

    def test_a_used_image_that_is_put_back_is_not_resumed(self):
        box = Sleeper(self)
        boot = box.boot_id()
        box.sleep()
        shutil.copytree(box.folder / "memory", copy := harness.root / unique())
        box.sh("echo newer > /file")
        box.sleep()
        shutil.rmtree(box.folder / "memory")
        copy.rename(box.folder / "memory")
        self.assertNotEqual(box.boot_id(), boot)
        self.assertEqual(box.sh("cat /file"), "newer")
        self.assertIn("its memory was not resumed", box.notes())

    def test_a_service_and_a_named_disk_continue_with_their_sandbox(self):
        client, disk = fleet().operator, unique()
        client.tow("disk", "create", disk, "--size=32m")
        box = Sleeper(self, f"--disk-mount={disk}:/data")
        client.tow("service", "--sandbox", box.name, "add", *(word.replace("=128m", "=256m") for word in WEB))
        box.sh("echo kept > /data/file")
        box.sleep()
        wait_for("the service's sleep", lambda: metric("node_hibernated_sandboxes") == 2)
        self.assertEqual(box.sh("cat /data/file; curl -sf http://$WEB_HOST:$WEB_PORT/starts | wc -l"), "kept\n1")
        self.assertEqual(box.inspect()["start"], "resumed")

    def test_the_local_image_and_a_synced_folder_work_after_a_sleep(self):
        laptop = Embedded("hibernating-laptop")
        folder = laptop.root / "work"
        (folder / "file").write_text("before")
        box = Sandbox(laptop, unique())
        laptop.tow("run", "--detach", "--name", box.name, f"--idle={IDLE_S}s", *laptop.flags("local", "vm"),
                   "--", harness.PYTHON, "-m", "http.server", "8000")
        self.addCleanup(box.remove)
        fetch = ["exec", box.name, "--", "sh", "-c", "until curl -s http://127.0.0.1:8000/file; do sleep 1; done"]
        self.assertEqual(laptop.tow(*fetch).out, "before")
        wait_for("the sleep", lambda: box.inspect()["state"] == "asleep", 180)
        (folder / "file").write_text("after")
        self.assertEqual(laptop.tow(*fetch).out, "after")
        self.assertEqual(box.sh("perl -e 'print 6 * 7'"), "42")


@long_only
class Combinations(unittest.TestCase):
    def sleep_and_wake(self, box):
        boot = box.boot_id()
        box.sleep()
        self.assertTrue(box.inspect()["sleep"]["memory_kept"])
        self.assertEqual(box.boot_id(), boot)

    def test_a_container_continues_with_its_port_and_its_network(self):
        client = fleet().operator
        client.tow("image", "import", archive("docker"), "docker:1")
        box = Sleeper(self, "--docker", image="docker:1", cpus=2, memory="1g")
        box.exec("docker", "load", "--quiet", input=archive("busybox").read_bytes())
        box.sh("docker run -d --name web -p 8000:80 busybox sh -c 'echo served >index.html; exec httpd -f'")
        state = "docker inspect -f '{{.State.Pid}} {{.State.StartedAt}}' web"
        before = box.sh(state)
        self.sleep_and_wake(box)
        self.assertEqual(box.sh(state), before)
        self.assertEqual(box.sh("wget -qO- http://127.0.0.1:8000/"), "served")
        fetch = "wget -qO- http://www.corp.example/"
        self.assertEqual(box.sh(f"docker exec web {fetch}; docker run --rm busybox {fetch}"), "hellohello")

    def test_a_process_uses_its_secret_after_a_rotation_and_a_new_node_agent(self):
        client = fleet().operator
        client.secret("KEY", "api.forge.example")
        box = Sleeper(self, "--secret=KEY")
        request = 'curl -sS -H "Authorization: Bearer $KEY" https://api.forge.example/private'
        box.background(f"mkfifo /answer /ask; while read line </ask; do {request} >/answer 2>&1; done")
        ask = lambda: box.sh("until [ -p /ask ]; do sleep 0.1; done; echo >/ask; cat /answer")
        self.assertEqual(ask(), "hello")
        box.sleep()
        self.assertEqual(harness.run("grep", "-rlaF", network().token, box.folder, check=False).out, "")
        network().new_token()
        client.secret("KEY", "api.forge.example")
        fleet().restart("node")
        self.assertEqual(ask(), "hello")

    def test_a_remote_node_gets_the_local_image_from_a_new_daemon(self):
        client = fleet().user(unique())
        box = Sleeper(self, client=client, image="local")
        box.background(f"exec {harness.PYTHON} -m http.server -d /etc 8000")
        fetch = "until curl -s http://127.0.0.1:8000/debian_version; do sleep 1; done"
        version = box.sh(fetch)
        self.sleep_and_wake(box)
        self.assertEqual(box.sh("perl -e 'print 6 * 7'"), "42")
        box.sleep()
        for pid, command in processes(client.root).items():
            if command.endswith("/tow daemon "):
                os.kill(pid, signal.SIGKILL)
        # No earlier command has read this program.
        self.assertEqual(box.sh("factor 15"), "15: 3 5")
        self.assertEqual(box.sh(fetch), version)


@long_only
class Crashes(unittest.TestCase):
    """Each round writes a record, and kills its victims as soon as the node's files show a step."""

    def setUp(self):
        self.box, self.records, self.seen = Sleeper(self), itertools.count(1), {}

    def write(self, is_synced):
        """Writes the next record, and checks the earlier ones and the count in the guest's memory."""
        number, sync = next(self.records), "sync" if is_synced else ":"
        boot, count, *found = self.box.sh(
            f"echo >> /dev/shm/count; echo {number} >> /records; {sync}; "
            "cat /proc/sys/kernel/random/boot_id; wc -l < /dev/shm/count; cat /records").split()
        self.assertEqual(list(map(int, found)), list(range(1, number + 1)))
        # An image that ran twice would repeat a count.
        self.assertEqual(int(count), self.seen.get(boot, 0) + 1)
        self.seen[boot] = int(count)
        return boot

    def kill_at(self, command, is_reached, victims):
        box, agent = self.box, fleet().servers["node"]
        with subprocess.Popen(box.client.command(*command), env=box.client.env, stdin=subprocess.DEVNULL,
                              stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as client:
            # A step that is too short to be seen is followed by the command's end.
            while not is_reached() and client.poll() is None:
                time.sleep(0.0005)
            agent.send_signal(signal.SIGSTOP)
            for pid in box.vmms() if "vmm" in victims else []:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            if "agent" in victims:
                fleet().restart("node")
            else:
                agent.send_signal(signal.SIGCONT)
            client.wait(harness.TIMEOUT)

    def recover(self):
        """Starts the sandbox. A start that finds its VM killed reports that first."""
        start = lambda: self.box.client.tow("start", self.box.name, check=False).returncode == 0
        wait_for("a start", lambda: start() and self.box.exec("true", check=False).returncode == 0, 300)
        self.assertEqual(len(self.box.vmms()), 1)

    def finish(self):
        self.write(is_synced=False)
        self.box.sleep()
        check_file_system(self.box.folder / "upper.img")
        self.box.client.tow("stop", self.box.name)
        wait_for("the removal of all images", lambda: not list(self.box.folder.glob("*memory*")))
        self.recover()
        self.write(is_synced=False)

    def test_a_kill_at_any_step_of_a_sleep_loses_no_record(self):
        exists = lambda name: (self.box.folder / name).exists
        has_ended = lambda: not os.path.exists(f"/proc/{vmm}/cwd")
        # From the third step on, the guest has synced its disk.
        steps = {"begun": exists("memory"), "freezing": exists("saving"), "writing": exists("memory/saved"),
                 "ended": has_ended, "committed": exists("memory/image.v1")}
        for victims in ["agent", "vmm", "agent vmm"]:
            for number, (step, is_reached) in enumerate(steps.items()):
                if "vmm" in victims and number > 2:
                    continue
                boot = self.write(is_synced=number < 2 and "vmm" in victims)
                [vmm] = self.box.vmms()
                self.kill_at(["sleep", self.box.name], is_reached, victims)
                if not self.box.vmms():
                    check_file_system(self.box.folder / "upper.img")
                self.recover()
                is_resumed = self.write(is_synced=False) == boot
                print(f"killed {victims} at {step}: resumed {is_resumed}")
                self.assertTrue(is_resumed or "vmm" in victims or step == "ended")
        self.finish()

    def test_a_kill_at_any_step_of_a_wake_resumes_no_image_twice(self):
        folder = self.box.folder
        modified = lambda name: (folder / name).stat().st_mtime_ns if (folder / name).exists() else 0
        is_claimed = lambda: not (folder / "memory").exists()
        steps = {"ordered": lambda: modified("spec") > began, "claimed": is_claimed,
                 "restoring": lambda: modified("vm/vm.json") > began,
                 "resumed": lambda: is_claimed() and not list(folder.glob(".new-memory-*"))}
        for victims in ["agent", "vmm", "agent vmm"]:
            for number, (step, is_reached) in enumerate(steps.items()):
                if "vmm" in victims and number < 2:
                    continue
                boot = self.write(is_synced=False)
                self.box.sleep()
                began = max(modified("spec"), modified("vm/vm.json"))
                self.kill_at(["start", self.box.name], is_reached, victims)
                self.recover()
                is_resumed = self.write(is_synced=False) == boot
                print(f"killed {victims} at {step}: resumed {is_resumed}")
                self.assertFalse(is_resumed and "vmm" in victims)
                self.assertTrue(is_resumed or "vmm" in victims or step != "resumed")
        self.finish()
