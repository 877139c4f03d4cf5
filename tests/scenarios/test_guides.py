"""The commands of First steps and of the guides work as written. guides.py has the rules."""
import functools
import importlib
import json
import os
import stat
import unittest
from pathlib import Path

import ci_runner
import container_images
import e2b_api
import e2b_images
import evaluations
import harness
import images
import supply_chain
from clusters import CAPACITY, Fleet
from differential_laptop import installed
from differential_registry import PORT, URL, registry
from gpu_nodes import install_gpus
from guides import DOCS, Machine, missing_line
from harness import HERE, PYTHON, long_only, wait_for
from network import BUNDLE, MEMBERS, network, unique
from test_packages import python_image

PROJECT = ("git config --global user.name Me && git config --global user.email me@corp.example && "
           "git init -qb main ~/hello && cd ~/hello && echo 'Helo, world' >README.md && git add . && git commit -qm Start")
PULL = {"tow image pull debian:12": "tow image import ~/.image debian:12"}


@functools.cache
def debian():
    return images.build("debian", files=supply_chain.debian({"base-files": "12.4"}))


@functools.cache
def fleet():
    """Starts a cluster whose node has a GPU that is only a device file, and no driver."""
    card, spec = harness.root / "card", harness.root / "cdi.yaml"
    os.mknod(card, stat.S_IFCHR | 0o666, os.makedev(60, 0))
    spec.write_text('{"cdiVersion": "0.5.0", "kind": "nvidia.com/gpu", "devices": [{"name": "0", '
                    f'"containerEdits": {{"deviceNodes": [{{"path": "/dev/card", "hostPath": "{card}"}}]}}}}]}}')
    return Fleet(node=f'[gpus]\nisolation = "process"\ndevices = "auto"\ncdi = "{spec}"\n')


class Guide(unittest.TestCase):
    """The test `test_a_b` runs the page `guides/a-b.md`."""

    def start(self, user="me", tools=()):
        self.machine = self.enterContext(Machine(user, [installed(tool) for tool in tools]))
        return self.machine

    def follow(self, **options):
        self.machine.follow(f"guides/{self._testMethodName.removeprefix('test_').replace('_', '-')}.md", **options)

    def import_image(self, layout, name):
        """Imports a stand-in under a public image's name, so that nothing is pulled."""
        self.machine.give(layout, ".image")
        self.machine.prepare(f"tow up --detach && tow image import ~/.image {name} && rm -r ~/.image")

    def add_flags(self, verb, flags):
        self.machine.prepare(f'tow() {{ [ $1 != {verb} ] || set -- {verb} {flags} "${{@:2}}"; command tow "$@"; }}')

    def join_fleet(self):
        token = fleet().token("--project", unique())
        self.machine.prepare(f"echo {token} >~/me.token")
        (self.machine.folder / "etc/hosts").write_text(f"127.0.0.1 localhost\n{MEMBERS} cp1.corp.example\n")


class Pages(unittest.TestCase):
    def test_each_guide_is_short_and_has_a_test(self):
        for module in HERE.glob("test_guides_*.py"):
            importlib.import_module(module.stem)
        tests = {name for case in Guide.__subclasses__() for name in vars(case)}
        for page in (DOCS / "guides").glob("*.md"):
            self.assertLess(len(page.read_text().split()), 600, page.name)
            self.assertIn(f"test_{page.stem.replace('-', '_')}", tests)
            self.assertIn(f"(guides/{page.name})", (DOCS / "index.md").read_text())

    def test_only_what_varies_may_differ(self):
        output = "one\nsaved  0123456789ab in 1.5 s\n3 rows\n"
        self.assertIsNone(missing_line(["saved ba9876543210 in 20 ms", "…", "3 …"], output))
        for lines in [["4 rows"], ["saved"], ["3 rows", "one"]]:
            self.assertEqual(missing_line(lines, output), lines[-1])


class FirstSteps(unittest.TestCase):
    def test_first_steps(self):
        with Machine() as machine:
            machine.give(debian(), ".image")
            machine.follow("getting-started/first-steps.md", instead=PULL)


@long_only
class Sandboxes(Guide):
    def test_review_changes(self):
        self.start().prepare(f"{PROJECT} && tow up --detach")
        self.follow()

    def test_restrict_the_network(self):
        self.start().prepare(f"{PROJECT} && tow up --detach")
        self.follow()

    def test_use_a_secret(self):
        self.start().prepare(f"{PROJECT} && tow up --detach")
        self.machine.answers[": "] = network().token
        self.follow()

    def test_add_a_database(self):
        self.start().prepare(PROJECT)
        self.import_image(images.postgres(), "postgres:17")
        self.follow()


