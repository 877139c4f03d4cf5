"""Types the commands of a page of the manual into a terminal, and compares their output with the page's.

- In a `console` block, a line that starts with `$ ` is a command, and the lines after it are its output.
  A command must succeed, unless it ends with the comment `# fails`.
- Each line of that output must be a whole line of the real output, in the same order. `…` matches any
  text. Digests, times, durations, sizes and the widths of columns may differ.
- `brisk-otter` stands for the name of the first sandbox that `tow` names itself, also in commands.
- `exec_01k7m3v9x2q8r5t6w4y0z1b2c3` likewise stands for the ID of the newest command of `tow run -d`.
- Another block that starts with a comment such as `# app/Makefile` is written to that file.
- Any other block is not run.
"""
import contextlib
import os
import re
import select
import subprocess
import termios

import harness
from cluster_processes import CACHE
from clusters import CAPACITY
from harness import HERE, PATH, TIMEOUT, run, wait_for
from network import network, unique

DOCS = HERE.parents[1] / "docs"
NAME = "brisk-otter"
EXEC_ID = "exec_01k7m3v9x2q8r5t6w4y0z1b2c3"
VARYING = (r"\b[0-9a-f]{8,}\b|\b\d{4}-\d\d-\d\d\b|\d\d:\d\d:\d\d"
           r"|\b\d[\d.]* ?(?:ms|s|min|m|h|B|[KMGT]iB|[kMG]B)\b")
ESCAPES = r"\x1b(\[[0-?]*[ -/]*[@-~]|\].*?(\x07|\x1b\\))"
# These commands only look, at something that may take a moment. They are repeated until they match.
POLLED = ("curl ", "tow logs", "tow ls", "tow member ls", "tow node ls", "tow why")
USERS = {"me": 1500, "towline": 1501, "towline-control": 1502}
# Runs in new mount and PID namespaces, in the machine's folder. argv: the binaries, the user, and
# directories of tools, which go under /opt.
BOOT = """
mount --bind etc /etc; mount --bind home /home
mkdir -p local-bin; mount --bind /usr/local/bin local-bin; mount -t tmpfs -o mode=755 programs /usr/local/bin
if [ -e local-bin/node ]; then
  touch /usr/local/bin/node; mount --bind local-bin/node /usr/local/bin/node
  cp -P local-bin/npm local-bin/npx /usr/local/bin
fi
umount local-bin
for program in tow towline-control-plane towline-node-agent towline-node-helper towline-guest-agent-static; do
  touch /usr/local/bin/$program; mount --bind "$1/$program" /usr/local/bin/$program
done
uid=$2; shift 2
[ $# = 0 ] || mount -t tmpfs -o mode=755 tools /opt
for tool; do mkdir "/opt/${tool##*/}"; mount --bind "$tool" "/opt/${tool##*/}"; PATH=/opt/${tool##*/}/bin:$PATH; done
cd /home/me
exec setsid --ctty setpriv --reuid "$uid" --regid "$uid" --clear-groups --pdeathsig keep bash --norc --noediting +H -i
"""


def steps(text):
    """Yields each command with its expected lines, and each block that is not run with None."""
    for kind, block in re.findall(r"^```(\w*)\n(.*?)^```$", text, re.MULTILINE | re.DOTALL):
        if kind == "console":
            for command, output in re.findall(r"^\$ ((?:.*\\\n)*.*)\n((?:(?!\$ ).*\n)*)", block, re.MULTILINE):
                yield command, output.splitlines()
        elif named := re.match(r"(?:#|//) (\S+)\n", block):
            yield f"mkdir -p $(dirname {named[1]}) && cat >{named[1]} <<'END'\n{block}END", []
        else:
            yield block.strip(), None


def plain(line):
    """Returns a line without the parts that vary between runs, and with single spaces."""
    return " ".join(re.sub(VARYING, "0", line).split())


def missing_line(expected, output):
    """Returns the first of the expected lines that the output lacks."""
    # `lines` is an iterator, so each search continues after the last match. That checks the order too.
    lines = map(plain, output.splitlines())
    for line in filter(str.strip, expected):
        pattern = ".*".join(re.escape(part.strip()) for part in plain(line).split("…"))
        if line.strip() != "…" and not any(re.fullmatch(pattern, it) for it in lines):
            return line
    return None


