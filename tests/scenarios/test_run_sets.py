"""Run sets: attempts in copies of one sandbox, their checks, and the review of their changes."""
import functools
import json
import re
import subprocess

import harness
from cluster_processes import Cluster
from clusters import Client, fleet, image
from harness import long_only, wait_for
from network import MEMBERS, NODE, network, unique
from test_review import Project, tree

# The start of a command that continues once the test lets it.
GATE = "until [ -e /tmp/go ]; do sleep 0.2; done; "


class Fan(Project):
    def source(self, files, client=None, **shape):
        """Creates the folder's sandbox, which has a file outside the folder."""
        self.folder(files, client=client)
        self.tow("run", "--name", self.name, *self.client.flags(**shape), "--", "sh", "-c", "echo ready > /prepared")
        self.addCleanup(self.tow, "rm", "--force", self.name, check=False)
        self.addCleanup(self.tow, "fan", "rm", self.name, check=False)

    def fan(self, *flags, **options):
        return self.tow("fan", self.name, *flags, **options)

    def show(self, *flags):
        return json.loads(self.tow("fan", "show", self.name, "--json", *flags, check=False).out)

    def listed(self):
        """Returns the set without reading any changes; an empty one if it does not exist."""
        lines = self.tow("fan", "ls", "--json", check=False).out.splitlines()
        found = [it for it in map(json.loads, lines) if it["name"] == self.name]
        return found[0] if found else {"state": "", "reason": "", "attempts": []}

    def states(self):
        return [it["state"] for it in self.listed()["attempts"]]

    def sandboxes(self):
        return {it["name"] for it in self.client.json("ls") if it["name"].startswith(self.name + "-")}

    def open_gates(self):
        """Lets the running attempts continue, and returns whether the set has ended."""
        found = self.listed()
        for attempt in found["attempts"]:
            if attempt["state"] == "running":
                self.tow("exec", "--no-sync", attempt["sandbox"], "--", "touch", "/tmp/go", check=False)
        return found["state"] == "finished"


