"""A sleeping sandbox wakes when it is used, and only then. test_hibernation.py covers its node."""
import functools
import json
import os
import pty
import socket
import subprocess
import time
import unittest
import urllib.parse
import urllib.request

import harness
from clusters import Sandbox, fleet
from harness import PYTHON, long_only, wait_for
from mcp_client import Stdio
from network import unique
from test_http import SHAPE, Api
from test_removal import COMMIT, WORKTREE, git_image
from test_review import Project
from test_services import GET, WEB
from test_ssh import free_port, laptop, openssh
from test_tokens import Holder

IDLE_S = 2
LOST = "woke without its processes"
SERVE = "exec httpd -f -p 8080 -h ."


def get(port, path):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://127.0.0.1:{port}/{path}", timeout=harness.TIMEOUT) as response:
        return response.read().decode()


class Sleeper(Sandbox):
    def sleep(self):
        """Puts it to sleep as idleness does with process isolation."""
        self.client.tow("sleep", "--discard-memory", self.name)

    def until_asleep(self):
        return wait_for("the sleep", lambda: (found := self.inspect())["state"] == "asleep" and found)


class Case(Project):
    def setUp(self):
        self.folder({"a": "1\n", ".gitignore": "/.worktrees/\n"})
        self.box = Sleeper(self.client, self.name)
        self.addCleanup(self.client.remove_all)

    def start(self, script, *flags, **shape):
        return self.tow("run", "--name", self.name, *self.client.flags(**shape), *flags, "--", "sh", "-ec", script)

    def create(self, *flags, client=None, **shape):
        client = client or self.client
        return Sleeper(client, client.create(*flags, **shape).name)

    def background(self, *words, stdin=subprocess.DEVNULL):
        """Starts `tow`, and returns it with a function that reads its output so far."""
        log = harness.root / f"{unique()}.log"
        with open(log, "w") as output:
            process = subprocess.Popen(self.client.command(*words), env=self.client.env, cwd=self.root,
                                       stdin=stdin, stdout=output, stderr=output)
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        return process, log.read_text


class Idle(Case):
    def test_an_idle_sandbox_sleeps_until_a_connection_or_a_command_needs_it(self):
        port = free_port()
        self.write({"towline.toml": f'idle = "{IDLE_S}s"\nmetadata.team = "web"\n'})
        self.start(SERVE, "--detach", "--restart", "-p", f"{port}:8080")
        asleep = self.box.until_asleep()
        self.assertEqual((asleep["sleep"]["trigger"], asleep["sleep"]["memory_kept"]), ("idle", False))
        self.write({"b": "edited meanwhile"})
        listed = self.tow("ls", "--filter=metadata=team=web", "--filter=state=asleep").out
        self.assertRegex(listed, rf"{self.name} +asleep \(disk only\)")
        self.tow("prune", "--sandboxes", "--force")
        self.assertEqual(self.box.inspect()["generation"], asleep["generation"])

        self.assertEqual(get(port, "a"), "1\n")
        done = self.start("cat b", "--idle=off")
        self.assertEqual((done.out, done.err.count(LOST)), ("edited meanwhile", 1))
        self.assertIsNone(self.box.inspect()["idle_s"])

    @long_only
    def test_a_process_that_was_left_in_the_background_finishes_first(self):
        self.start("true", f"--idle={IDLE_S}s")
        self.box.sh(f"sh -c 'sleep {5 * IDLE_S}; echo done >/result' >/dev/null 2>&1 &")
        self.box.until_asleep()
        self.assertEqual(self.box.sh("cat /result"), "done")

    @long_only
    def test_the_flag_and_the_key_and_the_projects_default_apply_in_this_order(self):
        self.client.tow("project", "set", "default", "--default-idle=1h")
        self.addCleanup(self.client.tow, "project", "set", "default", "--default-idle=off")
        self.assertRegex(self.client.tow("project", "ls").out, r"DEFAULT IDLE.*\n.* 1h")
        self.assertIsNone(self.create("--idle=off").inspect()["idle_s"])
        for key, flags, expected in [("", [], 3600), ('idle = "2h"', [], 7200), ('idle = "2h"', ["--idle=3h"], 10800),
                                     ('idle = "2h"', [], 10800), ("idle = false", [], None), ("", [], 3600)]:
            self.write({"towline.toml": key})
            self.start("true", *flags)
            self.assertEqual(self.box.inspect()["idle_s"], expected, (key, flags))
        self.assertEqual(len(self.client.json("ls")), 2)
        self.write({"towline.toml": 'idle = "1s"'})
        self.assertIn("idle: expected a duration from 2s", self.refused("run", "true"))
        (self.root / "towline.toml").unlink()
        self.tow("init")
        self.tow("exec", "--", "true")
        self.assertEqual(self.box.inspect()["idle_s"], 600)


