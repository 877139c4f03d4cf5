"""A cluster for the console's tests and benchmark: one member and its nodes, all on loopback."""
import json
import os
import subprocess

import harness
from clusters import Client, own_cache
from harness import wait_for

URL = "http://127.0.0.1:7480"
# Lets the tests try a bundle that is newer than the binaries.
BUNDLE = {name: os.environ[name] for name in ["TOWLINE_CONSOLE_BUNDLE"] if name in os.environ}


class Site:
    """A member with the HTTP API and the further keys in `member`, and its operator `otto`."""

    def __init__(self, member="", port=7420, name="m1"):
        self.operator = Client(f"site-{port}")
        self.port = port
        self.endpoint = f"127.0.0.1:{port}"
        self.root, self.servers = self.operator.root, {}
        self.socket = self.root / "member/admin.sock"
        (self.root / "member.toml").write_text(
            f'data_dir = "{self.root}/member"\nlisten = "{self.endpoint}"\nmember_name = "{name}"\n'
            f'[http]\nlisten = "127.0.0.1:{port + 60}"\n{member}')
        self.start("member")
        self.log_in(self.operator, "otto", "--role=operator")

    def start(self, name):
        program = "towline-control-plane" if name == "member" else "towline-node-agent"
        command = [harness.binaries / program, "--config", self.root / f"{name}.toml"]
        with open(self.root / f"{name}.log", "a") as log:
            self.servers[name] = subprocess.Popen(command, env=self.operator.env | BUNDLE, stdout=log, stderr=log)

    def kill(self, name):
        self.servers[name].kill()
        self.servers[name].wait()

    def token(self, *flags):
        words = ["token", "create", "--admin-socket", self.socket, *flags]
        return wait_for("a token", lambda: self.operator.tow(*words, check=False).out)

    def log_in(self, client, user, *flags):
        client.tow("login", self.endpoint, "--user", user, input=self.token(*flags))
        return client

    def user(self, name, project):
        return self.log_in(Client(f"user-{name}"), name, "--project", project)

    def add_node(self, name, keys=""):
        (self.root / f"{name}.token").write_text(self.token("--role=node", f"--name={name}"))
        (self.root / f"{name}.toml").write_text(
            f'name = "{name}"\ndata_dir = "{self.root / name[:16]}"\ncontrol_plane = ["{self.endpoint}"]\n'
            f'cache_dir = "{own_cache(self.root / f"{name}-cache")}"\ntoken_file = "{self.root / name}.token"\n'
            f'link_listen = "127.0.0.1:{self.port + 10 + len(self.servers)}"\nisolation_process = true\nwarm = false\n'
            f'accel = "tcg"\ncpus = 8\nmemory_mib = 16384\ndisk_mib = 32768\n{keys}')
        self.start(name)

    def gpus(self):
        """Returns the keys of a node for two GPUs, for which /dev/zero stands in."""
        edits = lambda number: {"deviceNodes": [{"path": f"/dev/card{number}", "hostPath": "/dev/zero"}]}
        devices = [{"name": str(number), "containerEdits": edits(number)} for number in range(2)]
        spec = self.root / "gpus.json"
        spec.write_text(json.dumps({"cdiVersion": "0.5.0", "kind": "nvidia.com/gpu", "devices": devices}))
        return f'[gpus]\nisolation = "process"\ndevices = "auto"\ncdi = "{spec}"\n'

    def nodes(self):
        return {node["name"]: node for node in self.operator.json("node", "ls")}

    def until_ready(self):
        count = len(self.servers) - 1
        wait_for("the nodes", lambda: [it["state"] for it in self.nodes().values()] == ["ready"] * count, 180)
