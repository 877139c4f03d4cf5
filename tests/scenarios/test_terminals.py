"""Standard input and terminals have the same effect through `tow` as in a local run."""
import os
import shlex

from harness import PYTHON, TIMEOUT, long_only, run, wait_for
from test_messages import Case, Terminal

# Scripts in which `run` is either `env` or `tow run`.
INPUTS = [
    'seq 3 >list; while read -r n; do run echo "got $n"; done <list',
    'seq 3 | while read -r n; do run echo "got $n"; done',
    "printf 'run echo %s\\n' one two | bash",
    "seq 5 >list; { read -r n; run sh -c 'read n; echo got $n'; cat; } <list",
    "seq 5 | { run sh -c 'read n; echo got $n'; cat; }",
    "seq 500000 | { run sh -c 'read n; echo got $n'; cksum; }",
    "seq 500000 >list; { run sh -c 'exec <&-; sleep 0.2'; cksum; } <list",
    "seq 2000000 | { run md5sum; wc -c; }",
    "seq 500000 >list; { run md5sum; wc -c; } <list",
    "coproc run cat; for n in 1 2 3; do echo $n >&${COPROC[1]}; read -r m <&${COPROC[0]}; echo got $m; done",
]

POLICY = '[egress]\nallow = ["inside.example"]\n'

# Like `less`, it asks for single keys, and is sometimes busy when one arrives.
PAGER = """
import os, sys, time, tty
keys = os.open("/dev/tty", os.O_RDONLY)
tty.setcbreak(keys)
sys.stdin.readline()
print("paging", flush=True)
time.sleep(0.5)
print("keys:", os.read(keys, 100).decode(), flush=True)
"""


class Compared(Case):
    def setUp(self):
        super().setUp()
        self.write({".gitignore": "list\n"})
        self.tow("run", *self.client.flags(), "--", "true")
        self.runners = ["env", shlex.join(map(str, self.client.command("run", "--")))]

    def test_a_command_takes_only_the_input_that_it_reads(self):
        for script in INPUTS:
            scripts = [f'run() {{ {runner} "$@"; }}; export -f run; {script}' for runner in self.runners]
            local, towed = (run("bash", "-c", it, env=self.client.env, cwd=self.root).out for it in scripts)
            self.assertTrue(local, script)
            self.assertEqual(towed, local, script)

    def test_a_pipeline_shares_its_terminal(self):
        for runner in self.runners:
            pager = shlex.join([PYTHON, "-c", PAGER])
            terminal = Terminal(f"{runner} sh -c 'echo page; sleep 1' | {pager}", self.client, self.root)
            terminal.until("paging")
            terminal.type("jjkq")
            self.assertIn("keys: jjkq", terminal.screen())

            terminal = Terminal(f"{runner} sh -c 'echo ready; read n; echo got $n' | cat", self.client, self.root)
            terminal.until("ready")
            terminal.type("this\r")
            self.assertIn("got this", terminal.screen())

    def test_a_closed_terminal_hangs_the_command_up(self):
        for number, runner in enumerate(self.runners):
            script = f"trap 'echo hung up >result{number}; exit' HUP; echo ready; while :; do sleep 0.1; done"
            terminal = Terminal(f"exec {runner} sh -c {shlex.quote(script)}", self.client, self.root)
            terminal.until("ready")
            os.close(terminal.master)
            terminal.process.wait(TIMEOUT)
            self.assertEqual((self.root / f"result{number}").read_text(), "hung up\n")

    def test_a_closed_shell_ends_its_job_but_a_killed_tow_detaches(self):
        for is_closed in [True, False]:
            terminal = Terminal("exec " + shlex.join(map(str, self.client.command("shell"))), self.client, self.root)
            terminal.type("sh -c 'echo ready$((1 + 1)); exec sleep 901'\r")
            terminal.until("ready2")
            if not is_closed:
                terminal.process.terminate()
                terminal.process.wait(TIMEOUT)
            os.close(terminal.master)
            terminal.process.wait(TIMEOUT)

            commands = self.tow("top", "--commands").out
            self.assertEqual("running" in commands, not is_closed, commands)
            wait_for("the job", lambda: ("sleep 901" in self.tow("top").out) != is_closed)  # noqa: B023


class Unattended(Case):
    @long_only
    def test_an_abandoned_shell_does_not_prevent_sleep(self):
        self.tow("run", *self.client.flags(), "--idle=2s", "--", "true")
        terminal = Terminal("exec " + shlex.join(map(str, self.client.command("shell"))), self.client, self.root)
        self.addCleanup(os.close, terminal.master)
        terminal.type("echo ready$((1 + 1))\r")
        terminal.until("ready2")
        terminal.process.kill()
        terminal.process.wait(TIMEOUT)
        wait_for("the sleep", lambda: "asleep" in self.tow("ls").out)

    def test_a_script_learns_what_changes_its_outcome(self):
        (self.root / ".git/lfs/objects").mkdir(parents=True)
        self.assertIn("uses Git LFS", self.tow("run", *self.client.flags(), "--", "true").err)

        connect = "nc -w 1 outside.example 443"
        self.tow("run", "--new", *self.client.flags(), "--policy", self.client.policy(POLICY), "--", "true")
        self.assertRegex(self.tow("run", "--", "sh", "-c", f"{connect}; false", check=False).err, "blocked: .*outside.example")
        self.assertNotIn("blocked", self.tow("run", "--", "sh", "-c", f"{connect}; true").err)