@long_only
class Commands(Case):
    def test_every_use_wakes_it(self):
        laptop()
        self.start("true", image="ssh:1")
        large = self.root.parent / "large"
        large.write_bytes(os.urandom(3 << 20))
        uses = [["run", "true"], ["exec", self.name, "true"], ["shell"], ["cp", large, f"{self.name}:/large"],
                ["diff"], ["save", f"{unique()}:1"], ["sync", "flush"], ["start"], ["resume"]]
        for words in uses:
            self.box.sleep()
            self.assertEqual(self.tow(*words).err.count(LOST), 1, words)
            self.assertEqual(self.box.inspect()["state"], "running", words)
        self.box.sleep()
        self.assertEqual(self.box.sh("cmp - /large && echo same", input=large.read_bytes()), "same")
        self.box.sleep()
        self.assertEqual(openssh("ssh", f"{self.name}.tow", f"cat {self.root}/a").out, "1")

    def test_observing_wakes_nothing(self):
        self.start("echo logged")
        self.box.sleep()
        before = self.box.inspect()["generation"]
        for words in [["ls"], ["ps"], ["inspect"], ["why"], ["status"], ["top"], ["stats", "--no-stream", self.name],
                      ["sync", "status"], ["kill", "-s", "TERM"]]:
            done = self.tow(*words, check=False)
            self.assertIn("asleep", done.out + done.err, words)
        self.assertEqual([self.tow("logs", *flags).out for flags in [[], ["--follow"]]], ["logged"] * 2)
        for words in [["events"], ["ports"], ["stats", "--no-stream"], ["checkpoint"], ["ttl", "1h"], ["usage"]]:
            self.tow(*words)
        self.assertEqual(self.client.json("status")[0]["asleep"], {"sandboxes": 1, "with_memory": 0})
        self.assertEqual([self.box.inspect()[key] for key in ["generation", "state"]], [before, "asleep"])

    def test_concurrent_commands_all_wait_for_one_wake(self):
        self.start("true")
        for _ in range(3):
            self.box.sleep()
            started = [self.background("exec", *flags, self.name, "cat", "a") for flags in [[], ["--no-sync"]] * 3]
            for process, output in started:
                self.assertEqual(process.wait(harness.TIMEOUT), 0, output())

    def test_nothing_wakes_a_sandbox_that_was_stopped_in_its_sleep(self):
        port = free_port()
        self.start(SERVE, "--detach", "--restart", "-p", f"{port}:8080")
        for command in ["stop", "kill"]:
            self.tow("start")
            self.box.sleep()
            self.tow(command)
            self.assertIn("is stopped", self.box.exec("true", check=False).err)
            with socket.create_connection(("127.0.0.1", port)):
                time.sleep(1)
            self.assertEqual([self.box.inspect()[key] for key in ["state", "sleep"]], ["stopped", None])

    def test_a_resize_and_a_restore_leave_it_asleep(self):
        self.start("echo old > /file")
        self.tow("checkpoint")
        self.start("echo new > /file")
        self.box.sleep()
        self.tow("resize", "--memory=300m")
        self.tow("restore")
        self.assertEqual(self.box.until_asleep()["shape"]["memory_mib"], 300)
        self.assertEqual(self.box.sh("cat /file"), "old")

    def test_without_a_way_to_save_memory_a_requested_sleep_is_a_pause(self):
        self.start("sleep 900", "--detach")
        self.assertIn("keeps its reservation", self.tow("sleep").err)
        self.assertRegex(self.tow("ps").out, r"asleep \(frozen\)")
        done = self.box.exec("pidof", "sleep")
        self.assertEqual(done.err, "")

    def test_datagrams_wake_it_and_none_is_lost(self):
        port = free_port()
        echo = ("import socket; s = socket.socket(type=2); s.bind(('', 8053)); print('up', flush=True)\n"
                "while True: s.sendto(*s.recvfrom(99))")
        self.start(f'exec {PYTHON} -c "{echo}"', "--detach", f"-p{port}:8053/udp", image="local")
        wait_for("the server", lambda: self.tow("logs").out == "up")
        self.tow("sleep")
        sent = [b"%d" % number for number in range(5)]
        with socket.socket(type=socket.SOCK_DGRAM) as peer:
            peer.settimeout(harness.TIMEOUT)
            for datagram in sent:
                peer.sendto(datagram, ("127.0.0.1", port))
            self.assertEqual([peer.recv(99) for _ in sent], sent)

    def test_services_sleep_and_wake_with_their_owner(self):
        self.start("true")
        self.tow("service", "add", *WEB)
        self.start("true", f"--idle={IDLE_S}s")
        service = Sleeper(self.client, f"{self.name}.web")
        service.until_asleep()
        self.assertIn("asleep", self.tow("service", "ls").out)
        self.assertEqual(self.start(GET).out, "hello")

    def test_metadata_is_filtered_and_printed_safely(self):
        text = "a=b\x1b[31m\nstate: forged"
        self.start("true", "--metadata", f"note={text}", "--metadata=empty=")
        other = self.create("--metadata=note=other")
        self.assertEqual(self.box.inspect()["metadata"], {"note": text, "empty": ""})
        self.assertIn("metadata:\n  empty: \n  note: a=b\ufffd[31m\ufffdstate: forged\n", self.tow("inspect").out)
        for filters, expected in [(["metadata=note"], {self.name, other.name}), (["label=note=other"], {other.name}),
                                  (["metadata=note", "metadata=empty="], {self.name}), (["state=asleep"], set())]:
            for command in ["ls", "ps"]:
                listed = self.tow(command, "-q", *(f"--filter={text}" for text in filters)).out
                self.assertEqual(set(listed.split()), expected, filters)
        self.assertIn("expected metadata=KEY", self.refused("ls", "--filter=note"))
        self.assertIn("has no metadata note=new", self.refused("run", f"--name={self.name}", "--metadata=note=new", "true"))
        self.assertIn("at most 64 entries", self.refused("create", *(f"--metadata={n}=" for n in range(65))))


