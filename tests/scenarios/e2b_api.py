"""Clusters that serve the E2B API, and programs that use it. `tests/setup/e2b-sdks.sh` installs the SDKs."""
import functools
import json
import os
import textwrap
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

import clusters
import harness
import images
from harness import run
from network import BUNDLE, MEMBERS, network

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
SDKS = CACHE / "towline-e2b-sdks"
# The servers' DNS resolves every name under it to the members' address.
DOMAIN = "e2b.example"
PROCESS = 'isolation = "process"\n'
SIZE = {"cpus": 1, "memory_mib": 512, "disk_mib": 1024}


@functools.cache
def tiny_image() -> Path:
    """Returns the OCI layout of an image with busybox, bash, curl and E2B's default user."""
    files = {"/etc/passwd": "root:x:0:0::/root:/bin/bash\nuser:x:1000:1000::/tmp:/bin/bash\n", "/root/.profile": "",
             "/etc/group": "root:x:0:\nuser:x:1000:\n", BUNDLE: network().ca.read_bytes()}
    return images.build("e2b", programs=["/bin/bash", "/usr/bin/curl", "/usr/bin/install"], files=files, config={"User": "user"})


def with_size(keys: str) -> str:
    return keys + "".join(f"{key} = {value}\n" for key, value in SIZE.items() if key not in keys)


class Programs:
    """Runs programs with the variables of a key, by default one of `self.owner`."""

    owner: clusters.Client

    def variables(self, *flags: str, user: clusters.Client | None = None) -> dict[str, str]:
        """Returns the environment of a new key."""
        key = (user or self.owner).json("e2b", "env", *flags)[0]
        own = {"PATH": harness.PATH, "HOME": self.owner.env["HOME"], "KEY_ID": key["id"]}
        return key["env"] | own | {"SSL_CERT_FILE": BUNDLE, "NODE_EXTRA_CA_CERTS": BUNDLE}

    @functools.cached_property
    def default(self) -> dict[str, str]:
        return self.variables()

    def python(self, script: str, env: dict[str, str] | None = None, sdk: str | Path = "python", **options: Any) -> Any:
        """Runs a script with the SDK of that name, or with another interpreter."""
        interpreter = sdk if "/" in str(sdk) else SDKS / sdk / "bin/python"
        script = "from e2b import *\n" + textwrap.dedent(script)
        return run(interpreter, "-", input=script, env=env or self.default, cwd=self.owner.root / "work", **options)

    def javascript(self, script: str, env: dict[str, str] | None = None, **options: Any) -> Any:
        script = "import assert from 'node:assert/strict'\nimport { Sandbox } from 'e2b'\n" + script
        return run(harness.NODE, "--input-type=module", input=script, env=env or self.default, cwd=SDKS / "javascript", **options)

    def rest(self, method: str, path: str, body: Any = None, env: dict[str, str] | None = None,
             headers: dict[str, str] | None = None) -> tuple[int, Any]:
        """Returns the status and the JSON of a response."""
        env = env or self.default
        url = env.get("E2B_API_URL") or f"https://api.{env['E2B_DOMAIN']}"
        headers = {"X-API-Key": env["E2B_API_KEY"], "Content-Type": "application/json"} | (headers or {})
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(url + path, data, headers, method=method)
        try:
            response = urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=harness.TIMEOUT)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return response.status, json.loads(response.read() or "null")


class Cluster(clusters.Embedded, Programs):
    """An embedded cluster, with more keys of `[ingress]`, and `base` as the image of that name."""

    def __init__(self, name: str = "e2b", ingress: str = PROCESS, base: Path | None = None, node: str = "",
                 env: Any = ()) -> None:
        super().__init__(name, node=f"{node}[ingress]\n{with_size(ingress)}", env=env)
        self.owner = self
        self.tow("image", "import", base or tiny_image(), "base")


class Fleet(clusters.Fleet, Programs):
    """A fleet whose ingress has a wildcard certificate."""

    def __init__(self, name: str = "e2b-fleet", port: int = 7520, ingress: str = PROCESS, base: Path | None = None,
                 member: str = "", node: str = "") -> None:
        folder = network().folder
        if not (folder / "wildcard.pem").exists():
            for words in [f"req -new -key key.pem -subj /CN=ingress -addext subjectAltName=DNS:*.{DOMAIN} -out request",
                          "x509 -req -in request -copy_extensions copy -CA ca.pem -CAkey ca.key -out wildcard.pem"]:
                run("openssl", *words.split(), cwd=folder)
        table = (f'[ingress]\nlisten = "{MEMBERS}:{port + 1}"\ndomain = "{DOMAIN}:{port + 1}"\n'
                 f'cert_file = "{folder}/wildcard.pem"\nkey_file = "{folder}/key.pem"\n{with_size(ingress)}')
        super().__init__(name, port, member=member + table, node=node)
        self.owner = self.operator
        self.operator.tow("image", "import", "--shared", base or tiny_image(), "base")