class RunSets(Fan):
    def test_attempts_are_checked_grouped_and_applied(self):
        prompts = {"p/1.md": "good", "p/2.md": "$(touch injected) `bad`", "p/3.md": "good".encode("utf-16")}
        self.source({"answer": "none\n", **prompts})
        self.write({"late": "an edit after the sandbox was prepared\n"})
        before, mark = tree(self.root), unique()
        command = 'cat /prepared late; printf "%s\\n" "$TOWLINE_PROMPT" > answer; sleep 1000 > /dev/null 2>&1 &'
        check = (f"! curl -s -m 5 https://www.corp.example/{mark} && ! grep -qa '^sleep' /proc/[0-9]*/cmdline"
                 " && echo checked && grep -qx good answer")
        table = self.fan("--each", *prompts, "--cmd", command, "--check", check).out
        self.assertRegex(table, r"\n1 +passed +ok .* 1 file, \+1 -1 .*\n3 +passed .* same as 1 .*\n2 +failed +exit 1 ")
        self.assertEqual((tree(self.root), network().events(containing=mark)), (before, []))
        self.assertRegex(self.tow("fan", "logs", self.name, 1).out, r"(?s)ready\nan edit.*checked")
        self.assertIn("+$(touch injected) `bad`", self.tow("fan", "diff", self.name, 2).out)
        self.assertIn("attempts 1 to 3", self.refused("fan", "diff", self.name, 4))
        self.tow("fan", "apply", self.name, 3)
        self.assertEqual(tree(self.root), before | {"answer": (b"good\n", False)})
        self.assertIn("same lines", self.refused("fan", "apply", self.name, 2))
        self.assertEqual(self.tow("run", "--", "cat", "answer").out, "good")
        warnings = self.tow("fan", "rm", self.name).err
        self.assertIn(f"{self.name}-2 is removed with changes that were not applied", warnings)
        self.assertNotIn(f"{self.name}-3", warnings)
        self.assertEqual(self.sandboxes(), set())

    @long_only
    def test_the_results_of_a_removed_attempt_can_be_recovered(self):
        self.source({".gitignore": "*.pt\n"})
        self.fan("-n", 2, "--cmd", "[ $TOWLINE_ATTEMPT = 1 ] || echo weights > model.pt")
        warnings = self.tow("fan", "rm", self.name).err
        self.assertIn("`model.pt`", warnings)
        self.assertNotIn(f"{self.name}-1", warnings)

        rescue = unique()
        self.addCleanup(self.tow, "rm", "--force", rescue, check=False)
        self.tow("create", "--from", re.search("`tow create --from ([^`]+)`", warnings)[1], "--name", rescue)
        self.assertEqual(self.tow("exec", rescue, "--", "cat", self.root / "model.pt").out, "weights")

    @long_only
    def test_cancellation_leaves_no_sandbox(self):
        self.source({"a": ""})
        self.fan("-n", 3, "--parallel", 1, "--cmd", GATE, "--detach")
        wait_for("an attempt", lambda: self.states() == ["running", "pending", "pending"])
        self.assertIn("has not ended", self.refused("fan", "apply", self.name, 1))
        self.assertIn("3 cancelled", self.tow("fan", "cancel", self.name).out)
        wait_for("the sandboxes to go", lambda: not self.sandboxes())

    @long_only
    def test_timeouts_failures_and_the_first_pass(self):
        self.source({"a": ""})
        done = self.fan("-n", 2, "--timeout", "3s", "--json", "--check", "true",
                        "--cmd", "echo partial > a; [ $TOWLINE_ATTEMPT = 1 ] && exit 7; sleep 1000", check=False)
        shown = json.loads(done.out)
        self.assertEqual([(it["state"], it["retries"], it["check_exit"]) for it in shown["attempts"]],
                         [("failed", 0, None), ("timed_out", 0, None)])
        self.assertEqual((done.returncode, [it["lines_added"] for it in shown["changes"]]), (1, [1, 1]))
        self.tow("fan", "rm", self.name)
        self.fan("-n", 3, "--stop-on", "first-pass", "--cmd", "[ $TOWLINE_ATTEMPT = 2 ] || sleep 1000")
        self.assertEqual(self.states(), ["cancelled", "passed", "cancelled"])

    @long_only
    def test_a_quota_that_is_hit_midway_ends_the_waiting_attempts(self):
        project = unique()
        fleet().operator.tow("project", "create", project)
        self.source({"a": ""}, client=fleet().user(project))
        self.fan("-n", 4, "--parallel", 2, "--wait", "15s", "--cmd", GATE + "echo done > a", "--detach")
        wait_for("two attempts", lambda: self.states().count("running") == 2)
        fleet().operator.tow("quota", "set", project, "--sandboxes", 3)
        wait_for("the end", self.open_gates, 120)
        shown = self.show()
        self.assertEqual([it["state"] for it in shown["attempts"]], ["passed", "passed", "error", "error"])
        self.assertIn("quota", shown["attempts"][3]["reason"])
        stranger = fleet().user("default")
        self.assertNotEqual(stranger.tow("fan", "show", shown["id"], check=False).returncode, 0)
        self.tow("fan", "apply", self.name, 2)
        self.assertEqual(self.read("a"), "done\n")
        self.tow("fan", "rm", self.name)
        self.assertEqual(self.sandboxes(), set())


class Replicated(Cluster):
    """Three members and their operator in the servers' namespace, and two nodes with three CPUs each."""

    def __init__(self):
        endpoints = {f"m{number}": f"{MEMBERS}:{7440 + number}" for number in range(3)}
        super().__init__(Client("replicated", network().far), endpoints)

        founding_keys = self.write_secrets()
        for name, address in endpoints.items():
            self.write_member(name, advertise=address, **founding_keys)
            self.start(name)
        for number in range(2):
            self.write_node(f"n{number}", f"{NODE}:{7450 + number}", self.secret_file("node"), cpus=3)
            self.start(f"n{number}")

        self.log_in_with_secret("operator")
        harness.cleanup.callback(self.operator.remove_all)
        self.until_nodes_are(["ready"] * 2)
        self.operator.tow("image", "import", "--shared", image(), "base:1")

    def prefix_of(self, name):
        return network().far if name in self.endpoints else []

    def kill_leader(self):
        """Kills the leader, and returns its name."""
        name = wait_for("a leader", lambda: [it["name"] for it in self.operator.json("member", "ls") if it["leads"]])[0]
        self.kill(name)
        return name