@long_only
class Folder(Case):
    def test_sync_continues_after_a_wake_by_another_machine(self):
        self.start("true", image=git_image())
        holder = Holder(self.client, "--sandbox", self.name)
        self.tow("exec", "--no-sync", self.name, "sh", "-ec", f"echo 2 > a; {COMMIT}; echo before > theirs")
        self.box.sleep()
        before = self.box.inspect()["generation"]
        self.write({"mine": "during"})
        time.sleep(2)
        self.assertEqual(self.box.inspect()["generation"], before)
        script = "until [ -e mine ]; do sleep 0.1; done; cp mine after"
        Sandbox(holder, self.name).sh(script)
        wait_for("the download", lambda: (self.root / "after").exists() and self.read("after") == "during")
        self.assertEqual((self.read("theirs"), self.git("log", "-1", "--format=%s")), ("before\n", "work"))
        for verb in [["sleep"], ["stop"]]:
            self.assertIn("lacks the verb `stop`", holder.refusal(*verb, self.name))
        self.tow("stop")
        self.assertIn("is stopped", holder.refusal("exec", self.name, "true"))

    def test_removal_finds_the_work_in_a_sleeping_sandbox(self):
        self.start(WORKTREE, image=git_image())
        self.box.sleep()
        self.assertIn("uncommitted changes in the git working tree", self.refused("rm", self.name))
        self.box.sh("git worktree remove --force .worktrees/fix; echo last > a")
        self.box.sleep()
        self.tow("rm", self.name)
        self.assertEqual((self.read("a"), self.client.json("ls")), ("last\n", []))

    def test_a_temporary_sandbox_outlasts_its_idle_timeout_and_is_removed(self):
        self.start(f"sleep {3 * IDLE_S}; echo 2 > a", "--rm", f"--idle={IDLE_S}s")
        self.assertEqual((self.read("a"), self.client.json("ls")), ("2\n", []))

    def test_a_private_copy_is_reviewed_in_its_sleep(self):
        self.start("echo 2 > a", "--private")
        self.box.sleep()
        self.assertIn("were not applied", self.refused("rm", self.name))
        self.box.sleep()
        self.tow("apply", self.name)
        self.assertEqual(self.read("a"), "2\n")


