"""Harbor and Inspect, unmodified, on a cluster without a route out."""
import functools
import json
import re
import unittest

import e2b_api
import e2b_images
import harness
from evaluations import BIN, OFFLINE, TASKS, VERBS, dataset, harbor, write_files
from harness import long_only, run, wait_for
from network import unique

# docs/guides/run-evaluations.md gives the cause of each.
FAILING_CHECKS = {
    "test_read_file_not_allowed", "test_write_text_file_without_permissions", "test_write_binary_file_without_permissions",
    "test_read_file_as_user", "test_write_file_as_user", "test_exec_permission_error", "test_exec_as_nonexistent_user",
}

SELF_CHECK = """
import pytest
from inspect_ai.util._sandbox.self_check import *
from inspect_sandboxes.e2b._e2b import E2BSandboxEnvironment as Provider

pytestmark = pytest.mark.anyio

@pytest.fixture(scope="module")
def anyio_backend():
    return "asyncio"

@pytest.fixture(scope="module")
async def sandbox_env(anyio_backend):
    await Provider.task_init("check", None)
    environments = await Provider.sample_init("check", None, {})
    yield environments["default"]
    await environments["default"].sandbox.kill()
"""

# The solver stands in for a model: it runs the sample's input as a command.
EVALUATION = """
import json
from inspect_ai import Task, eval
from inspect_ai.dataset import Sample
from inspect_ai.model import ModelOutput
from inspect_ai.scorer import includes
from inspect_ai.solver import solver
from inspect_ai.util import sandbox

@solver
def shell():
    async def solve(state, generate):
        state.output = ModelOutput.from_content("shell", (await sandbox().exec(["bash", "-c", state.input_text])).stdout)
        return state
    return solve

samples = [
    Sample(input="cat hello.txt", target="world", files={"hello.txt": "world"}),
    Sample(input="python3 src/sum.py", target="55", files={"src/sum.py": "print(sum(range(11)))"}),
    Sample(input="cat made", target="by setup", setup="#!/bin/bash\\necho by setup >made"),
    Sample(input="cat missing", target="anything"),
]
scores = []
for kind in ["local", "e2b", ("e2b", "compose.yaml"), ("e2b", "image/Dockerfile")]:
    [log] = eval(Task(dataset=samples, solver=shell(), scorer=includes(), sandbox=kind), model="mockllm/model", display="none")
    assert log.status == "success", log.error
    scores.append([sample.scores["includes"].value for sample in log.samples])
print(json.dumps(scores))
"""


@long_only
class Harbor(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.api = e2b_api.Fleet("harbor", 7560)
        cls.api.add_node("n2")
        project = unique()
        cls.user = cls.api.user(project)
        cls.api.operator.tow("quota", "set", project, "--sandboxes=8")
        cls.env = cls.api.variables(VERBS, user=cls.user)

    def assert_rewards(self, names, agent, attempts, reward, at_once=12):
        trials = harbor(dataset(names), self.env, "--env=e2b", f"--agent={agent}", f"--n-attempts={attempts}", f"--n-concurrent={at_once}")
        self.assertEqual([trial for trial in trials if trial[1] != reward], [])
        self.assertEqual(len(trials), len(names) * attempts)
        self.assertEqual(self.user.json("ls"), [])

    def use_isolation(self, old, new):
        config = self.api.root / "member.toml"
        config.write_text(config.read_text().replace(f'isolation = "{old}"', f'isolation = "{new}"'))
        self.api.restart("member")
        wait_for("the member", lambda: self.user.tow("ls", check=False).returncode == 0)

    def test_every_reference_solution_earns_its_reward_beyond_the_quota(self):
        self.assert_rewards(list(TASKS), "oracle", 19, 1)

    def test_the_same_tasks_run_in_microvms(self):
        self.use_isolation("process", "vm")
        self.addCleanup(self.use_isolation, "vm", "process")
        self.assert_rewards(list(TASKS), "oracle", 1, 1, at_once=2)

    def test_no_task_earns_its_reward_without_the_solution(self):
        self.assert_rewards(list(TASKS), "nop", 1, 0)


@functools.cache
def with_templates():
    """Returns a cluster whose templates `tow e2b setup` has made, on an image that has their packages."""
    api = e2b_api.Cluster("inspect", e2b_images.KEYS)
    api.tow("image", "import", e2b_images.archive("code-interpreter-v1"), "packages", timeout=1800)
    built = api.tow("e2b", "setup", "--image=packages", "--isolation=process", "--policy=none", timeout=1800).out
    assert built.split() == ["base", "code-interpreter-v1"] and api.json("ls") == [], built
    return api


@long_only
class Inspect(unittest.TestCase):
    def python(self, files, *arguments):
        folder = write_files(harness.root / unique(), files)
        return run(BIN / "python", *arguments, env=with_templates().variables(VERBS) | OFFLINE, cwd=folder, check=False, timeout=1800)

    def test_the_sandbox_self_check(self):
        report = self.python({"test_self.py": SELF_CHECK}, "-m", "pytest", "-rA", "--tb=line").out
        self.assertEqual(set(re.findall(r"(?m)^(?:FAILED|ERROR) test_self.py::(\w+)", report)), FAILING_CHECKS, report[-6000:])
        self.assertEqual(len(re.findall(r"(?m)^PASSED", report)), 50 - len(FAILING_CHECKS))

    def test_an_evaluation_gets_the_scores_of_the_local_sandbox(self):
        files = {"evaluation.py": EVALUATION, "compose.yaml": "services:\n  default:\n    image: base\n",
                 "image/Dockerfile": "FROM base\nRUN date >/built\nWORKDIR /root\nUSER root\n"}
        done = self.python(files, "evaluation.py")
        self.assertEqual(done.returncode, 0, done.err)
        self.assertEqual(json.loads(done.out.splitlines()[-1]), [["C", "C", "C", "I"]] * 4)

    def test_the_code_interpreter_of_the_set_up_runs_code(self):
        with_templates().python("""
            import e2b_code_interpreter
            with e2b_code_interpreter.Sandbox.create(request_timeout=600) as sandbox:
                assert sandbox.run_code("import pandas; 6 * 7").text == "42"
        """, sdk=e2b_images.CURRENT)
