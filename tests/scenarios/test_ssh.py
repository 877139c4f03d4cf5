"""OpenSSH's ssh, scp and sftp, and rsync, reach sandboxes that have no SSH server."""
import fcntl
import functools
import itertools
import json
import os
import pty
import re
import select
import signal
import socket
import struct
import subprocess
import termios
import unittest

import harness
import images
from clusters import Client, Sandbox, embedded
from harness import long_only, run, wait_for
from network import unique
from projects import Project


@functools.cache
def laptop():
    client = embedded()
    users = "root:x:0:0::/root:/bin/sh\nada:x:1000:1000::/tmp:/bin/sh\n"
    image = images.build("ssh", ["/usr/bin/rsync"], files={"/etc/passwd": users, "/root/.profile": ""})
    client.tow("image", "import", image, "ssh:1")
    client.tow("ssh-config")
    return client


def command(program, *words):
    # OpenSSH takes the path of its configuration from the account database, not from HOME.
    return [program, "-F", str(laptop().root / "home/.ssh/config"), *map(str, words)]


def openssh(program, *words, **options):
    return run(*command(program, *words), env=laptop().env, cwd=laptop().root / "work", **options)


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


class Connected(unittest.TestCase):
    """Tests that share a sandbox with a synced folder."""

    isolation = "process"

    @classmethod
    def setUpClass(cls):
        name = unique()
        cls.folder, cls.host, cls.sandbox = laptop().root / "work" / name, f"{name}.tow", Sandbox(laptop(), name)
        cls.folder.mkdir()
        policy = laptop().policy('[egress]\nallow = ["www.corp.example"]')
        flags = laptop().flags("ssh:1", cls.isolation)
        laptop().tow("create", "--name", name, "--policy", policy, *flags, cwd=cls.folder)
        cls.addClassCleanup(cls.sandbox.remove)

    def ssh(self, script, *flags, **options):
        return openssh("ssh", *flags, self.host, script, **options)

    def start(self, *words, **options):
        process = self.enterContext(subprocess.Popen(command("ssh", *words), env=laptop().env, **options))
        self.addCleanup(process.terminate)
        return process

    def scratch(self):
        folder = harness.root / unique()
        folder.mkdir()
        return folder


