"""OCI images made of this machine's programs."""
import functools
import hashlib
import io
import json
import os
import tarfile
from pathlib import Path

import harness
from harness import run

POSTGRES = "/usr/lib/postgresql/15"


def libraries(program):
    return [word for word in run("ldd", program, check=False).out.split() if word.startswith("/") and word[-1] != ":"]


def build(name, programs=(), trees=(), files=None, config=None, architecture="amd64"):
    """Returns the OCI layout of an image with busybox.

    It also has `programs` with their libraries, the directories `trees`, and `files`, which maps
    paths to contents. `config` overrides keys of the image's configuration.
    """
    folder = harness.root / f"image-{name}"
    (folder / "blobs/sha256").mkdir(parents=True)

    paths = ["/bin/busybox", *programs, *(library for it in programs for library in libraries(it))]
    contents = {os.path.normpath(path): Path(path).read_bytes() for path in paths}
    contents |= {"/etc/passwd": b"root:x:0:0::/:/bin/sh\n"} | (files or {})

    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as archive:
        for tree in trees:
            archive.add(tree)
        for path, content in contents.items():
            content = content.encode() if isinstance(content, str) else content
            entry = tarfile.TarInfo(path[1:])
            entry.size = len(content)
            entry.mode = 0o755
            archive.addfile(entry, io.BytesIO(content))
        for applet in sorted(run("/bin/busybox", "--list").out.split()):
            if f"/bin/{applet}" not in contents:
                entry = tarfile.TarInfo(f"bin/{applet}")
                entry.type = tarfile.SYMTYPE
                entry.linkname = "busybox"
                archive.addfile(entry)

    def blob(kind, content):
        content = content if isinstance(content, bytes) else json.dumps(content).encode()
        digest = hashlib.sha256(content).hexdigest()
        (folder / "blobs/sha256" / digest).write_bytes(content)
        kind = f"application/vnd.oci.image.{kind}"
        return {"mediaType": kind, "digest": f"sha256:{digest}", "size": len(content)}

    layer = blob("layer.v1.tar", layer.getvalue())
    config = blob("config.v1+json", {
        "architecture": architecture, "os": "linux", "config": {"Env": ["PATH=/bin:/usr/bin"]} | (config or {}),
        "history": [{"created": "2020-01-01T00:00:00Z", "created_by": "images.py"}],
        "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]}})
    manifest = blob("manifest.v1+json", {"schemaVersion": 2, "config": config, "layers": [layer]})
    (folder / "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": [manifest]}))
    (folder / "oci-layout").write_text('{"imageLayoutVersion":"1.0.0"}')
    return folder


def node(name, authority, with_npx=False):
    """Returns this machine's Node.js, which trusts the CA certificate in the file `authority`."""
    program = harness.NODE
    files = {"/ca.pem": authority.read_text()}
    config = {"Env": [f"PATH=/bin:{program.parent}", "NODE_EXTRA_CA_CERTS=/ca.pem"]}

    trees = []
    if with_npx:
        npx = harness.NPX
        files["/bin/npx"] = f'#!{program}\nrequire("{npx}")\n'
        trees = [npx.parents[1]]
    return build(name, [program], trees, files, config)


@functools.cache
def postgres():
    """Returns Debian's PostgreSQL and psql, configured by the variables of the official image."""
    programs = [f"{POSTGRES}/bin/{name}" for name in ["postgres", "initdb", "psql"]]
    programs += [f"{POSTGRES}/lib/{name}.so" for name in ["plpgsql", "dict_snowball"]]
    entrypoint = """#!/bin/sh -e
if [ "$(id -u)" = 0 ]; then
  mkdir -p /data /run/postgresql && chown postgres /data /run/postgresql
  exec su postgres -p -c "PATH=$PATH /entrypoint"
fi
if [ ! -e /data/PG_VERSION ]; then
  echo "$POSTGRES_PASSWORD" >/run/postgresql/password
  initdb --no-sync --locale=C -A scram-sha-256 --pwfile=/run/postgresql/password -D /data
fi
exec postgres -D /data -k /run/postgresql
"""
    files = {"/entrypoint": entrypoint,
             "/etc/passwd": "root:x:0:0::/:/bin/sh\npostgres:x:999:999::/:/bin/sh\n",
             "/etc/group": "root:x:0:\npostgres:x:999:\n"}
    config = {"Env": [f"PATH={POSTGRES}/bin:/bin"], "Cmd": ["/entrypoint"], "ExposedPorts": {"5432/tcp": {}}}
    return build("postgres", programs, ["/usr/share/postgresql/15", "/usr/share/zoneinfo/Etc"], files, config)
