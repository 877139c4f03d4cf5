"""A cluster with the images of packaging/e2b, and the packages of tests/setup/e2b-frameworks.sh."""
import functools
import os
from pathlib import Path

import e2b_api

PACKAGES = e2b_api.CACHE / "towline-e2b-frameworks"
CURRENT, AGENTS = (PACKAGES / name / "bin/python" for name in ["current", "agents"])
IMAGES = e2b_api.CACHE / "towline-e2b"
KEYS = f'isolation = "{os.environ.get("TOWLINE_ISOLATION", "process")}"\nmemory_mib = 1024\n'


def archive(name: str) -> Path:
    path = IMAGES / f"{name}.tar"
    assert path.exists(), f"run tests/setup/e2b-images.sh {name} first"
    return path


@functools.cache
def cluster() -> e2b_api.Cluster:
    assert CURRENT.exists(), "run tests/setup/e2b-frameworks.sh first"
    return e2b_api.Cluster("e2b-images", KEYS, base=archive("base"))


@functools.cache
def with_interpreter() -> e2b_api.Cluster:
    cluster().tow("image", "import", archive("code-interpreter-v1"), "code-interpreter-v1")
    return cluster()