class Sessions(Connected):
    def test_a_command_has_its_streams_status_environment_and_synced_files(self):
        (self.folder / "in").write_text("fresh")
        data = os.urandom(5 << 20)
        script = f"cat; echo $PWD $COLOUR >&2; cd {self.folder}; cp in out; exit 7"
        done = self.ssh(script, "-o", "SetEnv=COLOUR=red", input=data, check=False)
        self.assertEqual((done.returncode, done.err), (7, "/root red\n"))
        self.assertTrue(done.stdout == data)
        self.assertEqual((self.folder / "out").read_text(), "fresh")

    def test_a_terminal_is_resized_interrupted_and_hung_up(self):
        ours, theirs = pty.openpty()
        self.addCleanup(os.close, ours)
        resize = lambda rows, columns: fcntl.ioctl(ours, termios.TIOCSWINSZ, struct.pack("4H", rows, columns, 0, 0))
        resize(31, 111)
        ssh = self.start(self.host, stdin=theirs, stdout=theirs, stderr=theirs)
        os.close(theirs)
        screen = bytearray()

        def expect(typed, text):
            os.write(ours, typed.encode())
            read = lambda: select.select([ours], [], [], 0.1)[0] and screen.extend(os.read(ours, 4096))
            wait_for(f"{text!r} on the terminal", lambda: read() or text.encode() in screen)

        expect("echo $PWD $(stty size)\n", f"{self.folder} 31 111")
        resize(40, 120)
        ssh.send_signal(signal.SIGWINCH)
        expect("until stty size | grep ^40; do :; done\n", "40 120")
        expect("sh -c 'echo $((6*7))x; exec sleep 901'\n", "42x")
        expect("\x03", "^C")
        expect("sh -c 'echo $((6*8))x; exec sleep 902'\n", "48x")
        ssh.terminate()
        wait_for("the hangup", lambda: "sleep 90" not in self.sandbox.sh("ps -o args"))

    def test_files_are_copied_with_their_attributes(self):
        here, there = self.scratch(), f"/tmp/{unique()}"
        (here / "tree/deep").mkdir(parents=True)
        data, file = os.urandom(3 << 20), here / "tree/deep/a b é"
        file.write_bytes(data)
        file.chmod(0o751)
        os.utime(file, (1e9, 1e9))
        openssh("scp", "-rp", here / "tree", f"{self.host}:{there}")
        openssh("sftp", "-b-", self.host, input=f"get -rp {there} {here}/sftp")
        rsync = ["rsync", "-a", "-e", " ".join(command("ssh")), f"{self.host}:{there}/", here / "rsync"]
        run(*rsync, env=laptop().env)
        for copy in [here / name / "deep/a b é" for name in ["sftp", "rsync"]]:
            self.assertTrue(copy.read_bytes() == data)
            self.assertEqual((copy.stat().st_mode & 0o777, copy.stat().st_mtime), (0o751, 1e9))

    def test_sftp_acts_as_the_user(self):
        batch = """pwd\nmkdir d\nput /etc/hostname d/a\nrename d/a d/b\nln -s b d/l\nln d/b d/h\nchmod 600 d/b
            ls -l d\ndf\nrm d/l\n-put /etc/hostname /root/no\n-get missing"""
        done = openssh("sftp", "-b-", f"ada@{self.host}", input=batch)
        self.assertIn("working directory: /tmp", done.out)
        self.assertRegex(done.out, r"(?m)^l.* 1000 .* (d/)?l$")
        self.assertRegex(done.err, "(?s)Permission denied.*not found")
        self.assertEqual(self.sandbox.sh("stat -c '%u %a %h' /tmp/d/*"), "1000 600 2\n1000 600 2")

    def test_ports_are_forwarded_in_both_directions_under_the_policy(self):
        server, port = self.enterContext(socket.create_server(("127.0.0.1", 0))), free_port()
        server.settimeout(harness.TIMEOUT)
        # The connection enters the sandbox by -L, and leaves it by -R.
        flags = ["-R", f"4000:127.0.0.1:{server.getsockname()[1]}", "-L", f"{port}:localhost:4000"]
        socks = free_port()
        ssh = self.start(*flags, "-D", socks, self.host, "echo up; cat", stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.assertEqual(ssh.stdout.readline(), b"up\n")
        with socket.create_connection(("127.0.0.1", port), harness.TIMEOUT) as client, server.accept()[0] as served:
            served.sendall(b"greeting")
            served.shutdown(socket.SHUT_WR)
            self.assertEqual(client.recv(99, socket.MSG_WAITALL) + client.recv(99), b"greeting")
            client.sendall(b"after the other side's end")
            client.shutdown(socket.SHUT_WR)
            self.assertEqual(served.recv(99, socket.MSG_WAITALL), b"after the other side's end")
        curl = lambda host: run("curl", "-s", "-x", f"socks5h://127.0.0.1:{socks}", f"https://{host}/", check=False).out
        self.assertEqual([curl("www.corp.example"), curl("outside.example")], ["hello", ""])
        self.sandbox.blocked("outside.example")
        self.assertIn("Connection refused", openssh("ssh", "-W", "localhost:1", self.host, check=False).err)

    def test_failures_are_explained(self):
        for host, text in [("nothing.tow", "no sandbox"), (f"nobody-here@{self.host}", "nobody-here")]:
            done = openssh("ssh", host, "true", check=False)
            self.assertEqual(done.returncode, 255)
            self.assertRegex(done.err, f"error: .*{text}")
        self.assertIn("rtype exit-signal", self.ssh("kill -TERM $$", "-v", check=False).err)


SHELLS = {"root": "/usr/bin/bash", "bash": "/usr/bin/bash", "dash": "/usr/bin/dash", "ash": "/bin/ash", "empty": "",
          "homeless": "/usr/bin/bash", "nologin": "/usr/sbin/nologin", "false": "/bin/false", "missing": "/bin/zsh",
          "folder": "/etc"}
STARTUP_FILES = ["/etc/profile.d/z.sh", "/etc/bash.bashrc", "/home/.profile", "/home/.bash_profile", "/home/.bashrc"]


@functools.cache
def login_image(*more_programs):
    """Returns an image with accounts without passwords, and start-up files that name themselves."""
    accounts = [f"{name}::{1000 + at if at else 0}:0::{'/gone' if name == 'homeless' else '/home'}:{shell}\n"
                for at, (name, shell) in enumerate(SHELLS.items())]
    files = {path: f'export READ="$READ {path}"\n' for path in STARTUP_FILES} | {
        "/etc/passwd": "".join(accounts) + "sshd:x:99:99::/:/bin/false\n",
        "/etc/group": "root:x:0:\ntty:x:5:\n",
        "/etc/profile": 'PATH=/bin:/profile; for file in /etc/profile.d/*.sh; do . "$file"; done\n',
        "/etc/ssh/sshd_config": "HostKey /tmp/key\nPermitEmptyPasswords yes\nPermitRootLogin yes\nPrintLastLog no\n",
        "/run/sshd/.keep": ""}
    programs = ["/usr/bin/bash", "/usr/bin/dash", "/usr/sbin/nologin", *more_programs]
    config = {"Env": ["PATH=/bin:/usr/bin:/image", "SHELL=/image", "HOME=/tmp", "USER=image"]}
    name = unique()
    laptop().tow("image", "import", images.build(name, programs, files=files, config=config), f"{name}:1")
    return f"{name}:1"


class Logins(unittest.TestCase):
    def create(self, *flags, programs=()):
        box = laptop().create(*flags, image=login_image(*programs))
        self.addCleanup(box.remove)
        return box

    @long_only
    def test_a_login_is_the_same_as_under_sshd(self):
        box = self.create(programs=["/usr/sbin/sshd", "/usr/bin/ssh-keygen"])
        box.sh("ssh-keygen -q -N '' -t ed25519 -f /tmp/key")
        proxy = " ".join(map(str, laptop().command("exec", "--no-sync", box.name, "--", "/usr/sbin/sshd", "-i")))
        sshd = ["-o", f"ProxyCommand={proxy}", "-o", "StrictHostKeyChecking=no", "-o", "UserKnownHostsFile=/dev/null",
                "-o", "BatchMode=yes"]
        # The terminal echoes the script, but not its first two characters in a row.
        script = ('''echo "<""<$0|$SHELL|$HOME|$USER|$LOGNAME|$READ|${SSH_CLIENT:+c}${SSH_CONNECTION:+c}|'''
                  '''$([ "$SSH_TTY" = "$(tty)" ] && echo tty)|$([ -t 0 ] || pwd)>"; exit 7\n''')

        def seen(*words, input):
            done = openssh("ssh", *words, input=input, check=False)
            return done.returncode, re.findall("<<.*>|This account.*available", done.out)

        for user in SHELLS:
            for terminal, is_command in itertools.product(["-T", "-tt"], [False, True]):
                words, typed = ([script], "") if is_command else ([], script)
                with self.subTest(user=user, terminal=terminal, is_command=is_command):
                    theirs = seen(terminal, *sshd, f"{user}@sshd", *words, input=typed)
                    self.assertEqual(seen(terminal, f"{user}@{box.name}.tow", *words, input=typed), theirs)
                    expected = {"nologin": 1, "false": 1, "missing": 255, "folder": 255}.get(user, 7)
                    self.assertEqual((theirs[0], len(theirs[1])), (expected, int(expected == 7 or user == "nologin")))
        self.assertIn("/bin/zsh, is missing", openssh("ssh", f"missing@{box.name}.tow", check=False).err)
        self.assertIn("directory: /home", openssh("sftp", "-b-", f"bash@{box.name}.tow", input="pwd").out)

    def test_the_profile_keeps_the_sandbox_s_path_and_leaves_no_change(self):
        box = self.create()
        for user in ["bash", "dash", "ash"]:
            done = openssh("ssh", "-T", f"{user}@{box.name}.tow", input="echo $PATH; env | grep -ic towline_; true")
            self.assertEqual(done.out, "/bin:/usr/bin:/image:/profile\n0")
        self.assertEqual(laptop().json("diff", box.name), [])

    def test_the_sandbox_s_own_user_logs_in_without_a_usable_shell(self):
        box = self.create()
        for shell in ["/usr/sbin/nologin", "/bin/false", "/bin/zsh"]:
            box.sh(f"echo root:x:0:0::/home:{shell} >/etc/passwd")
            self.assertEqual(openssh("ssh", f"{box.name}.tow", "echo $SHELL $HOME $PWD").out, "/bin/sh /tmp /tmp")

    def test_the_variables_are_those_of_tow_shell_wherever_ssh_starts(self):
        settings = {"image": "ssh:1", "remoteEnv": {"REMOTE": "${containerEnv:PATH}:/more", "BOTH": "remote"}}
        project, name = Project({".devcontainer.json": json.dumps(settings)}, laptop()), unique()
        project.tow("create", "--devcontainer", "--name", name, "--isolation=process")
        self.addCleanup(Sandbox(laptop(), name).remove)
        project.write({"towline.toml": '[env]\nLATER = "added"\nBOTH = "toml"'})
        # Shells and SSH set these.
        variables = lambda done: {it for it in done.out.splitlines() if not re.match("SSH_|SHLVL=|_=|(OLD)?PWD=", it)}
        expected = variables(project.tow("shell", input="env"))
        self.assertLessEqual({"REMOTE=/bin:/usr/bin:/more", "LATER=added", "BOTH=toml"}, expected)
        for folder, words in itertools.product([project.path, "/"], [[], ["env"]]):
            done = run(*command("ssh", "-T", f"{name}.tow", *words), input="env", env=laptop().env, cwd=folder)
            self.assertEqual(variables(done), expected)
        project.write({"towline.toml": 'image = "other:1"'})
        self.assertEqual(openssh("ssh", f"{name}.tow", "echo $BOTH").out, "remote")


class AgentForwarding(Connected):
    def test_the_agent_is_forwarded_only_on_request(self):
        folder = self.scratch()
        agent = self.enterContext(subprocess.Popen(["ssh-agent", "-Da", folder / "agent"], stdout=subprocess.DEVNULL))
        self.addCleanup(agent.terminate)
        wait_for("the agent", (folder / "agent").exists)
        env = laptop().env | {"SSH_AUTH_SOCK": str(folder / "agent")}
        run("ssh-keygen", "-N", "", "-t", "ed25519", "-C", "my-key", "-f", folder / "key")
        run("ssh-add", folder / "key", env=env)
        laptop().tow("image", "import", images.build("ssh-add", ["/usr/bin/ssh-add"]), "ssh-add:1")
        host = laptop().create(image="ssh-add:1").name + ".tow"
        self.assertIn("my-key", run(*command("ssh", "-A", host, "ssh-add -l"), env=env).out)
        self.assertEqual(run(*command("ssh", host, "echo $SSH_AUTH_SOCK"), env=env).out, "")


@long_only
class Long(Connected):
    def test_a_unix_socket_is_forwarded_and_a_detached_process_stays(self):
        sandbox, port = laptop().create(image="local"), free_port()
        server = ("import socket; s = socket.create_server('/tmp/s', family=socket.AF_UNIX); print(flush=True); "
                  "s.accept()[0].send(b'unix')")
        openssh("ssh", f"{sandbox.name}.tow", f'nohup {harness.PYTHON} -c "{server}" >/tmp/up 2>&1 &')
        ssh = self.start("-L", f"{port}:/tmp/s", f"{sandbox.name}.tow", "until grep -q '' /tmp/up; do :; done; echo; cat",
                         stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        ssh.stdout.readline()
        with socket.create_connection(("127.0.0.1", port), harness.TIMEOUT) as client:
            self.assertEqual(client.recv(9), b"unix")

    def test_sftp_needs_nothing_from_the_image(self):
        sandbox = laptop().create(image="ssh:1")
        sandbox.sh("rm -rf /usr /lib /lib64 /root /etc/passwd /bin")
        openssh("scp", "/etc/hostname", f"{sandbox.name}.tow:copy")
        self.assertIn("/copy", openssh("sftp", "-b-", f"{sandbox.name}.tow", input="ls /").out)
        self.assertIn("/bin/sh", openssh("ssh", f"{sandbox.name}.tow", "true", check=False).err)

    def test_a_stopped_sandbox_is_explained_and_works_after_a_start(self):
        ssh = self.start(self.host, "echo up; sleep 900", stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        self.assertEqual(ssh.stdout.readline(), b"up\n")
        laptop().tow("stop", self.sandbox.name)
        self.assertNotEqual(ssh.wait(harness.TIMEOUT), 0)
        self.assertIn(f"tow start {self.sandbox.name}", self.ssh("true", check=False).err)
        laptop().tow("start", self.sandbox.name)
        self.assertEqual(self.ssh("echo again").out, "again")

    def test_many_sessions_share_a_connection_that_survives_the_daemon(self):
        control = ["-S", self.scratch() / "control"]
        master = self.start("-M", *control, self.host, "cat", stdin=subprocess.PIPE, stdout=subprocess.PIPE)

        def echo(line):
            master.stdin.write(line)
            master.stdin.flush()
            self.assertEqual(master.stdout.readline(), line)

        echo(b"before\n")
        all = [self.start(*control, self.host, f"echo {n}", stdout=subprocess.PIPE) for n in range(20)]
        self.assertEqual([int(it.stdout.read()) for it in all], list(range(20)))
        [daemon] = [pid for pid, line in harness.processes(laptop().root).items() if "tow daemon" in line]
        os.kill(daemon, signal.SIGKILL)
        echo(b"after\n")


@long_only
class InMicroVm(Sessions):
    isolation = "vm"

    def test_a_fork_is_reached_and_not_synced(self):
        fork = laptop().tow("fork", self.sandbox.name).out
        self.addCleanup(Sandbox(laptop(), fork).remove)
        self.assertEqual(openssh("ssh", f"{fork}.tow", f"cd {self.folder}; touch forked; ls forked").out, "forked")
        self.assertFalse((self.folder / "forked").exists())


class Configuration(unittest.TestCase):
    def test_the_user_s_file_is_kept(self):
        client, text = Client(unique()), b"Host *\n  ForwardAgent yes\n  User me\nHost work\n  Port 2 # caf\xe9"
        config, real = client.root / "home/.ssh/config", client.root / "dotfile"
        self.assertIn("ProxyCommand", client.tow("ssh-config", "--print").out)
        self.assertFalse(config.parent.exists())
        config.parent.mkdir()
        real.write_bytes(text)
        real.chmod(0o640)
        config.symlink_to(real)
        client.tow("ssh-config")
        client.tow("ssh-config")
        settings = lambda host: set(run("ssh", "-GF", config, host, env=client.env).out.splitlines())
        self.assertLessEqual({"forwardagent no", "user tow"}, settings("web.tow"))
        self.assertLessEqual({"forwardagent yes", "user me", "port 2"}, settings("work"))
        client.tow("ssh-config", "--remove")
        self.assertEqual((real.read_bytes(), real.stat().st_mode & 0o777), (text, 0o640))
        self.assertEqual(list(config.parent.iterdir()), [config])
        self.assertTrue(config.is_symlink())
        real.write_text("Host work\n", "utf-16")
        self.assertIn("UTF-16", client.tow("ssh-config", check=False).err)