class Machine(contextlib.AbstractContextManager):
    """A shell in a terminal, with the new home /home/me, a copy of /etc, and Towline in /usr/local/bin."""

    def __init__(self, user="me", tools=()):
        network()
        self.folder = harness.root / unique()
        self.home = self.folder / "home/me"
        for folder in [".cache/towline", ".config/towline", ".run"]:
            (self.home / folder).mkdir(parents=True)
        (self.home / ".config/towline/node-agent.toml").write_text(CAPACITY)
        run("cp", "-a", CACHE / "kernels", self.home / ".cache/towline")

        run("cp", "-a", "/etc", self.folder)
        with open(self.folder / "etc/passwd", "a") as users, open(self.folder / "etc/group", "a") as groups:
            users.writelines(f"{name}:x:{uid}:{uid}::/home/{name}:/bin/bash\n" for name, uid in USERS.items())
            groups.writelines(f"{name}:x:{uid}:\n" for name, uid in USERS.items())
        self.uid = USERS.get(user, 0)
        run("chown", "-R", f"{self.uid}:{self.uid}", self.home)

        # What to type at a prompt, by the end of the prompt.
        self.answers = {}
        self.terminal, far_end = os.openpty()
        termios.tcsetwinsize(far_end, (50, 200))
        os.fchown(far_end, self.uid, self.uid)
        env = {"HOME": "/home/me", "USER": user, "PATH": PATH, "LANG": "C.UTF-8", "TERM": "xterm", "PS1": "<status $?>",
               "PS2": "", "GIT_PAGER": "cat", "XDG_RUNTIME_DIR": "/home/me/.run",
               "TOWLINE_NO_PROGRESS": "1", "TOWLINE_ACCEL": "tcg", "TOWLINE_WARM": "off"}
        self.shell = subprocess.Popen(
            ["unshare", "--pid", "--kill-child", "--mount-proc", "sh", "-ec", BOOT, "sh", harness.binaries, str(self.uid),
             *tools],
            cwd=self.folder, env=env, stdin=far_end, stdout=far_end, stderr=far_end)
        os.close(far_end)

        self.read()
        self.prepare("stty -echo")

    def __exit__(self, *_):
        # The shell is the first process of its namespace, so all others end with it.
        os.close(self.terminal)
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.shell.wait(10)
        self.shell.kill()
        self.shell.wait()

    def read(self):
        """Waits for the shell's prompt, and returns the exit status and the text that stays on the screen."""
        output = b""
        while not (prompt := re.search(rb"<status (\d+)>", output)):
            assert select.select([self.terminal], [], [], TIMEOUT)[0], f"no prompt after {output}"
            output += os.read(self.terminal, 65536)
            for question, answer in self.answers.items():
                if output.endswith(question.encode()):
                    os.write(self.terminal, f"{answer}\n".encode())

        lines = re.split(r"\r*\n", output[:prompt.start()].decode(errors="replace"))
        return int(prompt[1]), "\n".join(re.sub(ESCAPES, "", line).rpartition("\r")[2] for line in lines)

    def type(self, command):
        os.write(self.terminal, f"{command}\n".encode())
        status, output = self.read()
        print(f"$ {command}\n{output}", end=f"[{status}]\n" if status else "", flush=True)
        return status, output

    def prepare(self, command):
        """Runs a command that the page does not show."""
        status, output = self.type(command)
        assert status == 0, output

    def give(self, source, path):
        """Copies a file or a directory into the home directory."""
        (self.home / path).parent.mkdir(parents=True, exist_ok=True)
        run("cp", "-rL", source, self.home / path)
        run("chown", "-R", f"{self.uid}:{self.uid}", self.home / path.split("/")[0])

    def follow(self, page, instead=None):
        """Runs a page. `instead` maps a block that is not run to a command or a function that has its effect."""
        instead = instead or {}
        problems = []
        # The page has examples of a sandbox's name and an exec id. These are the real ones, once they are known.
        name = None
        exec_id = EXEC_ID

        def problem(command, expected):
            nonlocal name, exec_id
            status, output = self.type(command.replace(NAME, name or NAME).replace(EXEC_ID, exec_id))
            if command.startswith("tow run -d") and (started := re.search(r"\bexec_\w+", output)):
                exec_id = started[0]
            if not name and (created := re.search(r"created sandbox ([a-z]+-[a-z]+)\b", output)):
                name = created[1]

            if bool(status) != command.endswith("# fails"):
                return f"`{command}` ended with {status}"
            line = missing_line(expected, output.replace(name or NAME, NAME).replace(exec_id, EXEC_ID))
            return line and f"`{command}` did not print `{line}`"

        for command, expected in steps((DOCS / page).read_text()):
            if expected is None:
                if callable(instead.get(command)):
                    instead[command]()
                elif command in instead:
                    self.prepare(instead[command])
            elif description := problem(command, expected):
                if command.startswith(POLLED):
                    with contextlib.suppress(AssertionError):
                        wait_for(command, lambda step=(command, expected): not problem(*step), 120)
                        continue
                problems.append(description)
        assert not problems, "\n".join(problems)
