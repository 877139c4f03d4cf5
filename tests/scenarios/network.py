"""The test's network: this namespace holds the nodes, and a second one holds all servers."""
import functools
import json
import os
import secrets
import subprocess
from pathlib import Path

import harness
from harness import HERE, PYTHON, run, wait_for

NODE = "11.77.0.2"
# The servers' addresses: for names that policies allow, for all other names, and a private one.
INSIDE, OUTSIDE, PRIVATE = SERVERS = ["11.77.0.1", "11.77.0.3", "10.77.0.1"]
# The address of a fleet's members, in the servers' namespace.
MEMBERS = "11.77.0.9"
# The address of model_api.py, for `model.example` and all names outside `.example`.
MODELS = "11.77.0.4"
ECHO = 7777
BUNDLE = "/etc/ssl/certs/ca-certificates.crt"
NAMES = [f"DNS:{name}.example" for name in ["*.corp", "*.forge", "*.storage", "outside"]]


def address_of(name):
    if name.endswith("model.example") or not name.endswith(".example"):
        return MODELS
    if name.endswith(".e2b.example"):
        return MEMBERS
    if name.endswith(".previews.example"):
        return "127.0.0.1"
    if name in ["hr.corp.example", "outside.example"]:
        return OUTSIDE
    return {"intranet.corp.example": PRIVATE, "loopback.corp.example": "127.0.0.1"}.get(name, INSIDE)


def unique():
    """Returns a word that marks one attempt in the servers' events."""
    return "u" + secrets.token_hex(6)


class Network:
    def __init__(self):
        self.folder = harness.root / "servers"
        self.folder.mkdir()
        self.ca = self.folder / "ca.pem"
        self.make_certificates()
        self.new_token()

        # A sleeping process keeps the servers' namespace alive. It has the namespace only once `unshare` has run.
        self.holder = subprocess.Popen(["unshare", "--net", "sleep", "inf"], cwd=self.folder)
        namespace = f"/proc/{self.holder.pid}/ns/net"
        wait_for("a namespace", lambda: os.readlink(namespace) != os.readlink("/proc/self/ns/net"))

        # The prefix of a command that runs in the servers' namespace.
        self.far = ["nsenter", f"--net={namespace}"]

        # Connect the two namespaces.
        run("ip", "-batch", "-", input=(
            f"link add wire type veth peer name wire netns {self.holder.pid}\nlink set wire up\n"
            f"address add {NODE}/24 dev wire\nroute add {PRIVATE}/32 dev wire\n"))
        addresses = "".join(f"address add {it}/24 dev wire\n" for it in [*SERVERS, MEMBERS, MODELS])
        run(*self.far, "ip", "-batch", "-", input=f"link set lo up\nlink set wire up\n{addresses}")

        # Make every program of the run use the servers' DNS, and trust only their CA.
        self.replace("/etc/resolv.conf", f"nameserver {INSIDE}\n")
        self.replace("/etc/hosts", "127.0.0.1 localhost\n")
        self.replace(BUNDLE, self.ca.read_text())

        (self.folder / "events").touch()
        self.serve("servers", PYTHON, "-B", HERE / "servers.py")
        wait_for("the servers", lambda: self.events("ready"))

    def serve(self, name, *command):
        with open(self.folder / f"{name}.log", "w") as log:
            server = subprocess.Popen([*self.far, *command], cwd=self.folder, stdout=log, stderr=log)
        harness.cleanup.callback(server.wait)
        harness.cleanup.callback(server.kill)

    def replace(self, path, text):
        """Replaces a system file, in this run's mount namespace only."""
        replacement = self.folder / Path(path).name
        replacement.write_text(text)
        replacement.chmod(0o644)
        run("mount", "--bind", replacement, path)

    def make_certificates(self):
        def openssl(words):
            run("openssl", *words.split(), cwd=self.folder)

        for key in ["key.pem", "ca.key"]:
            openssl(f"ecparam -genkey -name prime256v1 -out {key}")
        openssl("req -x509 -key ca.key -subj /CN=test-root -addext keyUsage=keyCertSign -out ca.pem")

        # Besides the valid certificate, there is one for each way in which a client must refuse a server.
        names = ",".join([*NAMES, f"IP:{INSIDE}"])
        trusted = "-CA ca.pem -CAkey ca.key"
        for name, alternatives, signer in [
            ("server", names, trusted),
            ("untrusted", names, "-key key.pem"),
            ("expired", names, f"{trusted} -days -1"),
            ("misnamed", "DNS:other.example", trusted),
        ]:
            extension = f"-addext subjectAltName={alternatives}"
            openssl(f"req -new -key key.pem -subj /CN=test-server {extension} -out request")
            openssl(f"x509 -req -in request -copy_extensions copy {signer} -out {name}.pem")

    def new_token(self):
        """Makes the servers accept a new credential only, and returns it."""
        self.token = "v" + secrets.token_hex(20)
        (self.folder / "token").write_text(self.token)
        return self.token

    def events(self, kind=None, containing=""):
        # The text after the last newline is empty, or an event that is still being written.
        lines = (self.folder / "events").read_text().split("\n")[:-1]
        events = [json.loads(line) for line in lines if containing in line]
        return [event for event in events if kind in [None, event["kind"]]]


@functools.cache
def network():
    return Network()
