"""The namespaces, temporary directory and processes of one run."""
import collections
import contextlib
import ctypes
import os
import shutil
import signal
import subprocess
import tempfile
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
PYTHON = "/usr/bin/python3"
PATH = "/usr/sbin:/usr/bin:/sbin:/bin:/usr/local/bin"
# These come from the caller's PATH, where the setup has checked the version. /usr/bin may have an older one.
NODE = Path(shutil.which("node") or "node").resolve()
NPM = Path(shutil.which("npm") or "npm").resolve()
NPX = Path(shutil.which("npx") or "npx").resolve()
LONG = os.environ.get("TOWLINE_LONG") == "1"
TIMEOUT = 180 * int(os.environ.get("TOWLINE_TEST_PATIENCE", "1"))
CLONE_NEWNS = 0x20000
CLONE_NEWNET = 0x40000000

# Set by `session`: the folder of the binaries, the temporary directory, and its clean-up actions.
binaries = root = cleanup = None
# The users of the clusters that modules share.
clients: list = []
# What the tests have counted, by its name in the plural. The run prints it.
counts: collections.Counter[str] = collections.Counter()


@contextlib.contextmanager
def session(folder):
    """Moves this process into new namespaces, and removes all that it started at the end."""
    global binaries, root, cleanup
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET | CLONE_NEWNS) != 0:
        raise OSError(ctypes.get_errno(), "could not create namespaces, which needs root")
    os.environ["PATH"] = PATH

    # SIGTERM raises `KeyboardInterrupt` like Ctrl-C, so that the clean-up actions run.
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    run("mount", "--make-rprivate", "/")
    run("ip", "link", "set", "lo", "up")

    binaries = Path(folder).resolve()
    root = Path(tempfile.mkdtemp(prefix="tow-", dir="/tmp"))
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(shutil.rmtree, root, ignore_errors=True)
        cleanup.callback(kill_all)
        yield


def long_only(test):
    """Leaves a test or a class out of the short form."""
    test.is_long_only = True
    return test


def run(*command, check=True, input=b"", timeout=None, **options):
    """Runs a command to its end. Its output is in `out` and `err`, as text."""
    command = [str(word) for word in command]
    input = input.encode() if isinstance(input, str) else input

    done = subprocess.run(command, input=input, capture_output=True, check=False, timeout=timeout or TIMEOUT, **options)
    done.out = done.stdout.decode(errors="replace").rstrip("\n")
    done.err = done.stderr.decode(errors="replace")

    if check and done.returncode:
        abridged = [word[:200] for word in command]
        raise AssertionError(f"{abridged} ended with {done.returncode}\n{done.out}\n{done.err}")
    return done


def wait_for(what, probe, timeout=60):
    """Polls until `probe` returns a true value, and returns it."""
    deadline = time.monotonic() + timeout * TIMEOUT / 180
    while True:
        began = time.monotonic()
        if result := probe():
            return result
        assert time.monotonic() < deadline, f"waited {timeout} s for {what}"

        # Pause for three times as long as the probe took, so that a costly probe leaves the CPU to the product.
        time.sleep(min(0.4, max(0.02, 3 * (time.monotonic() - began))))


def processes(folder):
    """Returns the command line of each process that names `folder`, by process id."""
    commands = {}
    for entry in Path("/proc").glob("[0-9]*"):
        # A process can end while it is read.
        with contextlib.suppress(OSError):
            command = (entry / "cmdline").read_bytes()
            names = command + (entry / "environ").read_bytes() + bytes((entry / "cwd").readlink())
            if command and bytes(folder) in names and int(entry.name) != os.getpid():
                commands[int(entry.name)] = command.replace(b"\0", b" ").decode(errors="replace")
    return commands


def kill_all():
    """Kills the processes of this run, again and again, since one may start another meanwhile."""
    def none_left():
        survivors = processes(root)
        for pid in survivors:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return not survivors

    wait_for("all processes to end", none_left)


def log_tails():
    """Returns the end of each log of this run."""
    def tail(path):
        return path.read_bytes()[-3000:].decode(errors="replace")

    # Unlike `rglob`, `os.walk` survives the broken links and the long paths that some tests leave.
    logs = [Path(folder, name) for folder, _, names in os.walk(root) for name in names if name.endswith(".log")]
    return "\n".join(f"--- {path}\n{tail(path)}" for path in sorted(logs) if os.path.isfile(path))