@long_only
class Memory(Case):
    def test_a_microvm_continues_with_its_servers_clients_and_forks(self):
        port, local = free_port(), self.enterContext(socket.create_server(("127.0.0.1", 0)))
        self.start(SERVE, "--detach", f"-p{port}:8080", isolation="vm")
        reverse = f"--reverse={local.getsockname()[1]}:9000"
        script = "echo up; until [ -e /go ]; do sleep 0.2; done; until echo hi | nc 127.0.0.1 9000; do sleep 0.2; done"
        attached, output = self.background("exec", reverse, self.name, "sh", "-c", script)
        wait_for("the command", lambda: "up" in output())
        self.assertEqual(json.loads(self.tow("sleep", "--json").out)["sleep"]["memory_kept"], True)
        wait_for("the client's notice", lambda: "continues when it wakes" in output())
        time.sleep(2)
        self.assertEqual(self.box.inspect()["state"], "asleep")

        self.assertEqual(get(port, "a"), "1\n")
        self.assertEqual(self.start("touch /go", isolation="vm").err, "")
        local.settimeout(harness.TIMEOUT)
        # The first connection is the client's check that something listens.
        local.accept()[0].close()
        with local.accept()[0] as connection:
            self.assertEqual(connection.recv(10), b"hi\n")
        self.assertEqual(attached.wait(harness.TIMEOUT), 0, output())

        keyboard, terminal = pty.openpty()
        self.addCleanup(lambda: [os.close(keyboard), os.close(terminal)])
        script = 'echo up; read line; echo "got $line"'
        attached, output = self.background("exec", "-it", self.name, "sh", "-c", script, stdin=terminal)
        wait_for("the command", lambda: "up" in output())
        self.tow("sleep")
        wait_for("the client's notice", lambda: "continues when it wakes" in output())
        os.write(keyboard, b"keys\r")
        self.assertEqual(attached.wait(harness.TIMEOUT), 0, output())
        self.assertIn("got keys", output())

        self.tow("sleep")
        self.write({"a": "2\n"})
        copy = Sandbox(self.client, self.tow("fork").out)
        self.assertEqual(copy.curl("http://127.0.0.1:8080/a"), "2\n 200")

        self.tow("sleep", self.name)
        self.assertIn("saved memory is discarded", self.tow("resize", self.name, "--memory=300m").err)
        self.assertIn(LOST, self.tow("exec", self.name, "true").err)


