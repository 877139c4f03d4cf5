"""`--devcontainer` applies a devcontainer.json, and nothing in the file acts on the client."""
import json
import signal

from clusters import embedded
from devcontainers import FILE, Case, image, plain_image, project_with, use_buildah
from harness import long_only, run, wait_for
from network import unique
from projects import SMALL, Project


def setUpModule():
    embedded().env |= {"ALLOWED": "yes", "TOKEN": "private"}


def in_terminal(project, *words, **options):
    command = " ".join(map(str, embedded().command(*words)))
    return run("script", "-qec", command, "/dev/null", env=embedded().env, cwd=project.path, **options)


class Settings(Case):
    def test_the_supported_keys_apply_and_losses_are_named(self):
        name, mark = unique(), embedded().root / "ran-on-the-client"
        project = project_with(
            remoteUser="dev", hostRequirements={"memory": "3gb", "storage": "1gb"}, forwardPorts=[18411],
            containerEnv={"A": "${localWorkspaceFolderBasename} ${localEnv:ALLOWED} ${localEnv:TOKEN:none}"},
            remoteEnv={"PATH": "${containerEnv:PATH}:${containerWorkspaceFolder}/bin"},
            initializeCommand=f"touch {mark}", mounts=["source=/etc,target=/host,type=bind"],
            customizations={"vscode": {}}, runArgs=["--cap-add=SYS_PTRACE"], init=True,
            onCreateCommand="echo on >>log; echo noise", updateContentCommand=["sh", "-c", "echo update >>log"],
            postCreateCommand={"a": "echo post >>log", "b": "echo post >>log"},
            postStartCommand="echo start >>log", postAttachCommand="echo attach >>log")
        first = project.tow("run", "--devcontainer", "--local-env=ALLOWED", "--isolation=process", "--name", name,
                            "--", "sh", "-c", 'id -un; echo "$A"; echo "$PATH"')
        self.assertEqual(first.out.split("\n"), ["dev", f"{project.path.name} yes none", f"/bin:/usr/bin:{project.path}/bin"])
        warnings = [line for line in first.err.splitlines() if "devcontainer.json" in line]
        for warning, text in zip(warnings, ["initializeCommand does not run", "mounted at `/host`", "allows them: TOKEN"], strict=True):
            self.assertIn(text, warning)
        self.assertIn("noise", first.err)
        self.assertFalse(mark.exists())
        shape = embedded().json("inspect", name)[0]["shape"]
        self.assertEqual((shape["memory_mib"], shape["disk_mib"]), (3072, 20480))
        # Later commands need no flag, and an edit of towline.toml does not conflict with the file.
        project.write({"towline.toml": "[env]\nB = 1"})
        self.assertIn(f"{project.path}/bin", project.tow("exec", name, "--", "sh", "-c", "echo $PATH").out)
        project.tow("run", "-d", "--no-sync", "--", "httpd", "-f", "-p", "18411")
        page = lambda: run("curl", "-sf", "http://localhost:18411/log", check=False).out
        self.assertEqual(wait_for("the port", page).split(), ["on", "update", "post", "post", "start"])
        project.tow("kill", name)
        project.tow("shell", input="true\n")
        self.assertEqual(project.read("log").split()[5:], ["start", "attach"])

    @long_only
    def test_the_image_label_the_profile_and_the_mounts_apply(self):
        files = {"/home/dev/.profile": "echo greeting; PATH=/home/dev/tools:/bin; [ ! -e /tmp/later ] || . /tmp/later",
                 "/home/dev/tools/manager": "#!/bin/sh\necho managed", "/code/node_modules/left": "from the image"}
        label = [{"id": "old", "postCreateCommand": "manager >>log", "entrypoint": "id -un >>/entrypoint"},
                 {"remoteUser": "dev", "containerEnv": {"A": "image", "B": "image"}}]
        project = project_with(
            {"conf/a.conf": "shared", ".gitignore": "node_modules"}, image=image(files, label), containerEnv={"B": "file"},
            workspaceFolder="/code", workspaceMount="source=${localWorkspaceFolder},target=/code,type=bind",
            mounts=[{"source": "${localWorkspaceFolder}/conf/a.conf", "target": "/etc/a.conf", "type": "bind"},
                    "source=modules,target=${containerWorkspaceFolder}/node_modules", "target=/cache,type=volume"],
            postCreateCommand="pwd >>log; echo export LATER=yes >/tmp/later")
        script = 'id -un; echo $A $B $LATER $PATH; pwd; cat /etc/a.conf node_modules/left; cd /workspaces/*; touch /cache/a made'
        done = project.sh(script, "--devcontainer")
        self.assertEqual(done.out.split("\n"), ["dev", "image file yes /home/dev/tools:/bin:/usr/bin", "/code", "sharedfrom the image"])
        self.assertNotIn("devcontainer.json", done.err)
        self.assertEqual((project.read("log"), project.read("made")), ("managed\n/code\n", ""))
        self.assertFalse((project.path / "node_modules").exists())
        self.assertEqual(project.tow("exec", "-u", "root", "--", "sh", "-c", "echo $PATH").out, "/bin:/usr/bin")
        project.tow("restart")
        wait_for("the entrypoint", lambda: project.tow("exec", "--", "cat", "/entrypoint").out == "root\nroot")

    @long_only
    def test_a_mount_never_moves_a_volume(self):
        shared = Project({"app/file": "kept"})
        mounts = [f"source=${{localWorkspaceFolder}},target={target},type=bind" for target in ["/data", "/other/app"]]
        other = Project({"app/file": "kept"})
        volumes = ["--volume", f"{shared.path}:/data/inner", "--volume", f"{other.path}:/other"]
        done = project_with(mounts=mounts).sh("cat /data/inner/app/file /other/app/file", "--devcontainer", *volumes)
        self.assertEqual((done.out, done.err.count("overlaps another mount")), ("keptkept", 2))
        self.assertEqual((shared.read("app/file"), other.read("app/file")), ("kept", "kept"))

    def test_malformed_files_are_refused(self):
        outside = project_with()
        linked = Project({})
        (linked.path / ".devcontainer.json").symlink_to(outside.path / FILE)
        for project, text in [
            (Project({FILE: '{\n"image": "dev:1"\n"a": 1}'}), "line 2"),
            (Project({FILE: "[" * 100_000}), "nesting depth"),
            (Project({FILE: " " * (1 << 20)}), "larger than the limit"),
            (Project({}), "has no devcontainer.json"),
            (linked, "outside the workspace folder"),
            (project_with(image="local"), "invalid image name"),
            (project_with(forwardPorts=["x"]), "forwardPorts: expected"),
            (project_with(dockerComposeFile="a.yml", service="app"), "could not read the Compose file"),
            (project_with(build={"dockerfile": "Dockerfile", "context": "../.."}), "outside the workspace folder"),
        ]:
            failed = project.sh("true", "--devcontainer", check=False)
            self.assertEqual(failed.returncode, 2, failed.err)
            self.assertIn(text, failed.err)

    @long_only
    def test_an_image_without_a_shell_gets_its_variables(self):
        project = project_with(remoteEnv={"A": "set"})
        project.tow("create", "--devcontainer", *SMALL)
        project.tow("exec", "--", "rm", "/bin/sh")
        self.assertIn("A=set", project.tow("run", "--", "env").out.split())

    @long_only
    def test_a_malformed_label_is_reported_and_ignored(self):
        for label in ["[", [{"remoteUser": ["dev"]}]]:
            done = project_with(image=image(metadata=label)).sh("id -un", "--devcontainer")
            self.assertEqual(done.out, "root")
            self.assertIn("ignored", done.err)

    @long_only
    def test_create_builds_and_prepares_and_a_hint_mentions_the_file(self):
        use_buildah()
        build = {"dockerfile": "Dockerfile", "context": "..", "args": {"WORD": "${localWorkspaceFolderBasename}"}}
        dockerfile = f"FROM {image(metadata={'remoteUser': 'dev'})}\nARG WORD\nCOPY word /\nRUN echo $WORD >>/word\n"
        project = project_with({"Dockerfile": dockerfile, "word": "from "}, build=build,
                               postCreateCommand="cat /word >result; id -un >>result")
        hinted = in_terminal(project, "run", *SMALL, f"--image={plain_image()}", "true")
        self.assertIn("`tow run --new --devcontainer` uses it", hinted.out)
        self.assertIn("created without `--devcontainer`", project.sh("true", "--devcontainer", check=False).err)
        project.tow("create", "--devcontainer", *SMALL)
        self.assertEqual(project.read("result"), f"from {project.path.name}\ndev\n")

    @long_only
    def test_an_unknown_user_is_an_error(self):
        failed = project_with(remoteUser="absent").sh("id", "--devcontainer", check=False)
        self.assertEqual(failed.returncode, 125)
        self.assertIn("absent", failed.err)


