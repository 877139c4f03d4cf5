"""The release files of other platforms, which tests/system/install/platform.sh has built."""
import functools
import hashlib
import os
import re
import struct
import tarfile
import unittest
from pathlib import Path

import harness
from clusters import Client, fleet
from harness import long_only, run, wait_for
from network import network, unique
from projects import Project
from releases import UNAME, install, machine

# Lets a command and its children run arm64 programs. The rule ends with their user namespace.
RULE = r":arm64:M::\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0\x02\0\xb7\0::/usr/bin/qemu-aarch64:".replace(r"\0", r"\x00")
EMULATED = ["unshare", "--map-root-user", "--mount", "sh", "-ec",
            'mount -t binfmt_misc none /proc/sys/fs/binfmt_misc; printf %s "$0" >/proc/sys/fs/binfmt_misc/register; exec "$@"',
            RULE]


def dist(platform):
    """Returns the directory of the release files. TOWLINE_DIST names that of `make dist` instead."""
    return Path(os.environ.get("TOWLINE_DIST") or harness.HERE.parents[1] / "target/install" / platform).resolve()


def programs(platform):
    """Returns the contents of `tow` and of the provider, by their paths in their archives."""
    found = {}
    for pattern, name in [(f"tow-*-{platform}.tar.gz", "/bin/tow"), (f"terraform-*-{platform}.tar.xz", "/terraform-provider")]:
        [path] = dist(platform).glob(pattern)
        with tarfile.open(path) as archive:
            [entry] = [entry for entry in archive if entry.isfile() and name in entry.name]
            found[entry.name] = archive.extractfile(entry).read()
    return found


def load_commands(program):
    """Yields the type and the bytes of each load command of a Mach-O file."""
    offset = 32
    for _ in range(struct.unpack_from("<I", program, 16)[0]):
        kind, size = struct.unpack_from("<II", program, offset)
        yield kind, program[offset:offset + size]
        offset += size


class Macos:
    """Checks what macOS checks before it starts a program."""
    LOAD_DYLIB, CODE_SIGNATURE, BUILD_VERSION, TWO_LEVEL = 0xC, 0x1D, 0x32, 0x80

    def test_the_programs_need_only_macos_12(self):
        found = programs(self.platform)
        self.assertTrue(any(f"/{self.terraform}/" in path for path in found), list(found))
        for program in found.values():
            magic, processor, *_, flags = struct.unpack_from("<7I", program)
            self.assertEqual((magic, processor, flags & self.TWO_LEVEL), (0xFEEDFACF, self.processor, self.TWO_LEVEL))
            commands = list(load_commands(program))
            self.assertEqual(struct.unpack_from("<I", dict(commands)[self.BUILD_VERSION], 12), (12 << 16,))
            libraries = [command[24:].rstrip(b"\0").decode() for kind, command in commands if kind == self.LOAD_DYLIB]
            self.assertIn("/usr/lib/libSystem.B.dylib", libraries)
            for library in libraries:
                self.assertRegex(library, "^/usr/lib/|^/System/Library/Frameworks/")

    def test_the_formula_is_ruby(self):
        self.assertEqual(run("ruby", "-wc", dist(self.platform) / "tow.rb").out, "Syntax OK")


@long_only
class MacosOnIntel(Macos, unittest.TestCase):
    platform, terraform, processor = "x86_64-macos", "darwin_amd64", 0x01000007


