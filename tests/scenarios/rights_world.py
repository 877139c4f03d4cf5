"""Three users and their tokens in two projects of a real fleet, beside the model of their rights."""
import functools
import os
import time
from concurrent.futures import ThreadPoolExecutor

import e2b_api
import harness
from clusters import Client
from harness import wait_for
from network import INSIDE, network, unique
from rights_model import (
    Credential,
    Person,
    Project,
    Thing,
    may_use,
    must_work,
    readable_markers,
)
from rights_probes import REGISTRY, Holder, files_with

PORT = 7620
VERBS = "--verbs=create,exec,stop,remove,images"
# Each check asks everybody about everything, so only the latest of what has ended stays in it.
ENDED_MAX = 3


@functools.cache
def fleet() -> e2b_api.Fleet:
    folder = network().folder
    http = (f'[http]\nlisten = "{INSIDE}:{PORT + 2}"\nurl = "https://console.corp.example:{PORT + 2}"\n'
            f'cert_file = "{folder}/server.pem"\nkey_file = "{folder}/key.pem"\n')
    shared = e2b_api.Fleet("rights", PORT, member=http)
    if harness.LONG:
        shared.add_node("n2")
    return shared


class World:
    def __init__(self) -> None:
        self.fleet, self.operator = fleet(), fleet().operator
        self.projects = [Project(unique()), Project(unique())]
        self.people: list[Person] = []
        self.holders: list[Holder] = []
        self.things: list[Thing] = []
        # The tests of a history read each thing once, unless something may have changed who can.
        self.proven: set[tuple[Holder, Thing]] = set()

        for project in self.projects:
            self.operator.tow("project", "create", project.name)
        for project in [0, 0, 1]:
            self.people.append(Person(unique(), self.projects[project]))
            self.admit(self.people[-1])
        self.backups = [self.fleet.back_up()]

    # What exists.

    def active(self) -> list[Person]:
        return [person for person in self.people if not person.is_revoked]

    def login(self, person: Person) -> Holder:
        return next(it for it in self.valid_holders(person) if it.key is None)

    def valid_holders(self, person: Person) -> list[Holder]:
        return [it for it in self.holders if it.credential.person is person and not it.credential.has_ended]

    def tokens(self) -> list[Holder]:
        return [holder for holder in self.holders if holder.key and not holder.credential.has_ended]

    def live(self, *kinds: str) -> list[Thing]:
        return [thing for thing in self.things if thing.kind in kinds and not thing.is_removed]

    def usable_sandboxes(self) -> list[Thing]:
        """Returns the sandboxes whose owner is an active member of their project."""
        return [it for it in self.live("sandbox") if it.owner in self.active() and it.owner.project is it.project]

    # Steps that change who is who.

    def admit(self, person: Person) -> None:
        client = Client(unique(), network().far)
        token = self.fleet.token("--name", person.name, "--project", person.project.name)
        client.tow("login", self.fleet.endpoint, "--user", person.name, input=token)
        person.is_revoked = False
        self.holders.append(Holder(self.fleet, Credential(person), client))

    def create_token(self, person: Person) -> Holder:
        sandboxes = [it for it in self.usable_sandboxes() if it.owner is person][:1]
        flags = [f"--sandbox={sandbox.name}" for sandbox in sandboxes]
        key = self.fleet.variables(VERBS, *flags, user=self.login(person).client)

        # The same limits apply to a token for the command line.
        client = Client(unique(), network().far)
        [created] = self.login(person).client.json("token", "create", VERBS, "--max-sandboxes=8", *flags)
        client.env["TOWLINE_TOKEN"] = created["token"]
        key["TOKEN_ID"] = created["id"]

        self.holders.append(Holder(self.fleet, Credential(person, sandboxes=sandboxes), client, key))
        return self.holders[-1]

    def revoke_token(self, holder: Holder) -> None:
        for name in "KEY_ID", "TOKEN_ID":
            self.operator.tow("token", "revoke", holder.key[name])
        holder.credential.has_ended = True

    def revoke(self, person: Person) -> None:
        self.operator.tow("access", "revoke", person.name)
        person.is_revoked = True
        for holder in self.valid_holders(person):
            holder.credential.has_ended = True

    def move(self, person: Person) -> None:
        person.project = next(project for project in self.projects if project is not person.project)
        self.operator.tow("project", "add-user", person.project.name, person.name)
        for holder in self.valid_holders(person):
            holder.credential.has_ended = holder.key is not None

    def remove_user(self, person: Person) -> None:
        for thing in self.live("sandbox", "checkpoint"):
            if thing.owner is person:
                self.remove(thing)
        wait_for("the removal of the user", lambda: not self.operator.tow("access", "rm", person.name, check=False).returncode)
        for holder in self.valid_holders(person):
            holder.credential.has_ended = True
        self.people.remove(person)

    def reuse_name(self, person: Person, project: Project) -> None:
        self.remove_user(person)
        self.people.append(Person(person.name, project))
        self.admit(self.people[-1])

    def hand_over(self, sandbox: Thing, heir: Person) -> None:
        self.operator.tow("access", "transfer", sandbox.owner.name, heir.name, sandbox.name)
        for thing in [sandbox, *(it for it in self.things if it.source is sandbox)]:
            thing.owner = heir
        self.write(sandbox)

    # Steps that make and remove things.

    def create(self, person: Person, has_folder: bool = False) -> Thing:
        sandbox, client = Thing("sandbox", unique(), person.project, person), self.login(person).client
        flags = ["--name", sandbox.name, *client.flags(), "--metadata", f"note={sandbox.new_marker(person)}"]
        folder = client.root / sandbox.name
        folder.mkdir()
        if has_folder:
            # The node keeps a copy of a folder of this size, for the next sandbox of it.
            (folder / "data").write_bytes(sandbox.new_marker(person).encode() + os.urandom(2 << 20))
            client.tow("run", *flags, "--", "true", cwd=folder)
        else:
            client.tow("create", "--no-sync", *flags)

        sandbox.id = client.json("inspect", sandbox.name)[0]["id"]
        self.things.append(sandbox)
        self.write(sandbox)
        return sandbox

    def create_with_key(self, holder: Holder) -> None:
        person = holder.credential.person
        sandbox = Thing("sandbox", unique(), person.project, person)
        metadata = {"towline.name": sandbox.name, "note": sandbox.new_marker(person)}
        status, body = self.fleet.rest("POST", "/v2/sandboxes", {"templateID": "base", "metadata": metadata, "timeout": 3600}, holder.key)
        assert status == 201, body

        sandbox.id = Holder.sandbox_id(body["sandboxID"])
        holder.credential.sandboxes.append(sandbox)
        self.things.append(sandbox)
        self.write(sandbox)

    def write(self, sandbox: Thing) -> None:
        """Leaves the owner's marker in a file, and thereby in the sandbox's events and commands."""
        script = f"echo {sandbox.new_marker(sandbox.owner)} >>/marker"
        self.login(sandbox.owner).client.tow("exec", "--no-sync", "--user=root", sandbox.name, "--", "sh", "-c", script)

    def checkpoint(self, sandbox: Thing) -> None:
        [taken] = self.login(sandbox.owner).client.json("checkpoint", sandbox.name, "--no-sync")
        self.things.append(Thing("checkpoint", taken["name"], sandbox.project, sandbox.owner, taken["id"], [*sandbox.markers], source=sandbox))

    def add_shared(self, thing: Thing) -> None:
        """Adds a thing that all members may read, in the place of an earlier one of its name."""
        for earlier in self.live(thing.kind):
            earlier.is_removed |= (earlier.project, earlier.name) == (thing.project, thing.name)
        self.things.append(thing)

    def save(self, sandbox: Thing, name: str) -> None:
        [saved] = self.login(sandbox.owner).client.json("save", sandbox.name, f"{REGISTRY}/{name}:1")
        self.add_shared(Thing("image", name, sandbox.project, markers=[*sandbox.markers]))
        # A node's copy may be compressed, and is then only known by its name.
        sandbox.project.markers.append(saved["digest"].removeprefix("sha256:"))

    def build(self, person: Person, name: str) -> None:
        for earlier in self.live("template"):
            if (earlier.project, earlier.name) == (person.project, name):
                self.remove(earlier)
        template = Thing("template", name, person.project)
        key = self.fleet.variables(VERBS, user=self.login(person).client)
        build = f"/templates/{name}/builds/{self.fleet.rest('POST', '/v3/templates', {'name': name}, key)[1]['buildID']}"
        commands = [f"echo {template.new_marker(person)} >/marker", "true"]
        steps = [{"type": "RUN", "args": [command, "root"]} for command in commands]
        self.fleet.rest("POST", f"/v2{build}", {"fromTemplate": "base", "steps": steps}, key)

        def status() -> dict:
            return self.fleet.rest("GET", f"{build}/status", env=key)[1]

        wait_for("the build", lambda: status()["status"] != "building", 180)
        assert status()["status"] == "ready", status()
        self.things.append(template)

    def write_disk(self, person: Person, name: str) -> None:
        if any((disk.project, disk.name) == (person.project, name) for disk in self.live("disk")):
            return
        disk, client = Thing("disk", name, person.project), self.login(person).client
        client.tow("disk", "create", name, "--size=64m")
        writer = client.create("--disk-mount", f"{name}:/data")
        writer.sh(f"echo {disk.new_marker(person)} >/data/marker")
        client.tow("stop", writer.name)
        writer.remove()
        self.things.append(disk)

    def remove(self, thing: Thing) -> None:
        project = f"--project={thing.project.name}"
        match thing.kind:
            case "sandbox":
                self.operator.tow("rm", "--force", thing.id)
            case "checkpoint":
                self.operator.tow("checkpoint", "rm", thing.id)
            case "image":
                self.operator.tow("image", "rm", project, f"{REGISTRY}/{thing.name}:1")
            case "disk":
                wait_for("the disk's removal", lambda: not self.operator.tow("disk", "rm", project, thing.name, check=False).returncode)
            case "template":
                self.remove_template(thing)
        thing.is_removed = True

    def remove_template(self, template: Thing) -> None:
        members = [person for person in self.active() if person.project is template.project]
        if members:
            key = self.fleet.variables(VERBS, user=self.login(members[0]).client)
            assert self.fleet.rest("DELETE", f"/templates/{template.name}", env=key)[0] == 204
            return

        project = f"--project={template.project.name}"
        for image in self.operator.json("image", "ls", project):
            if image["name"].split(":")[0] == template.name:
                self.operator.tow("image", "rm", project, image["name"])

    def remove_project(self, project: Project, is_node_away: bool = False) -> None:
        for thing in self.live("sandbox", "checkpoint", "image", "template", "disk"):
            if thing.project is project:
                self.remove(thing)
        for person in [person for person in self.people if person.project is project]:
            self.remove_user(person)

        self.wait_for_removals(project)
        has_second_node = "n2" in self.fleet.servers
        is_node_away = is_node_away and has_second_node and not self.sandboxes_on("n2")
        if is_node_away:
            self.fleet.power_off("n2")
        self.operator.tow("project", "rm", project.name)
        if is_node_away:
            self.fleet.start("n2")
            wait_for("the node", lambda: self.fleet.nodes()["n2"]["state"] == "ready")

        folders = [self.fleet.root / name for name in ["node", "node-cache", "n2", "n2-cache"]]
        try:
            # A node keeps all images for two minutes after its start.
            wait_for("the end of the project's data", lambda: not files_with(project.markers, folders), 150)
        except AssertionError:
            raise AssertionError(f"nodes keep data of a removed project: {files_with(project.markers, folders)}") from None

    def all_sandboxes(self) -> list[dict]:
        return self.operator.json("ls", "--all-projects")

    def sandboxes_on(self, node: str) -> list[dict]:
        return [it for it in self.all_sandboxes() if it["node"] == self.fleet.nodes()[node]["id"]]

    def wait_for_removals(self, project: Project) -> None:
        wait_for("the removals", lambda: all(it["project"] != project.name for it in self.all_sandboxes()))

    def reuse_project_name(self, project: Project, is_node_away: bool) -> None:
        names = [person.name for person in self.people if person.project is project]
        self.remove_project(project, is_node_away)

        successor = Project(project.name)
        self.projects[self.projects.index(project)] = successor
        self.operator.tow("project", "create", successor.name)
        for name in names:
            self.people.append(Person(name, successor))
            self.admit(self.people[-1])

    # Backups. The model does not change: nodes know all that has happened since.

    def back_up(self) -> None:
        self.backups.append(self.fleet.back_up())

    def restore(self, backup: os.PathLike) -> None:
        self.fleet.restore(backup)
        self.proven.clear()

        # The sessions of the HTTP API have ended. The old ones are tried once more.
        self.check()
        for holder in self.holders:
            holder.open_session()

        # The records of sandboxes that were removed since the backup are back, without data.
        known = {sandbox.id for sandbox in self.live("sandbox")}
        for sandbox in self.all_sandboxes():
            if sandbox["id"] not in known:
                self.operator.tow("rm", "--force", sandbox["id"])

    def finish(self) -> None:
        for project in self.projects:
            self.remove_project(project)
        self.check()

    # The check after each step.

    def check(self) -> None:
        ended = [holder for holder in self.holders if holder.credential.has_ended]
        holders = [holder for holder in self.holders if holder not in ended[:-ENDED_MAX]]
        removed = [thing for thing in self.things if thing.is_removed]
        things = [thing for thing in self.things if thing not in removed[:-ENDED_MAX]]

        with ThreadPoolExecutor(3) as pool:
            faults = [fault for found in pool.map(lambda holder: self.faults_of(holder, things), holders) for fault in found]
        assert not faults, "\n".join(faults)

    def faults_of(self, holder: Holder, things: list[Thing]) -> list[str]:
        # A node learns of a change a moment after the caller does.
        if self.leaks_to(holder, things):
            time.sleep(1)
            if leaks := self.leaks_to(holder, things):
                return leaks

        faults = []
        for thing in things:
            if thing.owner and not thing.is_removed and not may_use(holder.credential, thing):
                faults += [f"{holder} changes {thing} with {way}" for way in holder.change(thing)]

            if not must_work(holder.credential, thing):
                self.proven.discard((holder, thing))
            elif (holder, thing) not in self.proven:
                self.proven.add((holder, thing))
                if thing.markers[-1] not in (shown := holder.read_content(thing)):
                    faults.append(f"{holder} cannot read {thing}: {shown}")
        return faults

    def leaks_to(self, holder: Holder, things: list[Thing]) -> list[str]:
        credential = holder.credential
        forbidden = {marker for thing in self.things for marker in thing.markers} - readable_markers(credential, self.things)

        answers = [(f"with {way}", text) for way, text in holder.read_lists()]
        for thing in things:
            if not may_use(credential, thing):
                answers += [(f"of {thing} with {way}", text) for way, text in holder.read(thing)]
        harness.counts["probes"] += len(answers)
        leaks = [f"{holder} reads {marker} {way}" for way, text in answers for marker in forbidden if marker in text]

        templates = {thing.name for thing in self.live("template") if may_use(credential, thing)}
        return leaks + [f"{holder} sees cached steps of {name}" for name in holder.cached_steps() - templates]