replicated = functools.cache(Replicated)


@long_only
class Faults(Fan):
    def survive(self, count, isolation):
        """Runs a set whose client and leader are killed. Returns its attempts."""
        self.source({"answer": "none\n"}, client=replicated().operator, isolation=isolation)
        before, mark = tree(self.root), unique()
        command = (f"curl -sf https://www.corp.example/{mark}-$TOWLINE_ATTEMPT. && test -e /prepared || exit; "
                   + GATE + "echo $((TOWLINE_ATTEMPT % 2)) >> answer")
        words = ["fan", self.name, "-n", count, "--cmd", command, "--check", "grep -qx 0 answer"]
        client = subprocess.Popen(self.client.command(*words), env=self.client.env, cwd=self.root)
        self.addCleanup(client.kill)
        nodes = lambda: {it["node"] for it in self.listed()["attempts"] if it["state"] == "running"}
        wait_for("attempts on both nodes", lambda: len(nodes()) == 2 or client.poll() is not None, 300)
        self.assertIsNone(client.poll())
        client.kill()
        client.wait()
        self.addCleanup(replicated().start, replicated().kill_leader())
        wait_for("the end", self.open_gates, 900)

        numbers = range(1, count + 1)
        requests = [network().events("request", f"{mark}-{number}.") for number in numbers]
        self.assertEqual([len(it) for it in requests], [1] * count)
        self.assertEqual(self.states(), ["failed", "passed"] * (count // 2))
        shown = self.show()
        self.assertEqual([(it["files"], it["lines_added"]) for it in shown["changes"]], [(1, 1)] * count)
        self.assertEqual(len({it["digest"] for it in shown["changes"]}), 2)
        self.assertEqual(tree(self.root), before)
        self.tow("fan", "apply", self.name, count)
        self.assertEqual(self.read("answer"), "none\n0\n")
        self.tow("fan", "rm", self.name)
        self.assertEqual(self.sandboxes(), set())
        return shown["attempts"]

    def test_eight_attempts_on_two_nodes_outlive_the_client_and_the_leader(self):
        self.assertEqual({it["node"] for it in self.survive(8, "process")}, {"n0", "n1"})

    def test_microvms_are_forked_until_their_node_is_full(self):
        self.assertEqual({it["forked"] for it in self.survive(2, "vm")}, {True, False})

    def test_only_infrastructure_failures_are_retried(self):
        self.source({"a": ""}, client=replicated().operator, isolation="process")
        mark = unique()
        starts = lambda: [len(network().events("request", f"{mark}-{number}.")) for number in range(1, 5)]
        self.fan("-n", 4, "--detach", "--cmd", f"curl -sf https://www.corp.example/{mark}-$TOWLINE_ATTEMPT.; {GATE}")
        wait_for("four attempts", lambda: starts() == [1] * 4, 120)
        self.tow("stop", f"{self.name}-1")
        self.tow("rm", "--force", f"{self.name}-2")
        for node in ["n0", "n1"]:
            replicated().restart(node)
        go = ["exec", "--no-sync", f"{self.name}-3", "--", "touch", "/tmp/go"]
        wait_for("the node", lambda: self.states()[2] != "running" or not self.tow(*go, check=False).returncode)
        wait_for("a pass", lambda: self.states() == ["cancelled", "cancelled", "passed", "running"])
        drained = self.listed()["attempts"][3]["node"]
        self.addCleanup(self.tow, "node", "uncordon", drained)
        self.tow("node", "drain", drained, "--stop-after", "1s")
        wait_for("the end", self.open_gates, 300)
        last = self.listed()["attempts"][3]
        self.assertEqual((starts(), last["state"], last["retries"]), ([1, 1, 1, 2], "passed", 1))
        self.assertNotEqual(last["node"], drained)
