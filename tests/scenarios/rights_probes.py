"""Every way in which the holder of a credential tries to read or change a thing."""
import contextlib
import errno
import json
import os
import ssl
from collections.abc import Iterator
from pathlib import Path

import e2b_api
from clusters import Client
from network import BUNDLE, unique
from rights_model import Credential, Thing
from test_http import Api

# A name that nobody has must fail without a look at a real registry.
REGISTRY = "127.0.0.1:1"
READ = ["sh", "-c", "cat /marker /data/marker 2>/dev/null; true"]


class Holder:
    """A machine with a credential. A login also has an HTTP session, and a token is an E2B key too."""

    def __init__(self, fleet: e2b_api.Fleet, credential: Credential, client: Client, key: dict[str, str] | None = None) -> None:
        self.fleet = fleet
        self.credential = credential
        self.client = client
        self.key = key
        self.api: Api | None = None
        self.open_session()

    def __repr__(self) -> str:
        return repr(self.credential)

    def open_session(self) -> None:
        if self.key is None and not self.credential.has_ended:
            [printed] = self.client.json("console", "--print-token")
            self.api = Api(printed["url"], printed["token"], ssl.create_default_context(cafile=BUNDLE))

    def output(self, *words: str) -> str:
        done = self.client.tow(*words, check=False)
        return done.out + done.err

    def run(self, *flags: str) -> str:
        """Returns the markers in a new sandbox."""
        name = unique()
        created = self.client.tow("create", "--no-sync", "--name", name, *flags, "--json", check=False)
        if created.returncode:
            return created.err
        return self.read_and_remove(json.loads(created.out)["id"])

    def read_and_remove(self, sandbox: str) -> str:
        operator = self.fleet.operator
        text = operator.tow("exec", "--no-sync", sandbox, "--", *READ).out
        operator.tow("rm", "--force", sandbox)
        return text

    def read_content(self, thing: Thing) -> str:
        """Returns what the plainest way to read a thing shows."""
        match thing.kind:
            case "sandbox":
                return self.output("exec", "--no-sync", thing.id, "--", *READ)
            case "checkpoint":
                return self.run("--from", thing.id)
            case "image":
                return self.run(*self.client.flags(image=f"{REGISTRY}/{thing.name}:1"))
            case "disk":
                return self.run(*self.client.flags(), "--disk-mount", f"{thing.name}:/data:clone")

        # A template's name has no registry, so it is only used if it is listed.
        listed = self.client.tow("image", "ls", "--json", check=False).out
        return self.run(*self.client.flags(image=thing.name)) if f'"{thing.name}' in listed else ""

    def read(self, thing: Thing) -> Iterator[tuple[str, str]]:
        """Yields each way to read a thing, and what it shows."""
        yield "its content", self.read_content(thing)
        if thing.kind == "template" and self.key:
            status, body = self.fleet.rest("POST", "/v2/sandboxes", {"templateID": thing.name}, self.key)
            if status == 201:
                yield "E2B", self.read_and_remove(self.sandbox_id(body["sandboxID"]))
        if thing.kind != "sandbox":
            return

        yield "tow inspect", self.output("inspect", thing.id, "--json")
        yield "tow events", self.output("events", thing.id) + self.output("events", thing.name)
        yield "tow top", self.output("top", "--commands", thing.id, "--json")
        if self.api:
            path = f"sandboxes/{thing.id}"
            yield "HTTP", str([self.api.call("GET", path + part) for part in ["", "/events", "/commands"]])
            yield "an HTTP command", str(self.api.call("POST", f"{path}/exec", {"argv": READ}))
        if self.key:
            yield "E2B", str(self.fleet.rest("GET", f"/sandboxes/{e2b_id(thing)}", env=self.key))

    def read_lists(self) -> Iterator[tuple[str, str]]:
        yield "tow ls", self.output("ls", "--json")
        if self.api:
            yield "the HTTP list", str(self.api.call("GET", "sandboxes"))
        if self.key:
            yield "the E2B list", str(self.fleet.rest("GET", "/v2/sandboxes", env=self.key))

    def cached_steps(self) -> set[str]:
        """Returns the templates of which the holder sees cached steps."""
        lines = self.client.tow("image", "ls", "--json", check=False).out.splitlines()
        names = [json.loads(line)["name"] for line in lines]
        return {name.split("/")[2].split(":")[0] for name in names if name.startswith("towline/build-cache/")}

    def change(self, thing: Thing) -> Iterator[str]:
        """Yields each way to change a sandbox or a checkpoint that succeeds."""
        if thing.kind == "checkpoint":
            if not self.client.tow("checkpoint", "rm", thing.id, check=False).returncode:
                yield "tow checkpoint rm"
            return

        if not self.client.tow("policy", "allow", thing.id, "www.corp.example", check=False).returncode:
            yield "tow policy allow"
        if self.api and self.api.status("POST", f"sandboxes/{thing.id}/stop") < 300:
            yield "an HTTP stop"
        if self.key and self.fleet.rest("DELETE", f"/sandboxes/{e2b_id(thing)}", env=self.key)[0] < 300:
            yield "an E2B removal"

    @staticmethod
    def sandbox_id(e2b: str) -> str:
        return f"sbx_{e2b}"


def e2b_id(sandbox: Thing) -> str:
    return sandbox.id.removeprefix("sbx_")


def file_data(path: Path) -> Iterator[bytes]:
    """Yields the parts of a file that are not holes."""
    with open(path, "rb", buffering=0) as file:
        end = 0
        while True:
            try:
                start = os.lseek(file.fileno(), end, os.SEEK_DATA)
            except OSError as error:
                if error.errno == errno.ENXIO:
                    return
                raise
            end = os.lseek(file.fileno(), start, os.SEEK_HOLE)
            yield os.pread(file.fileno(), end - start, start)


def files_with(words: list[str], folders: list[Path]) -> list[str]:
    """Returns the files that have one of the words in their path or content, except sandboxes' events."""
    found = []
    encoded = [word.encode() for word in words]
    for top in folders:
        for folder, subfolders, names in os.walk(top):
            if Path(folder) == top and "events" in subfolders:
                subfolders.remove("events")

            for path in (Path(folder, name) for name in names):
                # The node deletes files meanwhile.
                with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                    if path.is_symlink() or not path.is_file():
                        continue
                    parts = [bytes(path), *file_data(path)]
                    found += [f"{path}: {word.decode()}" for word in encoded if any(word in part for part in parts)]
    return found
