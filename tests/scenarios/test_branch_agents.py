"""Three real coding agents commit side by side in microVMs, for an ordinary user who commits too."""
import functools
import shutil
import tomllib
import unittest
from concurrent.futures import ThreadPoolExecutor

import harness
import images
from cluster_processes import CACHE
from clusters import CAPACITY, Client, fleet
from harness import HERE, PYTHON, long_only, run, wait_for
from model_api import DONE
from network import BUNDLE, network, unique
from test_agents import CLIS

NOBODY = 65534
AS_NOBODY = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
# The agent and its arguments, by branch. The mock cannot call the shell of Codex's default model.
AGENTS = {"parser": ["claude", "-p"], "docs": ["codex", "exec", "--model=mock"], "tests": ["claude", "-p"]}
COMMITS = 'b=$(git branch --show-current); for n in 1 2; do echo $n >$b-$n; git add -A; git commit -qm $b-$n; done'
# Under emulation, an agent takes minutes to install and to start.
AGENT_TIMEOUT = 1500


@functools.cache
def agent_image():
    """Starts the mock, and returns an image with git and npm."""
    assert (CLIS / "complete").exists(), "run tests/setup/agent-clis.sh first"
    network().serve("models", PYTHON, "-B", HERE / "model_api.py", CLIS)
    wait_for("the mock", lambda: network().events("models-ready"))
    (network().folder / "command").write_text(COMMITS)

    node, npm = harness.NODE, harness.NPM
    libraries = [f"/lib/x86_64-linux-gnu/lib{name}" for name in ["rt.so.1", "util.so.1", "resolv.so.2"]]
    files = {"/usr/bin/npm": f'#!/bin/sh\nexec node {npm} "$@"\n', BUNDLE: network().ca.read_bytes(),
             "/root/.profile": "", "/etc/passwd": "root:x:0:0::/root:/bin/bash\n"}
    config = {"Env": [f"PATH=/bin:/usr/bin:{node.parent}", f"NODE_EXTRA_CA_CERTS={BUNDLE}"]}
    programs = [node, "/usr/bin/git", "/usr/bin/env", "/bin/bash", *libraries]
    return images.build("agent-git", programs, [npm.parents[1]], files, config)


class OrdinaryUser(Client):
    """The machine of a user who can reach neither the build directory nor root's cache."""

    def __init__(self, prefix=()):
        super().__init__(unique(), [*prefix, *AS_NOBODY])
        harness.root.chmod(0o755)
        self.env |= {"TOWLINE_ACCEL": "tcg", "TOWLINE_WARM": "off"}

        (self.root / "bin").mkdir()
        for program in [harness.binaries / "tow", *harness.binaries.glob("towline-*")]:
            if not program.suffix:
                shutil.copy(program, self.root / "bin")
        shutil.rmtree(self.root / "cache")
        shutil.copytree(CACHE / "kernels", self.root / "cache/kernels")
        (self.root / "config/towline").mkdir()
        (self.root / "config/towline/node-agent.toml").write_text(CAPACITY + "ready_guests = 0\n")
        run("chown", "-R", f"{NOBODY}:{NOBODY}", self.root)

    def command(self, *words):
        return [*self.prefix, self.root / "bin/tow", *map(str, words)]

    def sh(self, script):
        return run(*self.prefix, "sh", "-ec", script, env=self.env, cwd=self.root / "work").out


@long_only
class ThreeAgents(unittest.TestCase):
    def test_embedded(self):
        network()
        user = OrdinaryUser()
        user.tow("up", "--detach")
        self.addCleanup(user.tow, "down")
        self.play(user)

    def test_fleet(self):
        user = OrdinaryUser(network().far)
        self.play(fleet().log_in(user, unique(), "--project", unique()))

    def play(self, user):
        self.addCleanup(user.remove_all)
        user.tow("image", "import", agent_image(), "agents:1")
        for name, *_ in AGENTS.values():
            key = tomllib.loads(user.tow("agent", name, "--show").out)["key"][0]
            user.secret(key["secret"], *key["hosts"])
        user.sh("""git init -qb main; git config user.name Ada; git config user.email ada@corp.example
                   echo draft >notes; git add notes; git commit -qm Start; echo uncommitted >>notes""")

        def start(branch):
            name, *words = AGENTS[branch]
            shape = ["--image=agents:1", "--isolation=vm", "--cpus=1", "--memory=1536m", "--disk=4g"]
            return user.tow("agent", name, *shape, "--branch", branch, "--", *words, "Commit twice", timeout=AGENT_TIMEOUT)

        with ThreadPoolExecutor() as pool:
            runs = {branch: pool.submit(start, branch) for branch in AGENTS}

            def has_begun(query):
                return user.sh(query) or any(done.done() for done in runs.values())

            for query in ["git branch --list parser", "git rev-list --branches --not main"]:
                wait_for("the agents", functools.partial(has_begun, query), AGENT_TIMEOUT)
                user.sh("echo line >>mine; git add mine; git commit -qm Mine")

        for branch, done in runs.items():
            self.assertIn(DONE, done.result().out, done.result().err)
            self.assertNotRegex(done.result().err, "warning: .*(7411|sandbox|branch)")
            expected = [f"{branch}-1", f"{branch}-2"]
            self.assertEqual(user.sh(f"git log --reverse --format=%s main..{branch}").split(), expected, done.result().err)
            self.assertEqual(user.sh(f"git diff --name-only main...{branch}").split(), expected)

        self.assertEqual(user.sh("git fsck --strict 2>&1"), "")
        self.assertEqual(user.sh("git status -sb; cat notes"), "## main\n M notes\ndraft\nuncommitted")
        self.assertEqual(user.sh("git reflog --format=%s").split(), ["Mine", "Mine", "Start"])
        sandboxes = user.json("ls")
        self.assertEqual([sandbox["branch"]["ahead"] for sandbox in sandboxes], [2, 2, 2])
        user.tow("rm", *(sandbox["name"] for sandbox in sandboxes))