@long_only
class Programs(Case):
    def test_the_http_api(self):
        api, name = Api.of(self.client), self.name
        api.ok("POST", "sandboxes", SHAPE | {"name": name, "idle_s": 600, "metadata": {"a": "1", "b": "x=y"}})
        self.create()
        self.box.until_phase("running")
        self.assertEqual(api.ok("POST", f"sandboxes/{name}/idle", {"idle_s": IDLE_S})["idle_s"], IDLE_S)
        self.box.until_asleep()
        for query, expected in [({"state": "asleep"}, [name]), ({"metadata": "b=x=y"}, [name]),
                                ({"metadata": '{"a": "1", "b": "x=y"}'}, [name]), ({"metadata": "a=2"}, [])]:
            self.assertEqual(api.names(f"sandboxes?{urllib.parse.urlencode(query)}"), expected, query)
        self.assertEqual([api.status("GET", f"sandboxes?{query}") for query in ["state=x", "metadata={"]], [400] * 2)
        api.ok("POST", f"sandboxes/{name}/idle", {"idle_s": 0})
        self.assertEqual(api.ok("POST", f"sandboxes/{name}/exec", {"argv": ["echo", "up"]})["stdout"], "up\n")
        api.ok("POST", f"sandboxes/{name}/sleep", {"discard_memory": True})
        self.box.until_asleep()
        self.assertIsNone(api.ok("POST", f"sandboxes/{name}/wake")["sleep"])
        self.box.until_phase("running")
        api.ok("POST", f"sandboxes/{name}/sleep", {"until_started": True})
        self.assertGreaterEqual(api.status("POST", f"sandboxes/{name}/wake"), 400)
        self.assertIn("is asleep", self.box.exec("true", check=False).err)
        self.tow("start", name)

    def test_an_agent_wakes_a_sandbox_that_it_may_not_start(self):
        self.start("true")
        server = Stdio(self.client.command("mcp", "serve", "--sandbox", self.name), self.client.env, self.root)
        self.addCleanup(server.close)
        self.box.sleep()
        self.assertEqual([box["phase"] for box in server.call("sandbox_list")["sandboxes"]], ["asleep"])
        self.assertEqual(server.call("sandbox_exec", sandbox=self.name, command="cat a")["stdout"], "1\n")


@long_only
class Cluster(unittest.TestCase):
    @staticmethod
    @functools.cache
    def user(name):
        return fleet().user("default")

    def create(self, client, *flags, **shape):
        box = Sleeper(client, client.create(*flags, **shape).name)
        self.addCleanup(client.remove_all)
        return box

    def test_only_its_owner_and_operators_wake_it(self):
        box = self.create(self.user("owner"))
        box.sleep()
        for words in [["exec", box.name, "true"], ["start", box.name], ["sleep", box.name]]:
            self.assertIn("no sandbox", self.user("other").tow(*words, check=False).err)
        self.assertEqual(box.inspect()["state"], "asleep")
        Sandbox(fleet().operator, box.inspect()["id"]).sh("true")

    def test_a_full_node_refuses_the_wake_and_the_sandbox_sleeps_on(self):
        client = self.user("owner")
        box = self.create(client, memory="40g")
        box.sleep()
        other = self.create(client, memory="40g")
        for words in [["exec", box.name, "true"], ["cp", f"{box.name}:/etc/passwd", "."]]:
            self.assertRegex(client.tow(*words, check=False).err, "could not be woken(.|\n)*memory")
        self.assertEqual(box.inspect()["state"], "asleep")
        other.sleep()
        box.sh("true")

    def test_the_local_image_is_served_again_after_a_wake_by_another_machine(self):
        client = self.user("owner")
        box = self.create(client, image="local")
        box.sleep()
        holder = Holder(client, "--sandbox", box.name)
        self.assertEqual(Sandbox(holder, box.name).exec("git", "--version").out[:11], "git version")
