"""A day of machine learning on a remote cluster: the packages, the data and a real model come along, and the result returns."""
import functools
import json
import os
import re
import shutil
import signal
import unittest
from pathlib import Path

import harness
from clusters import Fleet
from differential_laptop import installed
from harness import HERE, PYTHON, long_only, run, wait_for
from network import unique
from projects import Project
from test_packages import BUILDING, ENV, python_image, registry
from test_shared_disks import PUTTING

# The sentences are model-labelled: 1 is praise, and 0 a complaint.
ROWS = [{"text": f"the {thing} was {quality}", "label": label}
        for thing in ["film", "meal", "room", "service"]
        for label, qualities in enumerate([["awful", "very poor"], ["wonderful", "really good"]]) for quality in qualities]
# The last bits of a matrix product depend on OpenBLAS's kernel and its number of threads. The sandbox
# therefore gets this machine's settings, and both sides use one thread.
BLAS = {name: value for name, value in os.environ.items() if name.startswith("OPENBLAS_")} | {"OPENBLAS_NUM_THREADS": "1"}
BLAS_SETTINGS = "".join(f"{name} = {json.dumps(value)}\n" for name, value in BLAS.items())
SETTINGS = """
[disks]
reviews = "data"
models = "~/.cache/huggingface/hub:/models"
"""
TRAIN = ["python", "train.py", "/models"]


@functools.cache
def cluster():
    fleet = Fleet("training", 7820)
    for name in "ab":
        fleet.add_node(name, 'pool = "work"\n')
    fleet.operator.tow("image", "import", "--shared", python_image(unique()), "python:3")
    registry().add_wheels(installed("numerics"))
    return fleet


def losses(output):
    return [float(loss) for loss in re.findall(r"loss (\S+)", output)]


@long_only
class Training(unittest.TestCase):
    def checkout(self, team, rows):
        """Returns the repository of a new user, whose machine has the model in its cache."""
        client = cluster().user(team)
        files = {"train.py": (HERE / "train.py").read_text(), "requirements.txt": "numpy\nsafetensors\n",
                 ".gitignore": "data/\ncheckpoints/\n"}
        project = Project(files | {f"data/{number}.json": json.dumps(row) for number, row in enumerate(rows)}, client)
        run("git", "init", "--quiet", project.path)

        project.models = Path(client.env["HOME"]) / ".cache/huggingface/hub"
        shutil.copytree(installed("minilm") / "hub", project.models, symlinks=True)
        return project

    def set_up(self, team, isolation):
        project = self.checkout(team, ROWS)
        project.tow("init")
        project.write({"towline.toml": 'pool = "work"\n' + project.read("towline.toml") + ENV + BLAS_SETTINGS + SETTINGS})
        project.tow("disk", "put", project.models, "models")
        self.flags = [f"--isolation={isolation}", "--cpus=1", "--memory=1g", "--disk=1g"]
        return project

    def local_losses(self, project):
        place = harness.root / unique()
        shutil.copytree(project.path / "data", place / "data")
        run(PYTHON, "-m", "pip", "install", "--quiet", "--no-index", "--target", place / "site", *installed("numerics").glob("*.whl"))

        variables = [f"PYTHONPATH={place}/site", *(f"{name}={value}" for name, value in BLAS.items())]
        expected = losses(run("env", *variables, PYTHON, HERE / "train.py", project.models, cwd=place).out)
        self.assertLess(expected[-1], expected[0] / 2, "the model has learned nothing")
        return expected, (place / "checkpoints/model.safetensors").read_bytes()

    def test_a_training_survives_a_closed_laptop_and_a_drain_and_a_colleague_repeats_it(self):
        fleet, team = cluster(), unique()
        project = self.set_up(team, "process")
        expected, model = self.local_losses(project)

        # The first boot holds the training after two epochs, and the boot after the drain lets it go on.
        held = "if [ -e checkpoints ]; then rm -f /tmp/hold; else touch /tmp/hold; fi; exec " + " ".join(TRAIN)
        started = project.tow("run", *self.flags, "--name=train", "--detach", "--restart", "--", "sh", "-c", held)
        self.assertIn(BUILDING, started.err)
        wait_for("two epochs", lambda: len(losses(project.tow("logs", "train").out)) == 2, 120)

        def record():
            return next(it for it in fleet.operator.json("ls", "--all-projects") if it["project"] == team and it["name"] == "train")

        node = fleet.node_of(record())
        daemon = project.client.daemon_pid()
        os.kill(daemon, signal.SIGSTOP)
        try:
            fleet.operator.tow("node", "drain", node)
            self.addCleanup(fleet.operator.tow, "node", "uncordon", node)
            wait_for("the end of the training", lambda: f"epoch {len(expected)}:" in fleet.operator.tow("logs", record()["id"], check=False).out, 120)
            self.assertNotEqual(fleet.node_of(record()), node)
            fleet.operator.tow("stop", record()["id"])
        finally:
            os.kill(daemon, signal.SIGCONT)

        project.tow("cp", "train:checkpoints", ".")
        self.assertEqual((project.path / "checkpoints/model.safetensors").read_bytes(), model)

        theirs = self.checkout(team, ROWS)
        theirs.write({"towline.toml": project.read("towline.toml")})
        with registry().without_downloads():
            repeated = theirs.tow("run", *self.flags, "--", *TRAIN)
        self.assertEqual(losses(repeated.out), expected)
        self.assertNotIn(BUILDING, repeated.err)
        self.assertNotIn(PUTTING, repeated.err)

    def test_in_a_microvm(self):
        project = self.set_up(unique(), "vm")
        for path in sorted((project.path / "data").iterdir())[4:]:
            path.unlink()
        expected, _ = self.local_losses(project)

        # The image does not depend on the isolation, and emulation would only slow its build.
        project.tow("run", "--isolation=process", *self.flags[1:], "--rm", "--", "true")
        found = losses(project.tow("run", *self.flags, "--", *TRAIN, timeout=600).out)
        self.assertEqual(len(found), len(expected))
        self.assertAlmostEqual(found[-1], expected[-1], places=3)
