"""Configures, starts and kills the members and nodes of a cluster.

`Fleet`, `Site`, `Group` and `Replicated` are topologies on top of `Cluster`. They choose the addresses,
and the namespaces in which the servers run.
"""
import json
import os
import secrets
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING

import harness
from harness import wait_for

if TYPE_CHECKING:
    from clusters import Client

CACHE = Path(os.environ.get("TOWLINE_CACHE")
             or Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "towline"))
# A node offers more than the test machine has, so that placement does not depend on the machine.
AMPLE_CAPACITY = {"disk_mib": 1048576, "memory_mib": 65536}


def own_cache(folder: Path) -> Path:
    """Creates a cache with the user's guest kernels and an empty image store."""
    folder.mkdir(parents=True)
    for entry in CACHE.glob("*"):
        if entry.name != "images":
            (folder / entry.name).symlink_to(entry)
    return folder


def toml_keys(values: dict) -> str:
    """Returns a line of TOML for each value other than `None`. A path becomes a string."""
    return "".join(f"{key} = {json.dumps(value, default=str)}\n" for key, value in values.items() if value is not None)


def own_machine(init_script: str) -> list[str]:
    """Returns the prefix that runs a server in a PID namespace, as `"$@"` of a shell script.

    Killing that command ends every process in the namespace, as a power cut would.
    """
    return ["unshare", "--pid", "--kill-child", "--mount-proc", "sh", "-c", init_script, "sh"]


class Cluster:
    """The servers of one cluster, and its operator's machine.

    A server has a name, by which its files are found under `root`: NAME.toml, NAME.log and the data
    directory NAME. `endpoints` has the address of each member, by that name. All other servers are nodes.
    """

    def __init__(self, operator: "Client", endpoints: dict[str, str]) -> None:
        self.operator = operator
        self.root: Path = operator.root
        self.endpoints = endpoints
        self.servers: dict[str, subprocess.Popen] = {}

    # Configuration.

    def write_member(self, server: str, tables: str = "", **keys) -> None:
        """Writes a member's configuration. `keys` add to the defaults or replace them, and `tables` follows."""
        defaults = {"data_dir": self.root / server, "listen": self.endpoints[server], "member_name": server}
        (self.root / f"{server}.toml").write_text(toml_keys(defaults | keys) + tables)

    def write_node(self, server: str, link_listen: str, token_file: Path, tables: str = "", **keys) -> None:
        """Writes a node's configuration like `write_member`, and creates its cache."""
        defaults = {
            "name": server,
            "data_dir": self.root / server,
            "control_plane": list(self.endpoints.values()),
            "cache_dir": own_cache(self.root / f"{server}-cache"),
            "link_listen": link_listen,
            "token_file": token_file,
            "isolation_process": True,
            "warm": False,
            # Emulation saves the node a trial of KVM, which can take 30 seconds.
            "accel": "tcg",
            **AMPLE_CAPACITY,
        }
        (self.root / f"{server}.toml").write_text(toml_keys(defaults | keys) + tables)

    def write_secrets(self) -> dict:
        """Writes a secret for each role, and returns the keys with which the members found a cluster together."""
        keys: dict = {"initial_members": list(self.endpoints.values())}
        for role in ["member", "node", "operator"]:
            path = self.secret_file(role)
            path.touch(0o600)
            path.write_text(secrets.token_hex(24))
            keys[f"{role}_secret_file"] = path
        return keys

    def secret_file(self, role: str) -> Path:
        return self.root / f"{role}.secret"

    # Processes.

    def prefix_of(self, name: str) -> list[str]:
        """Returns the words before a server's program, which choose its namespaces."""
        return []

    def variables_of(self, name: str) -> dict[str, str]:
        """Returns the variables that a server has in addition to the operator's."""
        return {}

    def server(self, name: str) -> list:
        """Returns the command of a server."""
        program = "towline-control-plane" if name in self.endpoints else "towline-node-agent"
        return [*self.prefix_of(name), harness.binaries / program, "--config", self.root / f"{name}.toml"]

    def start(self, name: str) -> None:
        env = self.operator.env | self.variables_of(name)
        with open(self.root / f"{name}.log", "a") as log:
            self.servers[name] = subprocess.Popen(self.server(name), env=env, stdout=log, stderr=log)

    def kill(self, name: str) -> None:
        self.servers[name].kill()
        self.servers[name].wait()

    def restart(self, name: str) -> None:
        self.kill(name)
        self.start(name)

    # Tokens and logins.

    @property
    def socket(self) -> Path:
        """The admin socket of the first member."""
        return self.root / next(iter(self.endpoints)) / "admin.sock"

    def token(self, *flags: str) -> str:
        """Creates a token through the admin socket, as soon as the member answers there."""
        words = ["token", "create", "--admin-socket", self.socket, *flags]
        return wait_for("a token", lambda: self.operator.tow(*words, check=False).out)

    def write_node_token(self, server: str, name: str) -> Path:
        """Creates the token with which a server joins as the node `name`, and returns its file."""
        path = self.root / f"{server}.token"
        path.write_text(self.token("--role=node", f"--name={name}"))
        return path

    def log_in(self, client: "Client", user: str, *flags: str) -> "Client":
        """Logs a client in with a new token. `flags` are those of `tow token create`."""
        return self.log_in_with(client, user, self.token(*flags))

    def log_in_with(self, client: "Client", user: str, token: str) -> "Client":
        client.tow("login", *self.endpoints.values(), "--user", user, input=token)
        return client

    def log_in_with_secret(self, user: str) -> None:
        """Logs the operator in with the secret of `write_secrets`, as soon as the cluster is founded."""
        words = ["login", *self.endpoints.values(), "--user", user, "--token-file", self.secret_file("operator")]
        wait_for("a cluster", lambda: not self.operator.tow(*words, check=False).returncode)

    # Nodes.

    def nodes(self) -> dict[str, dict]:
        return {node["name"]: node for node in self.operator.json("node", "ls")}

    def until_node_is_ready(self, name: str, timeout: int = 180) -> None:
        wait_for(f"node {name}", lambda: self.nodes().get(name, {}).get("state") == "ready", timeout)

    def until_nodes_are(self, states: list[str]) -> None:
        """Waits until the cluster has exactly one node for each of these states."""
        wait_for(f"the nodes to be {states}", lambda: [node["state"] for node in self.nodes().values()] == states, 180)
