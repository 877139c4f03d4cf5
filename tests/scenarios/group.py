"""A control plane of several members on loopback, each with an HTTP API."""
from cluster_processes import Cluster, own_machine
from clusters import Client, image
from harness import wait_for
from network import unique

# An init system that restarts the node agent.
RESTARTING_INIT = 'while :; do "$@"; sleep 0.5; done'


class Group(Cluster):
    """Members that listen on the ports from `port` on. `tables` is appended to their configuration.

    With `metrics`, each server also serves its metrics, at an address in `targets`.
    """

    def __init__(self, port, size=3, tables="", metrics=False):
        super().__init__(Client(unique()), {f"m{number}": f"127.0.0.1:{port + number}" for number in range(size)})
        self.port = port
        self.targets = [] if metrics else None
        self.urls = dict(zip(self.endpoints, self.urls_from(port, size)))

        founding_keys = self.write_secrets()
        for name, url in self.urls.items():
            http = f'[http]\nlisten = "{url.removeprefix("http://")}"\n'
            self.write_member(name, http + tables, metrics_listen=self.add_metrics_target(), **founding_keys)
            self.start(name)

        self.log_in_with_secret("root")
        if size > 1:
            # Many requests are refused while a member is still joining.
            self.leader()

    @staticmethod
    def urls_from(port, size):
        return [f"http://127.0.0.1:{port + 10 + number}" for number in range(size)]

    def add_metrics_target(self):
        """Returns the address for a further server's metrics, or `None` in a group without metrics."""
        if self.targets is None:
            return None
        self.targets.append(f"127.0.0.1:{self.port + 40 + len(self.targets)}")
        return self.targets[-1]

    def prefix_of(self, name):
        return [] if name in [*self.endpoints, "node"] else own_machine(RESTARTING_INIT)

    def add_node(self):
        self.start_node("node", "n1")
        self.operator.tow("image", "import", "--shared", image(), "base:1")

    def start_node(self, server, name):
        """Starts a node. Unless its server is called `node`, `kill` cuts its power."""
        link = f"127.0.0.1:{self.port + 20 + len(self.servers) - len(self.endpoints)}"
        self.write_node(server, link, self.secret_file("node"), name=name, metrics_listen=self.add_metrics_target())
        self.start(server)
        self.until_node_is_ready(name, 60)

    def user(self, name):
        token = self.operator.tow("token", "create", "--name", name).out
        return self.log_in_with(Client(unique()), name, token)

    def leader(self):
        """Returns the leader's name, once all members vote."""
        def leader_of_all():
            members = self.operator.json("member", "ls")
            if [member["role"] for member in members] != ["voter"] * len(self.endpoints):
                return None
            return next((member["name"] for member in members if member["leads"]), None)

        return wait_for("a leader of all members", leader_of_all)

    def follower(self):
        return min(set(self.endpoints) - {self.leader()})
