"""A cluster for the console's tests and benchmark: one member and its nodes, all on loopback."""
import json
import os

from cluster_processes import Cluster
from clusters import Client

URL = "http://127.0.0.1:7480"
# Lets the tests try a bundle that is newer than the binaries.
BUNDLE = {name: os.environ[name] for name in ["TOWLINE_CONSOLE_BUNDLE"] if name in os.environ}


class Site(Cluster):
    """A member with the HTTP API and the further keys in `member`, and its operator `otto`."""

    def __init__(self, member="", port=7420, name="m1"):
        self.port = port
        self.endpoint = f"127.0.0.1:{port}"
        super().__init__(Client(f"site-{port}"), {"member": self.endpoint})

        self.write_member("member", f'[http]\nlisten = "127.0.0.1:{port + 60}"\n{member}', member_name=name)
        self.start("member")
        self.log_in(self.operator, "otto", "--role=operator")

    def variables_of(self, name):
        return BUNDLE

    def user(self, name, project):
        return self.log_in(Client(f"user-{name}"), name, "--project", project)

    def add_node(self, name, keys=""):
        link = f"127.0.0.1:{self.port + 10 + len(self.servers)}"
        # Some tests use the longest possible name, but the path of a Unix socket must be short.
        data_dir = self.root / name[:16]
        self.write_node(name, link, self.write_node_token(name, name), keys,
                        data_dir=data_dir, cpus=8, memory_mib=16384, disk_mib=32768)
        self.start(name)

    def gpus(self):
        """Returns the keys of a node for two GPUs, for which /dev/zero stands in."""
        devices = []
        for number in range(2):
            edits = {"deviceNodes": [{"path": f"/dev/card{number}", "hostPath": "/dev/zero"}]}
            devices.append({"name": str(number), "containerEdits": edits})

        spec = self.root / "gpus.json"
        spec.write_text(json.dumps({"cdiVersion": "0.5.0", "kind": "nvidia.com/gpu", "devices": devices}))
        return f'[gpus]\nisolation = "process"\ndevices = "auto"\ncdi = "{spec}"\n'

    def until_ready(self):
        self.until_nodes_are(["ready"] * (len(self.servers) - 1))