@long_only
class DailyWork(Guide):
    def follow_with(self, tool, variable):
        """Follows the page with a registry on loopback, which `variable` selects on both sides."""
        machine = self.start(tools=[tool])
        machine.prepare(f"export {variable} && tow up --detach")
        machine.prepare(f'tow() {{ [[ $1 != run || $2 = -d ]] || set -- run --reverse {PORT} "${{@:2}}"; '
                        f'[ $1 != run ] || set -- run -e {variable} "${{@:2}}"; command tow "$@"; }}')
        self.follow()
        self.assertNotIn("running", machine.type("tow top --commands")[1])

    def test_work_in_python(self):
        registry().add_wheels(installed("samples"))
        self.follow_with("uv", f"UV_DEFAULT_INDEX={URL}/simple")

    def test_work_in_node(self):
        for name in ["ms", "dotenv"]:
            registry().add_npm(name, "1.0.0", [])
        self.follow_with("pnpm", f"npm_config_registry={URL}/npm/")


@long_only
class E2b(Guide):
    def test_use_the_e2b_sdks(self):
        self.start("root").prepare(f"PATH={e2b_api.SDKS}/python/bin:$PATH")
        self.import_image(e2b_api.tiny_image(), "base")
        self.follow()


@long_only
class E2bImages(Guide):
    def follow_with(self, *templates):
        machine = self.start("root")
        with open(machine.home / ".config/towline/node-agent.toml", "a") as config:
            config.write(f"[ingress]\n{e2b_api.with_size(e2b_images.KEYS)}")
        machine.prepare(f"PATH={e2b_images.CURRENT.parent}:$PATH && TOWLINE_ISOLATION_PROCESS=1 tow up --detach")
        for name in templates:
            machine.prepare(f"tow image import {e2b_images.archive(name)} {name}")
        self.follow()

    def test_e2b_frameworks(self):
        self.follow_with("base")

    def test_e2b_templates(self):
        self.follow_with("base", "code-interpreter-v1")


@long_only
class Evaluations(Guide):
    def test_run_evaluations(self):
        machine = self.start("root")
        with open(machine.home / ".config/towline/node-agent.toml", "a") as config:
            config.write(f"[ingress]\n{e2b_api.with_size(e2b_api.PROCESS)}")
        offline = " ".join(f"{name}={value}" for name, value in evaluations.OFFLINE.items())
        machine.prepare(f"export PATH={evaluations.BIN}:$PATH {offline} && TOWLINE_ISOLATION_PROCESS=1 tow up --detach")
        machine.prepare(f"tow image import {e2b_api.tiny_image()} base")
        self.follow()


@long_only
class Tools(Guide):
    def test_dev_containers_and_editors(self):
        self.start().prepare(PROJECT)
        self.import_image(debian(), "debian:12")
        self.follow()

    def test_ship_a_signed_image(self):
        self.start().prepare(PROJECT)
        for name in ["syft", "grype"]:
            self.machine.give(supply_chain.tool(name), f".cache/towline/tools/bin/{name}")
        self.machine.give(supply_chain.tool("cosign"), ".tools/cosign")
        self.machine.prepare("PATH=$PATH:~/.tools")
        self.import_image(debian(), "debian:12")
        container_images.registry()
        self.follow()

    def test_run_a_coding_agent(self):
        """The real Claude Code asks a mock model. It is too slow under emulation, so it gets a process sandbox."""
        packages = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "towline-agent-clis")
        self.start("root").prepare(f"{PROJECT} && TOWLINE_ISOLATION_PROCESS=1 tow up --detach")
        network().serve("models", PYTHON, "-B", HERE / "model_api.py", packages)
        wait_for("the mock", lambda: network().events("models-ready"))
        (network().folder / "command").write_text(
            "if grep -q Helo README.md; then sed -i s/Helo/Hello/ README.md; git commit -qam 'Fix a typo'; "
            "else sed -i s/world/world./ README.md; fi")
        self.machine.answers[": "] = network().token
        self.add_flags("agent", f"--isolation process -e NODE_EXTRA_CA_CERTS={BUNDLE}")
        self.follow()


