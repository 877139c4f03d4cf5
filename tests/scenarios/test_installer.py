"""The install script and the Homebrew formula, with archives whose `tow` prints its archive's name."""
import hashlib
import re
import subprocess
import unittest
from pathlib import Path

import harness
from harness import PYTHON, run, wait_for
from network import unique
from releases import UNAME, install, machine

INSTALLERS = harness.HERE.parents[1] / "packaging/client/installers.sh"
URL = "https://downloads.example/towline"


def release(version="1.0.0", url=URL):
    dist = harness.root / unique()
    archives = {f"tow-{version}-{platform}": ".tar.gz" for platform in UNAME}
    for name, suffix in (archives | {f"towline-{version}-x86_64-linux": ".tar.xz"}).items():
        servers = "bin/towline-node-agent" if suffix == ".tar.xz" else f"share/towline/packages/towline-node_{version}.deb"
        for file in ["bin/tow", servers]:
            path = dist / name / file
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(f"#!/bin/sh\necho {name}\n")
            path.chmod(0o755)
        run("tar", "--create", "--auto-compress", "--remove-files", "--file", name + suffix, name, cwd=dist)
    run(INSTALLERS, dist, version, url)
    return dist


def installed(env):
    return run(Path(env["HOME"], ".local/bin/tow")).out


def files(env):
    prefix = Path(env["HOME"], ".local")
    return {str(path.relative_to(prefix)) for path in prefix.rglob("*") if path.is_file()}


class InstallScript(unittest.TestCase):
    def test_each_machine_gets_its_archive(self):
        dist = release()
        cases = [(machine(*uname), [], f"tow-1.0.0-{platform}") for platform, uname in UNAME.items()] + [
            (machine("Darwin", "x86_64", has_apple_silicon=True), [], "tow-1.0.0-aarch64-macos"),
            (machine("Linux", "aarch64", glibc="2.36"), [], "tow-1.0.0-aarch64-linux"),
            (machine("Linux", "x86_64", glibc="2.31"), [], "tow-1.0.0-x86_64-linux"),
            (machine("Linux", "x86_64", glibc="2.34"), [], "towline-1.0.0-x86_64-linux"),
            (machine("Linux", "x86_64", glibc="2.34"), ["--client-only"], "tow-1.0.0-x86_64-linux")]
        for env, flags, archive in cases:
            install(dist, env, *flags)
            self.assertEqual(installed(env), archive)
        for uname, word in [(("MINGW64_NT-10.0", "x86_64"), "WSL2"), (("Linux", "riscv64"), "riscv64")]:
            refused = install(dist, machine(*uname), check=False)
            self.assertEqual((refused.returncode, word in refused.err), (1, True), refused.err)

    def test_an_upgrade_replaces_the_packages_and_a_damaged_one_changes_nothing(self):
        env = machine("Darwin", "arm64")
        install(release(), env)
        newer = release("1.1.0")
        archive = newer / "tow-1.1.0-aarch64-macos.tar.gz"
        whole, before = archive.read_bytes(), files(env)
        for damaged in [whole[:-1], whole + b"\0", (newer / "tow-1.1.0-x86_64-macos.tar.gz").read_bytes()]:
            archive.write_bytes(damaged)
            self.assertIn("SHA-256", install(newer, env, check=False).err)
            self.assertEqual((installed(env), files(env)), ("tow-1.0.0-aarch64-macos", before))
        archive.write_bytes(whole)
        install(newer, env)
        self.assertEqual(files(env), {"bin/tow", "share/towline/packages/towline-node_1.1.0.deb"})

    def test_tow_alone_is_not_installed_beside_servers(self):
        env = machine("Linux", "x86_64", glibc="2.36")
        install(release(), env)
        self.assertIn("--prefix", install(release("1.1.0"), env, "--client-only", check=False).err)
        self.assertEqual(installed(env), "towline-1.0.0-x86_64-linux")

    def test_a_piped_script_downloads_its_archive_unless_it_is_cut_short(self):
        dist, env = release(), machine("Linux", "aarch64")
        server = subprocess.Popen([PYTHON, "-m", "http.server", "--bind=127.0.0.1", "8123"], cwd=dist,
                                  stderr=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
        self.addCleanup(server.wait)
        self.addCleanup(server.kill)
        script = wait_for("the server", lambda: run("curl", "-s", "127.0.0.1:8123/install.sh", check=False).out)
        flags = ["-s", "--", "--from=http://127.0.0.1:8123/", "--prefix=~/.local"]
        lines = script.splitlines()
        for count in range(len(lines)):
            run("sh", *flags, input="\n".join(lines[:count]), env=env, check=False)
        self.assertEqual(files(env), set())
        for shell in ["dash", "bash"]:
            env = machine("Linux", "aarch64")
            run(shell, *flags, input=script, env=env)
            self.assertEqual(installed(env), "tow-1.0.0-aarch64-linux")

    def test_the_published_address_is_the_default(self):
        dist, env = release(), machine("Darwin", "x86_64")
        run(INSTALLERS, dist, "1.0.0", dist.as_uri())
        run("sh", input=(dist / "install.sh").read_text(), env=env, cwd="/")
        self.assertEqual(installed(env), "tow-1.0.0-x86_64-macos")
        for url in ["http://downloads.example", "https://downloads.example/$(id)"]:
            self.assertEqual(run(INSTALLERS, dist, "1.0.0", url, check=False).returncode, 1)


class Formula(unittest.TestCase):
    def test_each_platform_has_its_archive_and_checksum(self):
        dist, found = release(), {}
        for system, body in re.findall(r"(?ms)^  on_(\w+) do$(.*?)^  end", (dist / "tow.rb").read_text()):
            for processor, url, digest in re.findall(r'on_(\w+) do\s+url "(.*)"\s+sha256 "(.*)"', body):
                found[f"{'aarch64' if processor == 'arm' else 'x86_64'}-{system}"] = (url, digest)
        names = {platform: f"tow-1.0.0-{platform}.tar.gz" for platform in UNAME}
        self.assertEqual(found, {platform: (f"{URL}/{name}", hashlib.sha256((dist / name).read_bytes()).hexdigest())
                                 for platform, name in names.items()})
