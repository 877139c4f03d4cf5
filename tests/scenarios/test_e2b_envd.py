"""E2B's commands and file operations are ordinary work of a sandbox's users."""
import functools
import re
import unittest

import clusters
import e2b_api
from harness import long_only, wait_for
from network import unique

cluster = functools.cache(e2b_api.Cluster)

FAILS = """
def fails(action, text):
    try:
        action()
    except SandboxException as error:
        assert text in str(error), error
    else:
        raise AssertionError(f"no error with {text}")
"""

FILES = FAILS + """
box.commands.run("ln -s /etc/passwd link")
fails(lambda: box.files.write("link", "taken"), "permission denied")
fails(lambda: box.files.make_dir("/top"), "permission denied")
box.files.write("/top/note", "text", user="root", metadata={"kind": "note"})
info = box.files.get_info("/top/note")
assert (info.owner, info.size, info.metadata) == ("root", 4, {"kind": "note"}), info
box.files.write("/dev/shm/mine", "moved")
assert box.files.rename("/dev/shm/mine", "mine").owner == "user" and box.files.read("/tmp/mine") == "moved"
watcher = box.files.watch_dir("/tmp")
box.commands.run("kill -9 -1")
fails(watcher.get_new_events, "killed in the sandbox")
"""


@long_only
class Envd(unittest.TestCase):
    def run_in_sandbox(self, script, isolation="process"):
        """Runs a script with a new sandbox in `box`, and returns the sandbox's name."""
        api, job = cluster(), unique()
        self.addCleanup(api.remove_all)
        metadata = {"towline.isolation": isolation, "job": job}
        api.python(f"box = Sandbox.create(metadata={metadata}, request_timeout=170)\n{script}")
        return api.tow("ls", "--names", f"--filter=metadata=job={job}").out

    def test_files_have_their_users_rights(self):
        self.run_in_sandbox(FILES)

    def test_tow_sees_and_attaches_to_commands(self):
        script = 'box.commands.run("echo early; read word; echo $word; exit 5", background=True, stdin=True, timeout=0)'
        api, name = cluster(), self.run_in_sandbox(script)
        events = lambda text: [line for line in api.tow("events", name).out.splitlines() if text in line]
        wait_for("the start", lambda: events("command by the E2B API as user: /bin/bash -l -c 'echo early"))
        [exec_id] = re.findall(r"\(detached\), (exec_\w+)", api.tow("why", name).out)
        attached = api.tow("attach", name, "--exec", exec_id, input="late\n", check=False)
        self.assertEqual((attached.returncode, attached.out), (5, "early\nlate"), attached.err)
        wait_for("the exit", lambda: events("command as user exited with 5"))
        self.assertEqual(api.tow("logs", name).out, "early\nlate")
        api.tow("stop", name)
        self.assertEqual(api.tow("logs", name).out, "early\nlate")

    def test_an_image_without_bash_has_files_but_no_commands(self):
        cluster().tow("image", "import", clusters.image(), "no-bash")
        cluster().python(FAILS + """
box = Sandbox.create("no-bash")
box.files.write("/note", "text")
fails(lambda: box.commands.run("true"), "use an image that has bash")
box.kill()
""")

    def test_input_and_polling_watchers_survive_hibernation_in_a_microvm(self):
        self.run_in_sandbox(FILES + """
watcher = box.files.watch_dir("/tmp")
reader = box.commands.run("cat > copy", background=True, stdin=True, timeout=0)
box.pause()
box.connect(request_timeout=170)
reader = box.commands.connect(reader.pid)
box.commands.send_stdin(reader.pid, "after")
box.commands.close_stdin(reader.pid)
reader.wait()
assert box.files.read("copy") == "after"
assert ("copy", FilesystemEventType.WRITE) in [(it.name, it.type) for it in watcher.get_new_events()]
""", "vm")
