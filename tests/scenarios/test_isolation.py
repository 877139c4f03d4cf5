"""Users learn which isolation they got and what it lacks, and can require a microVM."""
import functools
import unittest

from clusters import Fleet
from mcp_client import Stdio, ToolError
from network import unique

SMALL = ["--image=base:1", "--cpus=1", "--memory=256m", "--disk=1g"]
POOL = "--pool=rented"


@functools.cache
def fleet():
    """Returns a fleet with a pool that has process isolation."""
    fleet = Fleet("isolation", port=7660)
    fleet.operator.tow("pool", "create", "rented", "--isolation=process")
    fleet.add_node("rented-1", pool="rented")
    return fleet


class Isolation(unittest.TestCase):
    def setUp(self):
        self.client = fleet().operator
        self.folder = self.client.root / unique()
        self.folder.mkdir()
        self.addCleanup(self.client.remove_all)

    def tow(self, *words, **options):
        return self.client.tow(*words, cwd=self.folder, **options)

    def refusal(self, *words):
        done = self.tow(*words, check=False)
        self.assertNotEqual(done.returncode, 0, done.err)
        return done.err

    def configure(self, text):
        (self.folder / "towline.toml").write_text(text)

    def test_a_pools_isolation_is_announced_with_what_it_lacks(self):
        self.assertIn("box has process isolation", self.tow("run", "--name=box", POOL, *SMALL, "--", "true").err)
        self.assertEqual(self.client.json("inspect", "box")[0]["isolation"], "process")

        self.assertRegex(self.refusal("fork", "box"), r"(?s)`process`, which cannot copy memory.*--isolation vm")
        self.assertRegex(self.refusal("run", "--name=box", "--docker", "--", "true"), r"(?s)Docker needs.*--isolation vm")
        self.assertRegex(self.refusal("run", "--new", "--docker", POOL, *SMALL, "--", "true"), "process isolation.*Docker")

        self.configure('isolation = "vm"\n')
        self.assertIn("isolation", self.refusal("run", "--name=box", "--", "true"))
        self.assertEqual(self.tow("ls", "--names").out, "box")

    def test_a_job_announces_its_isolation_at_the_submission(self):
        submitted = self.tow("run", "--job", "--no-sync", "--name=queued", POOL, *SMALL, "--", "true")
        self.tow("wait", "queued")
        self.assertIn("queued has process isolation", submitted.err)

    def test_a_folder_can_require_a_microvm_but_not_lower_the_isolation(self):
        for text, flags, expected in [
            ('isolation = "vm"', [POOL], "process"),
            ('isolation = "vm"', ["--isolation=process"], "requires a microVM"),
            ('isolation = "process"', [], 'can only require "vm"'),
            ('pool = "rented"', [], "process"),
        ]:
            self.configure(text)
            self.assertIn(expected, self.refusal("run", *flags, *SMALL, "--", "true"), text)
        self.assertEqual(self.tow("ls", "--names").out, "")

        self.assertNotIn("warning", self.tow("run", "--isolation=process", *SMALL, "--", "true").err)

    def test_a_policy_can_require_a_microvm(self):
        policy = self.client.policy('isolation = "vm"\n')
        for flag in [POOL, "--isolation=process"]:
            self.assertIn(policy, self.refusal("run", "--policy", policy, flag, *SMALL, "--", "true"))
        self.assertEqual(self.tow("ls", "--names").out, "")

    def test_an_agent_gets_process_isolation_only_on_request(self):
        agents = self.client.root / "config/towline/agents"
        agents.mkdir(exist_ok=True)
        (agents / "plain.toml").write_text("version = 1\nrun = 'exec echo ran'\n")
        agent = ["agent", "plain", "--no-install", "--no-mcp", POOL, *SMALL]
        self.assertIn("process", self.refusal(*agent))
        self.assertEqual(self.tow(*agent, "--isolation=process").out, "ran")

        def create_over_mcp(*flags):
            server = Stdio(self.client.command("mcp", "serve", "--no-sync", POOL, *SMALL, *flags), self.client.env, self.folder)
            self.addCleanup(server.close)
            return server.call("sandbox_create")

        self.assertRaisesRegex(ToolError, "process", create_over_mcp)
        self.assertEqual(create_over_mcp("--isolation=process")["isolation"], "process")
