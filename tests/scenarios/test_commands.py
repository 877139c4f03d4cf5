"""Each command of a sandbox keeps its log and exit status, and can be followed and ended by itself."""
import json
import subprocess

import harness
from clusters import fleet
from harness import long_only, wait_for
from mcp_client import Stdio
from network import unique
from test_http import Api, new_user
from test_review import Project

# A server with a child that has left its session, and that prints a line whenever the file `ping` appears.
SERVER = """setsid sleep 1001 & echo serving
while :; do if rm /tmp/ping 2>/dev/null; then echo pong; fi; sleep 0.1; done"""


class Case(Project):
    def setUp(self):
        self.folder({"a": "1\n"})
        self.addCleanup(self.client.remove_all)

    def serve(self, *flags, **shape):
        """Starts the server in a new sandbox, and returns the command's id."""
        words = ["run", "-d", "--json", "--name", self.name, *self.client.flags(**shape), *flags]
        server = json.loads(self.tow(*words, "--", "sh", "-c", SERVER).out)["exec_id"]
        wait_for("the server", lambda: self.tow("logs").out == "serving")
        return server

    def commands(self, *name):
        lines = self.tow("top", "--commands", "--json", *name).out.splitlines()
        return {command["exec_id"]: command for command in map(json.loads, lines)}

    def states(self, *name):
        return [command["state"] for command in self.commands(*name).values()]

    def follow(self, *words):
        process = subprocess.Popen(self.client.command(*words, self.name), env=self.client.env, text=True,
                                   stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        self.addCleanup(process.stdout.close)
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        return process


class Commands(Case):
    def test_a_server_keeps_its_log_beside_other_commands_and_is_ended_alone(self):
        server = self.serve()
        followers = [self.follow("logs", "-f", "--tail=1"), self.follow("attach", "--no-stdin", "--exec", server)]
        self.assertEqual([follower.stdout.readline() for follower in followers], ["serving\n"] * 2)
        self.tow("run", "--", "sh", "-c", "echo 1 failed; exit 3", check=False)
        followers.append(self.follow("logs", "-f"))
        self.assertEqual(followers[-1].stdout.readline(), "serving\n")
        self.tow("exec", "--", "sh", "-c", "touch /tmp/ping; echo pinged >&2")
        self.assertEqual([follower.stdout.readline() for follower in followers], ["pong\n"] * 3)

        _, tests, ping = self.commands()
        self.assertEqual(self.tow("logs", "--exec", tests).out, "1 failed")
        self.assertIn("pinged\n", self.tow("logs", "--exec", ping).err)
        self.assertRegex(self.tow("top", "--commands").out, rf"{server} +running .*\n{tests} +exited \(3\) .*exit 3\n")
        self.assertRegex(self.tow("ls").out, rf"(?m)^{self.name} .* \(default\)$")
        self.assertIs(json.loads(self.tow("ls", "--json").out)["folder_default"], True)

        other = self.tow("exec", "-d", "--", "sh", "-c", "sleep 1002 & exit").out
        self.assertEqual(self.tow("kill", "--exec", server).out, server)
        self.assertEqual([follower.wait(harness.TIMEOUT) for follower in followers], [0, 137, 0])
        processes = self.tow("top").out
        self.assertEqual(["sleep 1001" in processes, "sleep 1002" in processes], [False, True])
        self.tow("kill", "--signal=TERM", "--exec", other)
        wait_for("the end of the orphan", lambda: "sleep 1002" not in self.tow("top").out)
        for words in [["kill"], ["logs"]]:
            refused = self.tow(*words, "--exec", "exec_" + "0" * 26, check=False)
            self.assertEqual((refused.returncode, "tow top --commands" in refused.err), (1, True))

        for change in ["stop", "start"]:
            self.tow(change)
            self.assertEqual(self.states(), ["exited"] * 4)
            self.assertEqual(self.commands()[server]["exit"]["signal"], 9)
            self.assertEqual(self.tow("logs", "-f").out, "serving\npong")
            self.assertEqual(self.tow("logs", "--exec", tests).out, "1 failed")
        self.tow("run", "--", "echo", "alone")
        self.assertEqual(self.tow("logs").out, "alone")

    def test_a_sleep_suspends_a_command_and_an_ended_one_is_not_restarted(self):
        first = self.serve("--restart")
        self.tow("restart")
        second = wait_for("the restart", lambda: self.commands().keys() - {first}).pop()
        self.assertEqual(self.tow("kill", "--exec", first, check=False).returncode, 1)
        self.tow("pause")
        wait_for("the node's copy", lambda: self.states() == ["exited", "suspended"])
        self.tow("resume")
        self.tow("kill", "--exec", second)
        self.tow("restart")
        self.tow("run", "--", "true")
        self.assertEqual(self.states(), ["exited"] * 3)

    def test_the_http_api_lists_follows_and_ends_commands(self):
        server, api, box = self.serve(), Api.of(self.client), f"sandboxes/{self.name}"
        path = f"{box}/commands/{server}"
        with api.stream(f"{path}/log/stream") as events:
            first = next(events)
            self.assertEqual((first["event"], first["id"], first["data"]["text"]), ("output", "8", "serving\n"))
            api.sh(box, "touch /tmp/ping; echo pinged >&2; exit 3")
            self.assertEqual(next(events)["data"]["text"], "pong\n")
            running, ping = api.get(f"{box}/commands")["items"]
            self.assertEqual((running["exec_id"], running["state"], ping["exit"]["code"]), (server, "running", 3))
            [output] = api.get(f"{box}/commands/{ping['exec_id']}/log")["output"]
            self.assertEqual((output["stream"], output["text"]), ("stderr", "pinged\n"))

            stranger = Api.of(new_user("--project", unique())[1])
            theirs = f"sandboxes/{api.get(box)['id']}/commands"
            for method, rest in [("GET", ""), ("GET", f"/{server}/log"), ("POST", f"/{server}/kill")]:
                self.assertEqual(stranger.status(method, theirs + rest, {}), 404)
            self.assertEqual(api.status("POST", f"{path}/kill", {"signal": "SOFTLY"}), 400)
            self.assertEqual(api.ok("POST", f"{path}/kill", {})["exit"]["signal"], 9)
            self.assertEqual([(event["event"], event["data"]["state"]) for event in events], [("exit", "exited")])
        for missing in ["x", "exec_" + "0" * 26]:
            for rest in ["", "/log", "/log/stream"]:
                self.assertEqual(api.status("GET", f"{box}/commands/{missing}{rest}"), 404)
        self.tow("stop")
        rest = api.get(f"{path}/log?after=8")
        self.assertEqual((rest["output"][0]["text"], rest["next"], rest["ended"]), ("pong\n", 13, True))

    def test_an_agent_reads_a_command_without_taking_it_from_its_client(self):
        self.serve()
        user = subprocess.Popen(self.client.command("exec", self.name, "sh", "-c", "echo waiting; head -n1"),
                                env=self.client.env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.addCleanup(user.kill)
        self.assertEqual(user.stdout.readline(), "waiting\n")
        agent = Stdio(self.client.command("mcp", "serve", "--sandbox", self.name), self.client.env, self.root)
        self.addCleanup(agent.close)
        call = lambda tool, **arguments: agent.call(f"sandbox_{tool}", sandbox=self.name, **arguments)
        call("exec", command="echo 1 failed; exit 3")
        server, theirs, tests = call("commands")["commands"]
        self.assertEqual((tests["command"], tests["exit_code"]), ("echo 1 failed; exit 3", 3))
        done = call("wait", exec_id=tests["exec_id"])
        self.assertEqual((done["event"], done["exit_code"], done["stdout"]), ("exit", 3, "1 failed\n"))
        self.assertEqual(call("wait", exec_id=theirs["exec_id"], text="waiting")["event"], "text")
        self.assertEqual(user.communicate("mine\n", harness.TIMEOUT)[0], "mine\n")
        call("stop", exec_id=server["exec_id"])
        self.assertNotIn("sleep 1001", self.tow("top").out)

    @long_only
    def test_a_fork_has_its_own_copy_of_each_command(self):
        server = self.serve(isolation="vm", memory="512m")
        fork = self.tow("fork").out
        self.assertRegex(self.tow("ls").out, rf"(?m)^{fork} .* \(fork of {self.name}\)$")
        self.tow("kill", fork, "--exec", server)
        self.tow("stop", fork)
        self.assertEqual([self.states(), self.states(fork)], [["running"], ["exited"]])
        self.assertEqual(self.tow("logs", fork).out, "serving")
        self.tow("sleep")
        self.assertEqual((self.states(), self.tow("logs").out), (["suspended"], "serving"))
        self.tow("kill", "--exec", server)
        self.assertEqual(self.states(), ["exited"])


class OnAFleet(Case):
    def setUp(self):
        self.folder({"a": "1\n"}, client=fleet().operator)
        self.addCleanup(self.client.remove_all)

    @long_only
    def test_a_follower_and_the_stored_logs_outlast_the_node_agent(self):
        server = self.serve()
        follower = self.follow("logs", "-f", "--tail=1")
        self.assertEqual(follower.stdout.readline(), "serving\n")
        self.tow("run", "--", "echo", "before")
        fleet().restart("node")
        wait_for("the node", lambda: self.tow("run", "--", "touch", "/tmp/ping", check=False).returncode == 0)
        self.assertEqual(follower.stdout.readline(), "pong\n")
        self.tow("stop")
        logs = [self.tow("logs", "--exec", command).out for command in self.commands()]
        self.assertEqual(logs[:2], ["serving\npong", "before"])
        self.assertEqual(self.commands()[server]["exit"]["signal"], 15)
