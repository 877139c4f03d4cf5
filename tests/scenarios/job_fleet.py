"""Three members with an autoscaled pool, whose hook starts and ends node agents on this machine."""
import json
import subprocess
from pathlib import Path

import images
from cluster_processes import own_machine
from clusters import Client
from group import Group
from network import unique

POOL = "work"
NODE_MEMORY_MIB = 1024


class ScaledGroup(Group):
    """The pool starts at zero. The node `store`, which is outside it, keeps images and results.

    The hook hands each request to this object, as a real one hands it to a cloud. `provide` then acts on it.
    All nodes of the pool offer the directory `board` to `projects`.
    """

    def __init__(self, port: int, projects: list[str], pool_flags: list[str]) -> None:
        self.projects = projects
        self.machines: set[str] = set()
        super().__init__(port)

        self.operator.tow("pool", "create", POOL, *pool_flags)

        self.board = self.root / "board"
        self.board.mkdir()
        self.start_node("store", "store")
        self.operator.tow("image", "import", "--shared", images.build("busybox"), "base:1")

    @property
    def request_file(self) -> Path:
        return self.root / "pool-request.json"

    def write_member(self, server: str, tables: str = "", **keys) -> None:
        hook = ["/bin/sh", "-c", 'cat >"$0.$$" && mv "$0.$$" "$0"', str(self.request_file)]
        super().write_member(server, tables, autoscale_hook=hook, **keys)

    def prefix_of(self, name: str) -> list[str]:
        return own_machine('"$@" & wait') if name.startswith(POOL) else super().prefix_of(name)

    def member_of(self, project: str) -> Client:
        """Returns the machine of a new user, who has the name of their project."""
        token = self.operator.tow("token", "create", "--project", project).out
        return self.log_in_with(Client(unique()), project, token)

    def provide(self) -> None:
        """Does what the manual asks of a hook, for the newest request."""
        if not self.request_file.exists():
            return
        request = json.loads(self.request_file.read_text())

        for name in self.machines & set(request["remove"]):
            self.kill(name)
            self.machines.remove(name)

        for _ in range(request["desired_size"] - len(self.machines - set(request["unresponsive"]))):
            self.start_machine()

    def start_machine(self) -> None:
        number = len(self.servers)
        name = f"{POOL}-{number}"
        directory = f'[directories.board]\npath = "{self.board}"\nwriters = {json.dumps(self.projects)}\n'
        link = f"127.0.0.1:{self.port + 20 + number}"

        self.write_node(name, link, self.secret_file("node"), directory, pool=POOL, memory_mib=NODE_MEMORY_MIB)
        self.start(name)
        self.machines.add(name)

    def pool(self) -> dict:
        return next(pool for pool in self.operator.json("pool", "ls") if pool["name"] == POOL)

    def record_events(self) -> Path:
        """Starts to write each change of a sandbox to a file, as a line of JSON. Returns that file."""
        path = self.root / "sandbox-events.json"
        with open(path, "w") as events, open(self.root / "sandbox-events.log", "w") as log:
            command = self.operator.command("ls", "--watch", "--json")
            subprocess.Popen(command, env=self.operator.env, stdout=events, stderr=log)
        return path
