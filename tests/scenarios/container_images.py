"""The images that tests/setup/container-images.sh has built, and a registry in the test's network."""
import functools
import os
import unittest
from pathlib import Path

from clusters import embedded
from harness import run, wait_for
from network import INSIDE, network

CACHE = Path(os.environ.get("TOWLINE_CONTAINER_IMAGES")
             or Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "towline-containers"))
REGISTRY = "images.corp.example:5000"


def archive(name):
    """Returns the path of an archive with the image `NAME:latest`."""
    path = CACHE / f"{name}.tar"
    if not path.exists():
        raise unittest.SkipTest(f"the image is missing: run tests/setup/container-images.sh {name}")
    return path


@functools.cache
def imported(name):
    """Imports an image into the embedded cluster, and returns its name there."""
    embedded().tow("image", "import", archive(name), f"{name}:test")
    return f"{name}:test"


@functools.cache
def registry():
    """Starts a registry, which has a certificate from the servers' CA."""
    (network().folder / "registry.yml").write_text(
        "version: 0.1\nstorage: {filesystem: {rootdirectory: registry}}\n"
        f"http: {{addr: '{INSIDE}:5000', tls: {{certificate: server.pem, key: key.pem}}}}\n")
    network().serve("registry", "docker-registry", "serve", "registry.yml")
    wait_for("the registry", lambda: run("curl", "-sf", f"https://{REGISTRY}/v2/", check=False).out)
    return REGISTRY


@functools.cache
def pushed(name):
    """Pushes an image to the registry, and returns its reference."""
    reference = f"{registry()}/{name}"
    run("skopeo", "--insecure-policy", "copy", f"docker-archive:{archive(name)}", f"docker://{reference}")
    return reference
