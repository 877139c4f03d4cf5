"""`tow support-bundle` collects what a bug report needs, and no secret."""
import base64
import json
import os
import secrets
import tarfile
import unittest
from pathlib import Path

import harness
from clusters import Client, Embedded, Sandbox, fleet
from harness import long_only
from network import unique


def leaks(files: dict[str, str], planted: dict[str, str]) -> set[str]:
    """Returns the kinds of the secrets that occur in the files."""
    return {kind for kind, value in planted.items() if any(value in text for text in files.values())}


def fake_journal(client: Client, script: str) -> None:
    program = client.root / "home/journalctl"
    program.write_text(f"#!/bin/sh\n{script}\n")
    program.chmod(0o755)
    client.env["PATH"] = f"{program.parent}:{harness.PATH}"


class SupportBundle(unittest.TestCase):
    def bundle(self, client: Client, *flags: str | Path) -> tuple[dict[str, str], dict[str, str]]:
        """Returns the unpacked files, and the reasons for the missing ones."""
        [view] = client.json("support-bundle", *flags)
        path = client.root / "work" / view.pop("path")
        self.assertEqual(path.stat().st_mode & 0o777, 0o600)
        self.assertIn("already exists", client.tow("support-bundle", "-o", path, check=False).err)
        with tarfile.open(path) as archive:
            files = {entry.name.partition("/")[2]: archive.extractfile(entry).read().decode() for entry in archive}
        path.unlink()
        self.assertEqual(json.loads(files["manifest.json"]), view)
        self.assertEqual({entry["name"] for entry in view["files"]} | {"manifest.json"}, set(files))
        return files, {entry["name"]: entry["reason"] for entry in view["missing"]}

    def test_no_secret_of_any_kind_is_in_the_bundle(self) -> None:
        client = Embedded("bundle", node="[ingress]\n", env={"TOWLINE_LOG": "debug"})
        kinds = "value env argument registry proxy oidc bucket bootstrap hook comment misspelled header invalid"
        planted = {kind: secrets.token_hex(8) for kind in kinds.split()}
        client.tow("secret", "set", "KEY", "--host=api.forge.example", input=planted["value"])
        box = Sandbox(client, unique())
        done = client.tow("run", "--name", box.name, *client.flags(), "--secret=KEY", f"--env=COLOUR={planted['env']}",
                          "--", "sh", "-c", f"echo $COLOUR {planted['argument']}")
        self.assertIn(planted["env"], done.out)
        join = client.tow("token", "create").out
        scoped = client.tow("token", "create", "--scoped").out
        [share] = client.json("share", box.name, 8000)
        key = (client.root / "config/towline/embedded/key.pem").read_text()
        planted |= {"join": join.split(".")[2], "scoped": scoped.split(".")[2], "share": share["token"],
                    "key": key.splitlines()[1], "encoded key": base64.b64encode(key.encode()).decode(),
                    "scanned": "k8Hq2vLx9PzRw4Tn"}

        etc = client.root / "etc"
        etc.mkdir()
        proxy = f"http://ada:{planted['proxy']}@127.0.0.1:9"
        # Towline logs no secret, so these lines stand for a bug that does.
        log = (f"{join} token={scoped}\n{share['url']}\n{key}data {planted['encoded key']}\nvia {proxy}\n"
               f"https://ada:{planted['registry']}@registry.example/v2/\nAPI_TOKEN={planted['scanned']}\n"
               f"refused {planted['oidc']} {planted['bucket']} {planted['bootstrap']} {planted['hook']}\nharmless\n")
        sources = {
            "control-plane.toml": f'member_name = "cp1" # {planted["comment"]}\nnode_secret_file = "{etc}/node"\n'
                                  f'autoscale_hook = ["scale", "{planted["hook"]}"]\n[oidc]\n'
                                  f'client_secret_file = "{etc}/oidc"\nclient_secert = "{planted["misspelled"]}"',
            "node-agent.toml": f'[bucket]\ncredentials_file = "{etc}/bucket"\n'
                               f'url = "https://id:{planted["registry"]}@bucket.example"',
            "node-helper.toml": f'\nsocket = "{planted["invalid"]}',
            "node": planted["bootstrap"], "oidc": planted["oidc"],
            "bucket": f'secret_access_key = "{planted["bucket"]}"',
            "journal": "".join(reversed(log.splitlines(keepends=True))),
        }
        for name, text in sources.items():
            (etc / name).write_text(text)
        with open(client.root / "data/towline/log/supervisor.log", "a") as file:
            file.write(log)
        fake_journal(client, f"cat {etc}/journal")
        client.env |= {"http_proxy": proxy, "OTEL_EXPORTER_OTLP_HEADERS": f"key={planted['header']}"}

        files, missing = self.bundle(client, "--config-dir", etc)
        self.assertEqual(leaks(files, planted), set())
        self.assertEqual(list(missing), ["server/node-helper.json"])
        self.assertIn("line 2", missing["server/node-helper.json"])
        for name, text in {"embedded/supervisor.log": "harmless", "server/node-agent.log": "@registry.example",
                           "server/control-plane.json": "cp1", "client/environment.json": "127.0.0.1:9",
                           "embedded/node-agent.log": box.inspect()["id"], "daemon/status.json": "pid",
                           "cluster/nodes.jsonl": "ready", "cluster/health.json": "problems",
                           "cluster/disk-space.jsonl": "available_bytes"}.items():
            self.assertIn(text, files[name])

        # The control: the same search finds values that nothing marks as secrets.
        box.remove()
        client.tow("down")
        with open(client.root / "data/towline/log/supervisor.log", "a") as file:
            file.write(f"{planted['value']} {planted['env']}\n")
        files, missing = self.bundle(client, "--config-dir", etc)
        self.assertEqual(leaks(files, planted), {"value", "env"})
        self.assertIn("not running", missing["cluster"])

        # Other commands restart a cluster that was not taken down.
        mark = client.root / "data/towline/down"
        mark.unlink()
        self.addCleanup(mark.touch)
        self.assertIn("not running", self.bundle(client, "--config-dir", etc)[1]["cluster"])

    @long_only
    def test_a_member_needs_no_login_and_a_user_gets_only_their_view(self) -> None:
        machine = Client(unique())
        (machine.root / "control-plane.toml").symlink_to(fleet().root / "member.toml")
        fake_journal(machine, "echo newer; echo older; echo ' continued'")
        files, missing = self.bundle(machine, "--config-dir", machine.root)
        self.assertEqual(missing, {})
        self.assertEqual(files["server/control-plane.log"], "older\n continued\nnewer\n")
        self.assertEqual(json.loads(files["cluster/members.jsonl"])["name"], "m1")
        self.assertEqual(json.loads(files["daemon/status.json"]), {"running": False})

        project = unique()
        user = fleet().user(project)
        files, missing = self.bundle(user, "--config-dir", user.root)
        self.assertEqual(json.loads(files["cluster/projects.jsonl"])["name"], project)
        self.assertIn("operator", missing["cluster/disk-space.jsonl"])

    def test_large_and_unreadable_sources_are_bounded(self) -> None:
        client = Client(unique())
        logs = client.root / "data/towline/log"
        logs.mkdir(parents=True)
        (logs / "node-agent.log").write_text("x" * (2 << 20) + "\nlast\n")
        os.mkfifo(logs / "supervisor.log")
        self.addCleanup((logs / "supervisor.log").unlink)
        os.mkfifo(client.root / "node-agent.toml")
        fake_journal(client, "echo newest; exec cat /dev/zero")
        files, missing = self.bundle(client, "--config-dir", client.root)
        self.assertEqual(files["embedded/node-agent.log"], "last\n")
        self.assertEqual(files["server/node-agent.log"], "newest\n")
        self.assertEqual(set(missing), {"cluster", "embedded/supervisor.log", "server/node-agent.json"})