@long_only
class MacosOnArm(Macos, unittest.TestCase):
    platform, terraform, processor = "aarch64-macos", "darwin_arm64", 0x0100000C

    def test_the_signatures_cover_every_page(self):
        """Apple's processors kill a program whose signature is missing, or was made before it was stripped."""
        for program in programs(self.platform).values():
            start, _ = struct.unpack_from("<II", dict(load_commands(program))[self.CODE_SIGNATURE], 8)
            directory = start + struct.unpack_from(">I", program, start + 16)[0]
            magic, _, _, _, hashes, _, _, count, limit, size, _, _, shift = struct.unpack_from(">9I4B", program, directory)
            self.assertEqual((magic, limit, size), (0xFADE0C02, start, 32))
            pages = [program[offset:min(offset + (1 << shift), limit)] for offset in range(0, limit, 1 << shift)]
            expected = b"".join(hashlib.sha256(page).digest() for page in pages)
            self.assertTrue(program[directory + hashes:][:count * size] == expected)


class Laptop(Client):
    """A user of the fleet, with the `tow` that the install script chose for a platform."""

    def __init__(self, platform, prefix):
        super().__init__(unique(), [*network().far, *prefix])
        env = machine(*UNAME[platform])
        install(dist(platform), env, prefix=prefix)
        self.program = Path(env["HOME"], ".local/bin/tow")
        fleet().log_in(self, unique(), "--project", unique())

    def command(self, *words):
        return [*self.prefix, self.program, *map(str, words)]


@functools.cache
def laptop(platform):
    return Laptop(platform, EMULATED if platform.startswith("aarch64") else [])


class Linux:
    not_emulated = frozenset()

    def test_the_programs_are_static(self):
        for path, program in programs(self.platform).items():
            (file := harness.root / unique()).write_bytes(program)
            headers = run("readelf", "--file-header", "--program-headers", "--dynamic", file).out
            self.assertRegex(headers, rf"Machine: .*{self.processor}", path)
            self.assertNotRegex(headers, "INTERP|NEEDED", path)

    def test_the_self_test_passes(self):
        report = laptop(self.platform).tow("doctor", "--self-test", check=False).out
        self.assertRegex(report, "(?m)^ok +watcher")
        self.assertLessEqual(set(re.findall("(?m)^FAILED (.*?):", report)), self.not_emulated, report)

    def test_a_synced_command_serves_a_port(self):
        client = laptop(self.platform)
        project = Project({"site/index.html": "from the laptop"}, client)
        script = "uname -m >machine; trap 'echo stopped >last; exit 7' TERM; httpd -f -p 8080 -h site & wait"
        server = project.start("run", *client.flags(), "-p", "18080:8080", "--", "sh", "-c", script)
        page = lambda: run(*network().far, "curl", "-s", "-m", "10", "127.0.0.1:18080", check=False).out
        wait_for("the page", lambda: page() == "from the laptop", 180)
        project.write({"site/index.html": "edited"})
        wait_for("the edit", lambda: page() == "edited")
        server.terminate()
        self.assertEqual(server.wait(harness.TIMEOUT), 7)
        self.assertEqual((project.read("machine"), project.read("last")), ("x86_64\n", "stopped\n"))

    def test_a_cluster_on_this_machine_is_refused_with_the_remedy(self):
        newcomer = Client(unique())
        for words in [["up", "--detach"], ["run", "--", "true"]]:
            refused = run(*laptop(self.platform).command(*words), env=newcomer.env, cwd=newcomer.root / "work", check=False)
            self.assertNotEqual(refused.returncode, 0)
            self.assertIn("tow up --host", refused.err)


@long_only
class LinuxOnIntel(Linux, unittest.TestCase):
    platform, processor = "x86_64-linux", "X86-64"


@long_only
class LinuxOnArm(Linux, unittest.TestCase):
    platform, processor = "aarch64-linux", "AArch64"
    # QEMU 7.2 lacks the ioctl TCGETS2. It also lacks openat2, so `tow` falls back to the portable calls.
    not_emulated = frozenset({"terminal"})

    def test_the_laptops_system_is_not_exported_to_the_node(self):
        client = laptop(self.platform)
        refused = Project({}, client).tow("run", *client.flags(image="local"), "--", "true", check=False)
        self.assertNotEqual(refused.returncode, 0)
        self.assertRegex(refused.err, "arm64|aarch64")
