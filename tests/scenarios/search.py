"""Searches of files and processes for a text, also in base64 and hexadecimal."""
import base64
import contextlib
import gzip
import os
from pathlib import Path

PIECE, OVERLAP = 16 << 20, 1024


def spellings(text):
    raw = text.encode()
    return [raw, raw.hex().encode(), *(base64.b64encode(raw[skip:])[:-4] for skip in range(3))]


def pieces(descriptor, start, end):
    for at in range(start, end, PIECE):
        yield os.pread(descriptor, min(PIECE + OVERLAP, end - at), at)


def file_content(path):
    """Yields a file's data without its holes, and the content of a gzip file."""
    # A file may vanish, and seeking past the last data fails.
    with contextlib.suppress(FileNotFoundError), open(path, "rb") as file:
        if file.read(3) == b"\x1f\x8b\x08":
            yield gzip.decompress(path.read_bytes())
        end = 0
        while True:
            try:
                start = os.lseek(file.fileno(), end, os.SEEK_DATA)
            except OSError:
                return
            end = os.lseek(file.fileno(), start, os.SEEK_HOLE)
            yield from pieces(file.fileno(), start, end)


def files_with(text, top):
    paths = [Path(folder, name) for folder, _, names in os.walk(top) for name in names] or [top]
    files = [path for path in paths if path.is_file() and not path.is_symlink()]
    return [path for path in files if holds(text, file_content(path))]


def memory(pid):
    """Yields the writable memory of a process, which for a VMM includes its guest's."""
    with open(f"/proc/{pid}/mem", "rb") as file:
        for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
            span, permissions = line.split()[:2]
            if permissions.startswith("rw-"):
                # A mapping may vanish, or belong to a device.
                with contextlib.suppress(OSError):
                    yield from pieces(file.fileno(), *(int(it, 16) for it in span.split("-")))


def holds(text, content):
    wanted = spellings(text)
    return any(spelling in piece for piece in content for spelling in wanted)
