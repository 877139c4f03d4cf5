"""Workspace folders for the tests of builds, dev containers and `tow docker`."""
import functools
import subprocess

import harness
import images
from clusters import embedded
from harness import wait_for
from network import unique

SMALL = ["--isolation=process", "--cpus=1", "--memory=512m", "--disk=1g"]


class Project:
    """A new folder on a user's machine."""

    def __init__(self, files, client=None):
        self.client = client or embedded()
        self.path = self.client.root / "work" / unique()
        self.path.mkdir()
        self.write(files)

    def write(self, files):
        for name, content in files.items():
            (self.path / name).parent.mkdir(parents=True, exist_ok=True)
            (self.path / name).write_bytes(content.encode() if isinstance(content, str) else content)

    def read(self, name):
        return (self.path / name).read_text()

    def tow(self, *words, **options):
        return self.client.tow(*words, cwd=self.path, **options)

    def sh(self, script, *flags, **options):
        return self.tow("run", *SMALL, *flags, "--", "sh", "-ec", script, **options)

    def start(self, *words):
        """Starts `tow` in the background. Its standard output is a pipe, and its errors are in `errors`."""
        errors = self.path.with_suffix(f".{unique()}.log")
        with open(errors, "w") as log:
            process = subprocess.Popen(self.client.command(*words), env=self.client.env, cwd=self.path, text=True,
                                       stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log)
        process.errors = errors
        harness.cleanup.callback(process.stdout.close)
        harness.cleanup.callback(process.wait)
        harness.cleanup.callback(process.kill)
        return process

    def until_error(self, process, text):
        wait_for(f"`{text}` on stderr", lambda: text in process.errors.read_text())


@functools.cache
def buildah():
    """Returns the OCI layout of a builder image with this machine's Buildah."""
    policy = '{"default": [{"type": "insecureAcceptAnything"}]}'
    files = {"/etc/containers/policy.json": policy, "/var/tmp/.keep": "", "/etc/group": "root:x:0:\n"}
    return images.build("buildah", programs=["/usr/bin/buildah"], files=files)
