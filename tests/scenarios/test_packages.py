"""`packages` in towline.toml: real package managers build an image on a remote cluster, and sandboxes follow the lock file."""
import concurrent.futures
import ctypes
import functools
import json
import os
import unittest
from pathlib import Path

import harness
import images
from clusters import fleet
from differential_laptop import installed
from differential_registry import PORT, Registry
from harness import PYTHON, long_only, run
from network import BUNDLE, INSIDE, network, unique
from projects import Project

HOST = "packages.corp.example"
URL = f"http://{HOST}:{PORT}"
ENV = f"""
[env]
UV_DEFAULT_INDEX = "{URL}/simple"
UV_PYTHON_DOWNLOADS = "never"
PIP_INDEX_URL = "{URL}/simple"
PIP_TRUSTED_HOST = "{HOST}"
PIP_DISABLE_PIP_VERSION_CHECK = "1"
npm_config_registry = "{URL}/npm/"
npm_config_update_notifier = "false"
npm_config_audit = "false"
"""
BUILDING, INSTALLING = "building an image", "installing the packages"
# The libraries that binary wheels expect of a system.
WHEELS_LIBRARIES = ["libstdc++.so.6", "libpthread.so.0", "libdl.so.2", "librt.so.1"]
PYPROJECT = '[project]\nname = "app"\nversion = "1"\nrequires-python = ">=3.11"\ndependencies = ["greeting=={}"]\n'


@functools.cache
def registry():
    """Starts the registry in the servers' namespace, which only one thread enters."""
    def start():
        with open(f"/proc/{network().holder.pid}/ns/net") as namespace:
            assert ctypes.CDLL(None).setns(namespace.fileno(), harness.CLONE_NEWNET) == 0
        return Registry(URL, INSIDE)

    with concurrent.futures.ThreadPoolExecutor(1) as thread:
        return thread.submit(start).result()


def python_image(name, files=None, with_uv=True):
    modules = Path("/usr/lib/python3.11")
    uv = [installed("uv") / "bin/uv"] if with_uv else []
    programs = [PYTHON, *uv, *modules.glob("lib-dynload/_[sbcl][stz]*.so"),
                *(f"/lib/x86_64-linux-gnu/{name}" for name in WHEELS_LIBRARIES)]
    trees = [path for path in modules.iterdir() if not path.name.startswith(("config-", "test"))]
    return images.build(name, programs, [*trees, *Path("/usr/share").glob("python-wheels")], files,
                        {"Env": ["PATH=" + ":".join([*(str(it.parent) for it in uv), "/bin", "/usr/bin"])]})


def node_image(name):
    node = harness.NODE
    npm = harness.NPM
    trees = [npm.parents[1], installed("pnpm")]
    files = {"/usr/bin/npm": f'#!/bin/sh\nexec {node} {npm} "$@"\n', "/usr/bin/env": Path("/bin/busybox").read_bytes()}
    return images.build(name, [node], trees, files, {"Env": [f"PATH={installed('pnpm')}/bin:{node.parent}:/bin:/usr/bin"]})


def rust_image(name):
    sysroot = installed("rust")
    return images.build(name, [sysroot / "bin/cargo", sysroot / "bin/rustc"],
                        config={"Env": [f"PATH={sysroot}/bin:/bin", "CARGO_HOME=/cargo"]})


def conda_image(name):
    programs = [run("sh", "-c", "command -v micromamba", env=os.environ).out, installed("pixi") / "bin/pixi"]
    path = ":".join(str(Path(program).parent) for program in programs)
    return images.build(name, programs, files={BUNDLE: network().ca.read_bytes()},
                        config={"Env": [f"PATH={path}:/bin", "HOME=/root"]})


BASES = {"python:3": python_image, "node:lts": node_image, "rust:1": rust_image, "condaforge/miniforge3": conda_image}


@functools.cache
def import_base(name):
    """Imports a stand-in under a public image's name, so that nothing is pulled."""
    fleet().operator.tow("image", "import", "--shared", BASES[name](unique()), name)


class Locked(Project):
    """A git repository for which `tow init` chooses the image `base`."""

    def __init__(self, client, base, files):
        registry()
        import_base(base)
        super().__init__({".gitignore": "node_modules/\n.venv/\ntarget/\n*.egg-info/\n", "towline.toml": ENV} | files, client)
        self.base = base
        run("git", "init", "--quiet", self.path)

    def lock(self, script):
        """Runs the package manager as if it were on the user's machine."""
        self.sh(script, "--rm", "--image", self.base)

    def init(self):
        (self.path / "towline.toml").unlink()
        self.tow("init")
        self.write({"towline.toml": self.read("towline.toml") + ENV})

    def clone(self, client):
        """Returns the checkout of a colleague."""
        names = run("git", "ls-files", "--others", "--exclude-standard", cwd=self.path).out.split()
        return Locked(client, self.base, {name: (self.path / name).read_bytes() for name in names})