class Lifecycle(Case):
    @long_only
    def test_servers_keep_running_and_block_nothing(self):
        ticks = "while echo tick >/dev/stderr; do echo >>/tmp/{}; sleep 0.1; done"
        project = project_with(postStartCommand=f"({ticks.format('started')}) &",
                               postAttachCommand={"server": ticks.format("attached")})
        shell = project.tow("shell", "--devcontainer", *SMALL, input="echo answer\n")
        self.assertEqual(shell.out, "answer")
        project.sh("rm /tmp/started /tmp/attached")
        wait_for("both servers", lambda: not project.sh("ls /tmp/started /tmp/attached", check=False).returncode)

    def test_a_shell_follows_wait_for_and_a_command_waits_for_the_rest(self):
        project = project_with(onCreateCommand="echo on >>log",
                               postCreateCommand="until [ -e /tmp/go ]; do sleep 0.1; done; echo post >>log")
        shell = in_terminal(project, "shell", "--devcontainer", *SMALL, input="echo saw-$(cat log | xargs).; exit\n")
        self.assertIn("saw-on.", shell.out)
        self.assertIn("postCreateCommand continues in the background", shell.out)
        interrupted = project.start("run", "--", "true")
        project.until_error(interrupted, "waiting for postCreateCommand")
        interrupted.send_signal(signal.SIGINT)
        self.assertEqual(interrupted.wait(60), 130)
        waiting = project.start("run", "--", "cat", "log")
        project.tow("exec", "--", "touch", "/tmp/go")
        self.assertEqual(waiting.stdout.read().split(), ["on", "post"])

    @long_only
    def test_a_stage_that_finished_in_the_background_does_not_run_again(self):
        project = project_with(waitFor="onCreateCommand", postStartCommand="echo start >>log; exec sleep 1000",
                               postCreateCommand="until [ -e /tmp/go ]; do sleep 0.1; done; echo post >>log")
        project.sh("touch /tmp/go; until grep -qs start log; do sleep 0.1; done", "--devcontainer")
        project.tow("restart")
        self.assertEqual(project.sh("cat log").out.split(), ["post", "start", "start"])

    @long_only
    def test_a_failed_or_interrupted_stage_runs_again(self):
        once, name = "echo once >>log", plain_image()
        project = project_with(onCreateCommand=once, postCreateCommand={"deps": "echo reason; exit 3"})
        failed = project.sh("echo ran", "--devcontainer", check=False)
        self.assertEqual((failed.returncode, failed.out), (125, ""))
        self.assertRegex(failed.err, "reason\n.*postCreateCommand `deps` failed with exit code 3")
        project.write({FILE: json.dumps({"image": name, "postCreateCommand": "echo waiting; sleep 1000"})})
        slow = project.start("run", "--devcontainer", "--", "true")
        project.until_error(slow, "waiting\n")
        slow.send_signal(signal.SIGINT)
        self.assertNotEqual(slow.wait(60), 0)
        project.write({FILE: json.dumps({"image": name, "onCreateCommand": once, "postCreateCommand": "echo fixed >>log"})})
        self.assertEqual(project.sh("cat log; ! pidof sleep", "--devcontainer").out.split(), ["once", "fixed"])