@long_only
class SharedCluster(Guide):
    def test_offload_a_build(self):
        self.start()
        self.join_fleet()
        self.follow()

    def test_run_in_ci(self):
        machine = self.start()
        machine.give(debian(), ".image")
        machine.prepare(f"{PROJECT} && echo reports/ >.gitignore && mkdir ci")
        for name, script in {
            "install-dependencies": "mkdir -p /srv && echo ready >/srv/index.html",
            "serve": "exec httpd -fv -p 8080 -h /srv",
            "test": "mkdir reports; until wget -qO reports/junit.xml 127.0.0.1:8080; do sleep 1; done; [ $CI = true ]",
        }.items():
            machine.prepare(f"printf '#!/bin/sh\\n%s\\n' '{script}' >ci/{name}.sh && chmod +x ci/{name}.sh")
        self.join_fleet()
        machine.prepare("tow login cp1.corp.example:7420 --token-file ~/me.token --user tester")
        self.follow(instead=PULL)
        self.assertIn("response:200", machine.type("cat server.log")[1])
        self.assertEqual(machine.type("tow ls --names")[1].strip(), "")
        ci_runner.check_workflow(self, machine)

    def test_move_between_clusters(self):
        self.start().prepare(PROJECT)
        self.import_image(debian(), "debian:12")
        self.join_fleet()
        self.machine.prepare("tow login cp1.corp.example:7420 --token-file ~/me.token --user mover")
        self.follow()

    def test_train_on_a_gpu(self):
        """Only a process sandbox can get the stand-in GPU. The training just copies its data, and needs no package."""
        image = python_image("pytorch", {"/bin/nvidia-smi": "#!/bin/sh\nls /dev/card\n"}, with_uv=False)
        fleet().operator.tow("image", "import", "--shared", image, "pytorch/pytorch")
        train = "import os, shutil; os.stat('/dev/card'); os.mkdir('checkpoints'); shutil.copy('data/rows', 'checkpoints/model.pt')"
        self.start().prepare(f'{PROJECT} && echo "{train}" >train.py && touch requirements.txt && mkdir data && echo 1 >data/rows')
        self.machine.prepare("printf 'data/\\ncheckpoints/\\n' >.gitignore")
        self.join_fleet()
        self.machine.prepare("tow login cp1.corp.example:7420 --token-file ~/me.token --user trainer")
        self.add_flags("run", "--isolation process")
        self.follow()

    def test_share_gpus(self):
        """The pool has one node with two stand-in GPUs. A training ends only once the guide waits for it."""
        train = "ls /dev/card*; until [ -e /gate/open ]; do sleep 1; done; mkdir -p results; echo loss 0.42 >results/$1.txt"
        self.start().prepare(f"{PROJECT} && printf '#!/bin/sh\\n%s\\n' '{train}' >train.sh && chmod +x train.sh && mkdir ~/gate")
        self.machine.prepare('tow() { case $1 in run) set -- run --isolation process --disk-mount @gate:/gate:ro "${@:2}";; '
                             'wait) touch ~/gate/open;; esac; command tow "$@"; }')

        gate = f'[directories.gate]\npath = "{self.machine.home}/gate"\nreaders = ["vision"]\n'
        fleet().operator.tow("image", "import", "--shared", debian(), "debian:12")
        fleet().add_node("gpu-1", install_gpus(harness.root / unique()) + gate, pool="gpu")
        self.join_fleet()

        login = "tow login cp1.corp.example:7420"
        self.machine.prepare(f"echo {fleet().token('--role=operator')} | {login} --user admin")
        self.follow(instead={login: f"tow token create --project vision >~/ada.token && {login} --token-file ~/ada.token --user ada --name ada"})

    def test_spot_training(self):
        """The sandbox's node is killed with all of its processes, once a copy has some of the steps."""
        fleet().operator.tow("image", "import", "--shared", debian(), "debian:12")
        for node in ["spot-1", "spot-2"]:
            fleet().add_node(node, 'pool = "spot"\n')
        self.start().prepare(f"{PROJECT} && echo state/ >.gitignore")
        self.join_fleet()
        self.machine.prepare("tow login cp1.corp.example:7420 --token-file ~/me.token --user spotter")
        self.add_flags("run", "--isolation process")
        sandbox = lambda: json.loads(self.machine.type("tow inspect train --json")[1])

        def power_off():
            started = sandbox()["since_ms"]
            wait_for("a copy", lambda: (sandbox()["storage"]["protected_ms"] or 0) > started + 4000)
            fleet().power_off(fleet().node_of(sandbox()))

        self.follow(instead={"sudo poweroff --force": power_off})
        self.assertRegex(self.machine.type("tow logs")[1], r"resuming after step [1-9]")


@long_only
class NewCluster(Guide):
    def test_set_up_a_cluster(self):
        """One machine has all three roles. The test does the work of the packages and of systemd."""
        self.start("root").give(debian(), ".image")
        (self.machine.folder / "etc/hosts").write_text("127.0.0.1 localhost cp1.corp.example node1.corp.example\n")
        self.machine.prepare(
            "for it in /var/lib /var/cache /run; do mount -t tmpfs -o mode=755 empty $it; done; mkdir -p /etc/towline /run/towline"
            " && install -dm 700 -o towline-control /var/lib/towline/member && install -dm 700 -o towline /var/lib/towline/node"
            " && mv ~/.cache/towline /var/cache && chown -R towline: /var/cache/towline")
        (self.machine.folder / "etc/towline/node-helper.toml").write_text(
            'agent_uid = 1501\nagent_gid = 1501\nprograms = ["/usr/bin/qemu-system-x86_64"]\n')

        def service(name, user, ready="true"):
            return (f"(setpriv --reuid {user} --regid {user} --clear-groups env HOME=/ towline-{name} "
                    f"--config /etc/towline/{name}.toml </dev/null &>~/{name}.log &); until {ready}; do sleep 1; done")

        self.follow(instead={
            "systemctl enable --now towline-control-plane":
                service("control-plane", "towline-control", "curl -sf localhost:7421/readyz"),
            "systemctl enable --now towline-node-helper towline-node-agent":
                f"echo '{CAPACITY}accel = \"tcg\"' >>/etc/towline/node-agent.toml; "
                f'{service("node-helper", "root", "[ -S /run/towline/helper.sock ]")}; {service("node-agent", "towline")}',
            **PULL})