def uv_project(client):
    project = Locked(client, "python:3", {"pyproject.toml": PYPROJECT.format("1.0.0")})
    project.lock("uv lock")
    project.init()
    return project


class Case(unittest.TestCase):
    def setUp(self):
        self.team = unique()
        self.alice = fleet().user(self.team)
        self.addCleanup(self.alice.remove_all)

    def colleague(self):
        client = fleet().user(self.team)
        self.addCleanup(client.remove_all)
        return client

    def check_day(self, project, version, upgrade):
        """Checks the first run, a colleague's, and an upgrade. The script `version` prints that of `greeting`."""
        first = project.sh(version)
        self.assertIn("1.0.0", first.out)
        self.assertIn(BUILDING, first.err)
        self.assertEqual(len(self.alice.json("ls")), 1, "the build's sandbox remains")

        # The colleague needs no build and no download, although the sources differ.
        theirs = project.clone(self.colleague())
        theirs.write({"notes.md": "other"})
        with registry().without_downloads():
            second = theirs.sh(version, "--rm")
        self.assertIn("1.0.0", second.out)
        self.assertNotIn(BUILDING, second.err)
        self.assertNotIn("warning", second.err)

        project.tow("exec", "--detach", "--", "sleep", "3600")
        upgrade()
        third = project.sh(f"{version}; ps")
        self.assertIn("2.0.0", third.out)
        self.assertIn("sleep 3600", third.out)
        self.assertIn(INSTALLING, third.err)
        self.assertEqual(project.sh("true").err, "")


class Uv(Case):
    def test_a_team_shares_one_build_and_a_sandbox_follows_its_lock_file(self):
        project = uv_project(self.alice)

        def upgrade():
            project.tow("checkpoint", "--name=before")
            project.write({"pyproject.toml": PYPROJECT.format("2.0.0")})
            project.lock("uv lock")

        self.check_day(project, "python -c 'import greeting; greeting.main()'", upgrade)
        self.assertFalse((project.path / ".venv").exists())

        # The restored disk has the old packages, and the folder still has the new lock file.
        project.tow("restore", "before")
        self.assertEqual(project.tow("exec", "--", "uv", "run", "--frozen", "--no-sync", "greeting").out, "2.0.0")

        project.write({"uv.lock": "broken"})
        broken = project.sh("greeting")
        self.assertEqual(broken.out, "2.0.0")
        self.assertIn("packages may be outdated", broken.err)

        failed = project.sh("true", "--new", check=False)
        self.assertIn("could not install the packages of uv.lock", failed.err)
        self.assertEqual(len(self.alice.json("ls")), 1)

    @long_only
    def test_the_image_is_an_ordinary_one(self):
        project = uv_project(self.alice)
        self.assertEqual(project.sh("greeting", "--name=box").out, "1.0.0")
        project.tow("checkpoint", "--name=first")
        project.tow("save", "box", "saved:1")
        self.assertEqual(project.sh("greeting", "--rm", "--image=saved:1").out, "1.0.0")

        fleet().add_node(other := unique())
        project.tow("move", "--node", other)
        project.write({"pyproject.toml": PYPROJECT.format("2.0.0")})
        project.lock("uv lock")
        self.assertEqual(project.sh("greeting").out, "2.0.0")
        self.assertEqual(project.sh("greeting", "--rm", "--from=first").out, "2.0.0")

    @long_only
    def test_a_microvm_and_its_fork_have_the_packages_for_any_user(self):
        project = uv_project(self.alice)
        flags = ["--cpus=1", "--memory=512m", "--disk=1g"]
        self.assertEqual(project.tow("run", "--name=box", *flags, "--user=1500", "--", "greeting").out, "1.0.0")
        fork = project.tow("fork", "box").out
        self.assertEqual(project.tow("exec", fork, "--", "sh", "-lc", "greeting").out, "1.0.0")

    @long_only
    def test_a_build_has_the_rights_of_its_sandbox_and_stays_in_its_project(self):
        project = uv_project(self.alice)
        project.sh("true", "--rm")
        self.assertIn(BUILDING, project.clone(fleet().user(unique())).sh("true", "--rm").err)
        self.assertIn("could not install", project.sh("true", "--rm", "--policy=none", check=False).err)

        policy = self.alice.policy(f'[egress]\nallow = ["{HOST}:{PORT}"]\n[files]\nhide = ["uv.lock"]')
        self.assertIn("ignored, hidden", project.sh("true", "--rm", "--policy", policy, check=False).err)


