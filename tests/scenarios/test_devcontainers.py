"""`--devcontainer` applies a devcontainer.json, and nothing in the file acts on the client."""
import json
import signal
import unittest

import images
from clusters import embedded
from harness import long_only, run, wait_for
from network import unique
from projects import SMALL, Project, buildah

FILE = ".devcontainer/devcontainer.json"


def setUpModule():
    users = "root:x:0:0::/:/bin/sh\ndev:x:1234:1234::/home/dev:/bin/sh\n"
    embedded().tow("image", "import", images.build("dev", files={"/etc/passwd": users}), "dev:1")
    embedded().env |= {"ALLOWED": "yes", "TOKEN": "private"}


def project_with(files=None, **keys):
    keys = keys if "build" in keys else {"image": "dev:1", **keys}
    text = "\ufeff// A comment.\r\n" + json.dumps(keys)[:-1] + ", /* more */ }"
    return Project({FILE: text, **(files or {})})


class Devcontainers(unittest.TestCase):
    def test_the_supported_keys_apply_and_the_others_are_named(self):
        name, mark = unique(), embedded().root / "ran-on-the-client"
        project = project_with(
            remoteUser="dev", hostRequirements={"memory": "3gb", "storage": "1gb"}, forwardPorts=[18411],
            containerEnv={"A": "${localWorkspaceFolderBasename} ${localEnv:ALLOWED} ${localEnv:TOKEN:none}"},
            remoteEnv={"PATH": "${containerEnv:PATH}:${containerWorkspaceFolder}/bin"},
            initializeCommand=f"touch {mark}", mounts=["source=/,target=/host"], features={"node:1": {}},
            onCreateCommand="echo on >>log; echo noise", updateContentCommand=["sh", "-c", "echo update >>log"],
            postCreateCommand={"a": "echo post >>log", "b": "echo post >>log"},
            postStartCommand="echo start >>log", postAttachCommand="echo attach >>log")
        first = project.tow("run", "--devcontainer", "--local-env=ALLOWED", "--isolation=process", "--name", name,
                            "--", "sh", "-c", 'id -un; echo "$A"; echo "$PATH"')
        self.assertEqual(first.out.split("\n"), ["dev", f"{project.path.name} yes none", f"/bin:/usr/bin:{project.path}/bin"])
        self.assertIn("ignored: features.node:1, initializeCommand, mounts", first.err)
        self.assertIn("allows them: TOKEN", first.err)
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

    def test_malformed_files_are_refused(self):
        outside = project_with()
        linked = Project({})
        (linked.path / ".devcontainer.json").symlink_to(outside.path / FILE)
        for project, text in [
            (Project({FILE: '{\n"image": "dev:1"\n"a": 1}'}), "line 2"),
            (Project({FILE: "[" * 100_000}), "nesting depth"),
            (Project({FILE: " " * (1 << 20)}), "larger than the limit"),
            (Project({}), "has no devcontainer.json"),
            (linked, "outside the project folder"),
            (project_with(image="local"), "invalid image name"),
            (project_with(forwardPorts=["x"]), "forwardPorts: expected"),
            (project_with(dockerComposeFile="a.yml"), "dockerComposeFile is not supported"),
            (project_with(build={"dockerfile": "Dockerfile", "context": "../.."}), "outside the project folder"),
        ]:
            failed = project.sh("true", "--devcontainer", check=False)
            self.assertEqual(failed.returncode, 2, failed.err)
            self.assertIn(text, failed.err)

    @long_only
    def test_a_failed_or_interrupted_stage_runs_again(self):
        once = "echo once >>log"
        project = project_with(onCreateCommand=once, postCreateCommand={"deps": "echo reason; exit 3"})
        failed = project.sh("echo ran", "--devcontainer", check=False)
        self.assertEqual((failed.returncode, failed.out), (125, ""))
        self.assertRegex(failed.err, "reason\n.*postCreateCommand `deps` failed with exit code 3")
        project.write({FILE: json.dumps({"image": "dev:1", "postCreateCommand": "echo waiting; sleep 1000"})})
        slow = project.start("run", "--devcontainer", "--", "true")
        project.until_error(slow, "waiting\n")
        slow.send_signal(signal.SIGINT)
        self.assertNotEqual(slow.wait(60), 0)
        project.write({FILE: json.dumps({"image": "dev:1", "onCreateCommand": once, "postCreateCommand": "echo fixed >>log"})})
        self.assertEqual(project.sh("cat log; ! pidof sleep", "--devcontainer").out.split(), ["once", "fixed"])

    @long_only
    def test_create_builds_and_prepares_and_a_hint_mentions_the_file(self):
        embedded().tow("image", "import", buildah(), "towline-builder")
        build = {"dockerfile": "Dockerfile", "context": "..", "args": {"WORD": "${localWorkspaceFolderBasename}"}}
        dockerfile = "FROM dev:1\nARG WORD\nCOPY word /\nRUN echo $WORD >>/word\n"
        project = project_with({".devcontainer/Dockerfile": dockerfile, "word": "from "}, build=build,
                               postCreateCommand="cp /word result")
        plain = " ".join(map(str, embedded().command("run", *SMALL, "--image=dev:1", "true")))
        in_terminal = run("script", "-qec", plain, "/dev/null", env=embedded().env, cwd=project.path)
        self.assertIn("`tow run --new --devcontainer` uses it", in_terminal.out)
        self.assertIn("created without `--devcontainer`", project.sh("true", "--devcontainer", check=False).err)
        project.tow("create", "--devcontainer", *SMALL)
        self.assertEqual(project.read("result"), f"from {project.path.name}\n")

    @long_only
    def test_an_unknown_user_is_an_error(self):
        failed = project_with(remoteUser="absent").sh("id", "--devcontainer", check=False)
        self.assertEqual(failed.returncode, 125)
        self.assertIn("absent", failed.err)
