"""Runs the install script of a release as another kind of machine would."""
import harness
from harness import run
from network import unique

UNAME = {"aarch64-macos": ("Darwin", "arm64"), "x86_64-macos": ("Darwin", "x86_64"),
         "aarch64-linux": ("Linux", "aarch64"), "x86_64-linux": ("Linux", "x86_64")}


def machine(system, processor, glibc=None, has_apple_silicon=False):
    """Returns the variables of a new user, whose programs describe this kind of machine."""
    home = harness.root / unique() / "a user's home"
    programs = home / "programs"
    programs.mkdir(parents=True)
    scripts = {"uname": f'if [ "$1" = -s ]; then echo {system}; else echo {processor}; fi',
               "getconf": f"echo glibc {glibc}" if glibc else "exit 1",
               "sysctl": "echo 1" if has_apple_silicon else "exit 1"}
    for name, script in scripts.items():
        (programs / name).write_text(f"#!/bin/sh\n{script}\n")
        (programs / name).chmod(0o755)
    return {"HOME": str(home), "PATH": f"{programs}:{harness.PATH}"}


def install(dist, env, *flags, prefix=(), **options):
    return run(*prefix, "sh", dist / "install.sh", *flags, env=env, **options)