class Hints(Case):
    def test_a_failure_names_the_packages_and_the_data_that_stayed_here(self):
        project = Locked(self.alice, "python:3", {
            ".gitignore": "data/\nout/\n__pycache__/\n", "towline.toml": 'image = "python:3"', "requirements.txt": "greeting",
            "data/rows.csv": "1", "out/old": "", "__pycache__/a.pyc": ""})
        self.assertEqual(project.sh("mkdir out").err.count("if the command needs"), 0)

        failed = project.sh("greeting", check=False)
        self.assertIn('add `packages = "requirements.txt"`', failed.err)
        self.assertIn("stayed here: data (ignored; if the command needs that, add `up: /data/`", failed.err)
        self.assertNotIn("if the command needs", project.sh("greeting", check=False).err)

        project.write({".towignore": "up: /data/\n", "towline.toml": 'image = "python:3"\npackages = "requirements.txt"'})
        done = project.sh("cat data/rows.csv")
        self.assertEqual(done.out, "1")
        self.assertIn("`tow run --new` creates one", done.err)


class OtherManagers(Case):
    @long_only
    def test_pip(self):
        wheel = "wheels/leaf-1.0.0-py3-none-any.whl"
        project = Locked(self.alice, "python:3", {
            "requirements.txt": f"-r lists/base.txt\r\n./{wheel}\r\n".encode("utf-16"), "lists/base.txt": "greeting==1.0.0",
            wheel: registry().pages[f"/files/{Path(wheel).name}"][1]})
        project.init()
        self.check_day(project, "python -c 'import greeting, leaf; greeting.main()'",
                       lambda: project.write({"lists/base.txt": "greeting==2.0.0"}))

    def check_node(self, add, files):
        member = {"name": "web", "version": "1.0.0", "dependencies": {"extra": "1.0.0"}}
        project = Locked(self.alice, "node:lts", {"web/package.json": json.dumps(member)} | files)
        project.lock(f"{add} greeting@1.0.0")
        project.init()
        self.check_day(project, "cd web; node -p 'require(\"extra\") && require(\"greeting\")'",
                       lambda: project.lock(f"{add} greeting@2.0.0"))

    @long_only
    def test_npm(self):
        self.check_node("npm install --package-lock-only", {"package.json": '{"name": "app", "workspaces": ["web"]}'})

    @long_only
    def test_pnpm(self):
        self.check_node("pnpm add --workspace-root --lockfile-only",
                        {"package.json": '{"name": "app"}', "pnpm-workspace.yaml": "packages: [web]"})

    @long_only
    def test_cargo(self):
        manifest = '[package]\nname = "app"\nversion = "1.0.0"\nedition = "2021"\n[[bench]]\nname = "speed"\n[dependencies]\ngreeting = "={}"\n'
        project = Locked(self.alice, "rust:1", {
            "Cargo.toml": manifest.format("1.0.0"), "src/lib.rs": "", "benches/speed.rs": "",
            ".cargo/config.toml": f'[source]\ncrates-io.replace-with = "own"\nown.registry = "sparse+{URL}/cargo/"\n'})
        project.lock("cargo generate-lockfile")
        project.init()

        def upgrade():
            project.write({"Cargo.toml": manifest.format("2.0.0")})
            project.lock("cargo generate-lockfile")

        self.check_day(project, "cargo fetch --frozen; ls /cargo/registry/cache/*", upgrade)

    @long_only
    def test_conda(self):
        environment = f"name: app\nchannels: ['{URL}/conda', nodefaults]\ndependencies:\n  - greeting={{}}\n"
        project = Locked(self.alice, "condaforge/miniforge3", {"environment.yml": environment.format("1.0.0")})
        project.init()
        self.check_day(project, "greeting", lambda: project.write({"environment.yml": environment.format("2.0.0")}))

    @long_only
    def test_pixi(self):
        manifest = f'[workspace]\nchannels = ["{URL}/conda"]\nplatforms = ["linux-64"]\n[dependencies]\ngreeting = "=={{}}"\n'
        project = Locked(self.alice, "condaforge/miniforge3", {"pixi.toml": manifest.format("1.0.0"), ".gitignore": ".pixi/"})
        project.lock("pixi lock")
        project.init()

        def upgrade():
            project.write({"pixi.toml": manifest.format("2.0.0")})
            project.lock("pixi lock")

        self.check_day(project, ".pixi/envs/default/bin/greeting", upgrade)
