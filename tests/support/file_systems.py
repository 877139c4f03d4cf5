"""Mounts an empty file system that ignores case. Needs root.

    file_systems.py folding|ntfs|exfat

Prints the mount point, and unmounts it when standard input closes. `folding` is a FUSE file system
that behaves like APFS: it keeps a name's spelling, finds it in any case or Unicode normalisation, and
refuses a name that is not UTF-8. `ntfs` lists every name in lower case. `exfat` has no modes or links.
"""
import contextlib
import errno
import os
import subprocess
import sys
import tempfile
import threading
import unicodedata
from collections.abc import Callable, Iterator
from pathlib import Path

import fusepy

# The special values of utimensat(2).
UTIME_NOW = (1 << 30) - 1
UTIME_OMIT = (1 << 30) - 2
DISK_BYTES = 512 << 20


def fold(name: bytes) -> str:
    """Returns the form that Unicode's canonical caseless matching compares."""
    try:
        return unicodedata.normalize("NFD", unicodedata.normalize("NFD", name.decode()).casefold())
    except UnicodeDecodeError:
        raise fusepy.FuseOSError(errno.EILSEQ) from None


class Folding(fusepy.Operations):
    """Stores its files in another directory. Paths arrive as Latin-1, which has every byte."""

    use_ns = True
    flag_utime_omit_ok = 1

    def __init__(self, backing: Path, on_mount: Callable[[], None]) -> None:
        self.backing = bytes(backing)
        self.on_mount = on_mount

    def stored(self, path: str) -> bytes:
        """Returns the backing path, with each existing name in its stored spelling."""
        found = self.backing
        for name in filter(None, path.encode("latin-1").split(b"/")):
            folded = fold(name)
            found = os.path.join(found, next((other for other in os.listdir(found) if fold(other) == folded), name))
        return found

    def init(self, path: str) -> None:
        self.on_mount()

    def getattr(self, path: str, fh: int | None = None) -> dict[str, int]:
        found = os.fstat(fh) if fh else os.lstat(self.stored(path))
        fields = {name: getattr(found, name) for name in ["st_ino", "st_mode", "st_nlink", "st_size"]}
        return fields | {"st_mtime": found.st_mtime_ns, "st_ctime": found.st_ctime_ns}

    def readdir(self, path: str, fh: int) -> list[tuple[str, dict[str, int], int]]:
        entries = os.scandir(self.stored(path))
        return [(entry.name.decode("latin-1"), {"st_ino": entry.inode()}, 0) for entry in entries]

    def statfs(self, path: str) -> dict[str, int]:
        found = os.statvfs(self.backing)
        return {name: getattr(found, name) for name in ["f_bsize", "f_frsize", "f_bavail", "f_namemax"]}

    def rename(self, old: str, new: str) -> None:
        source = self.stored(old)
        target = self.stored(new)
        if source == target:
            target = os.path.join(os.path.dirname(target), os.path.basename(new).encode("latin-1"))
        os.rename(source, target)

    def utimens(self, path: str, times: tuple[int, int] | None = None) -> None:
        if times is None or times[1] == UTIME_NOW:
            os.utime(self.stored(path), follow_symlinks=False)
        elif times[1] != UTIME_OMIT:
            os.utime(self.stored(path), ns=(0, times[1]), follow_symlinks=False)

    def create(self, path: str, mode: int) -> int:
        return os.open(self.stored(path), os.O_RDWR | os.O_CREAT | os.O_EXCL, mode)

    def open(self, path: str, flags: int) -> int:
        return os.open(self.stored(path), flags)

    def release(self, path: str, fh: int) -> None:
        os.close(fh)

    def read(self, path: str, size: int, offset: int, fh: int) -> bytes:
        return os.pread(fh, size, offset)

    def write(self, path: str, data: bytes, offset: int, fh: int) -> int:
        return os.pwrite(fh, data, offset)

    def truncate(self, path: str, length: int, fh: int | None = None) -> None:
        os.truncate(fh or self.stored(path), length)

    def chmod(self, path: str, mode: int) -> None:
        os.chmod(self.stored(path), mode)

    def mkdir(self, path: str, mode: int) -> None:
        os.mkdir(self.stored(path), mode)

    def rmdir(self, path: str) -> None:
        os.rmdir(self.stored(path))

    def unlink(self, path: str) -> None:
        os.unlink(self.stored(path))

    def link(self, new: str, old: str) -> None:
        os.link(self.stored(old), self.stored(new), follow_symlinks=False)

    def symlink(self, path: str, target: str) -> None:
        os.symlink(target.encode("latin-1"), self.stored(path))

    def readlink(self, path: str) -> str:
        return os.readlink(self.stored(path)).decode("latin-1")


def run(*words: str | Path) -> str:
    done = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"{words[0]} failed: {done.stderr}")
    return done.stdout.strip()


@contextlib.contextmanager
def loop_device(disk: Path) -> Iterator[str]:
    device = run("losetup", "--find", "--show", disk)
    try:
        yield device
    finally:
        run("losetup", "--detach", device)


def announce_and_wait(mount_point: Path) -> None:
    try:
        print(mount_point, flush=True)
        sys.stdin.read()
    finally:
        run("umount", "--lazy", mount_point)
        # This also detaches the copies in mount namespaces that other tests have made since.
        mount_point.rmdir()


def serve_folding(backing: Path, mount_point: Path) -> None:
    backing.mkdir()
    waiter = threading.Thread(target=announce_and_wait, args=[mount_point])
    # The kernel must cache nothing, because it does not know which spellings are one file.
    fusepy.FUSE(Folding(backing, waiter.start), str(mount_point), encoding="latin-1", foreground=True,
                nothreads=True, use_ino=True, hard_remove=True, big_writes=True, entry_timeout=0, attr_timeout=0)
    waiter.join()


def serve_disk(kind: str, disk: Path, mount_point: Path) -> None:
    with disk.open("wb") as file:
        file.truncate(DISK_BYTES)
    with loop_device(disk) as device:
        if kind == "ntfs":
            run("mkntfs", "--quick", device)
            run("lowntfs-3g", "-o", "ignore_case,permissions", device, mount_point)
        else:
            run("mkfs.exfat", device)
            run("mount.exfat-fuse", device, mount_point)
        announce_and_wait(mount_point)


def main(kind: str) -> None:
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    with tempfile.TemporaryDirectory(prefix=f"towline-{kind}-") as scratch:
        mount_point = Path(scratch, "mount")
        mount_point.mkdir()
        if kind == "folding":
            serve_folding(Path(scratch, "backing"), mount_point)
        else:
            serve_disk(kind, Path(scratch, "disk"), mount_point)


if __name__ == "__main__":
    main(sys.argv[1])
