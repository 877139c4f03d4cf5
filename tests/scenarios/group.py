"""A control plane of several members on loopback, each with an HTTP API."""
import subprocess

import harness
from clusters import CAPACITY, Client, image, own_cache
from harness import wait_for
from network import unique

# A machine of its own, whose init system restarts the node agent. Killing it ends its sandboxes too.
MACHINE = ["unshare", "--pid", "--kill-child", "--mount-proc", "sh", "-c", 'while :; do "$@"; sleep 0.5; done', "sh"]


class Group:
    """Members that listen on the ports from `port` on. `tables` is appended to their configuration.

    With `metrics`, each server also serves its metrics, at an address in `targets`.
    """

    def __init__(self, port, size=3, tables="", metrics=False):
        self.targets = [] if metrics else None
        self.operator = Client(unique())
        self.root, self.port, self.servers = self.operator.root, port, {}
        self.endpoints = {f"m{number}": f"127.0.0.1:{port + number}" for number in range(size)}
        self.urls = dict(zip(self.endpoints, self.urls_from(port, size)))
        secrets = {role: unique().ljust(32, "x") + role for role in ["member", "node", "operator"]}
        files = "".join(f'{role}_secret_file = "{self.root}/{role}.secret"\n' for role in secrets)
        for role, secret in secrets.items():
            (self.root / f"{role}.secret").touch(0o600)
            (self.root / f"{role}.secret").write_text(secret)
        for name, endpoint in self.endpoints.items():
            (self.root / f"{name}.toml").write_text(
                f'data_dir = "{self.root}/{name}"\nlisten = "{endpoint}"\nmember_name = "{name}"\n'
                f"initial_members = {list(self.endpoints.values())}\n{files}{self.metrics_key()}"
                f'[http]\nlisten = "{self.urls[name].removeprefix("http://")}"\n{tables}')
            self.start(name)
        login = ["login", *self.endpoints.values(), "--user=root"]
        wait_for("a cluster", lambda: not self.operator.tow(*login, input=secrets["operator"], check=False).returncode)

    @staticmethod
    def urls_from(port, size):
        return [f"http://127.0.0.1:{port + 10 + number}" for number in range(size)]

    def metrics_key(self):
        if self.targets is None:
            return ""
        self.targets.append(f"127.0.0.1:{self.port + 40 + len(self.targets)}")
        return f'metrics_listen = "{self.targets[-1]}"\n'

    def start(self, name):
        program = harness.binaries / ("towline-control-plane" if name in self.endpoints else "towline-node-agent")
        prefix = [] if name in [*self.endpoints, "node"] else MACHINE
        with open(self.root / f"{name}.log", "a") as log:
            self.servers[name] = subprocess.Popen([*prefix, program, "--config", self.root / f"{name}.toml"],
                                                  env=self.operator.env, stdout=log, stderr=log)

    def kill(self, name):
        self.servers[name].kill()
        self.servers[name].wait()

    def add_node(self):
        self.start_node("node", "n1")
        self.operator.tow("image", "import", "--shared", image(), "base:1")

    def start_node(self, server, name):
        """Starts a node. Unless its server is called `node`, `kill` cuts its power."""
        port = self.port + 20 + len(self.servers) - len(self.endpoints)
        (self.root / f"{server}.toml").write_text(
            f'name = "{name}"\ndata_dir = "{self.root / server}"\ncontrol_plane = {list(self.endpoints.values())}\n'
            f'cache_dir = "{own_cache(self.root / f"{server}-cache")}"\nlink_listen = "127.0.0.1:{port}"\n'
            f'token_file = "{self.root}/node.secret"\nisolation_process = true\nwarm = false\n'
            f'accel = "tcg"\n{CAPACITY}{self.metrics_key()}')
        self.start(server)
        wait_for(f"node {name}", lambda: self.nodes().get(name, {}).get("state") == "ready")

    def nodes(self):
        return {node["name"]: node for node in self.operator.json("node", "ls")}

    def user(self, name):
        client = Client(unique())
        token = self.operator.tow("token", "create", "--name", name).out
        client.tow("login", *self.endpoints.values(), "--user", name, input=token)
        return client

    def leader(self):
        """Returns the leader's name, once all members vote."""
        def found():
            members = self.operator.json("member", "ls")
            if [member["role"] for member in members] == ["voter"] * len(self.endpoints):
                return next((member["name"] for member in members if member["leads"]), None)
        return wait_for("a leader of all members", found)

    def follower(self):
        return min(set(self.endpoints) - {self.leader()})
