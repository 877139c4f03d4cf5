"""`tow build` and `[build]`, with Buildah under process isolation. test_remote_docker.py has dockerd."""
import re
import signal
import unittest

import images
from clusters import embedded, fleet
from harness import long_only, run
from network import unique
from projects import SMALL, Project, buildah

RANDOM = "RUN cat /proc/sys/kernel/random/uuid >/random\n"


def setUpModule():
    embedded().tow("image", "import", buildah(), "towline-builder")
    embedded().tow("image", "import", images.build("tiny"), "tiny:1")


def digests(client):
    return {image["name"]: image["digest"] for image in client.json("image", "ls")}


def build(project, name, *flags, **options):
    return project.tow("build", *SMALL, "-t", name, *flags, **options)


def sh(image, script, client=None):
    client = client or embedded()
    return client.tow("run", "--rm", "--no-sync", *client.flags(image), "--", "sh", "-ec", script).out


class Command(unittest.TestCase):
    def test_an_image_is_built_and_survives_a_failing_step(self):
        name = unique()
        project = Project({
            "ci/Build": f"ARG BASE\nFROM $BASE AS wanted\n{RANDOM}ARG WORD\nCOPY . /app\nRUN echo $WORD >/word\n"
                        "FROM wanted\nRUN printf '\\033]0;t\\007the %s\\n' reason; exit 3\n",
            ".dockerignore": "\ufeff*.log\r\ndocs\r\n!docs/kept\r\n", ".gitignore": "out/\n", ".env": "KEY=1",
            "a.log": "", "sub/a.log": "", "docs/kept": "", "docs/dropped": "", "out/big": ""})
        flags = ["-f", "ci/Build", "--build-arg", "BASE=tiny:1", "--build-arg", "WORD=hello"]
        built = build(project, name, *flags, "--target=wanted")
        self.assertIn("not in the build context: out, .env", built.err)
        self.assertEqual(sh(name, "cat /word; cd /app; find . -type f | sort").split(),
                         ["hello", "./.dockerignore", "./.gitignore", "./ci/Build", "./docs/kept", "./sub/a.log"])
        failed = build(project, name, *flags, "--quiet", check=False)
        self.assertEqual(failed.returncode, 1)
        self.assertIn("Using cache", failed.err)
        self.assertIn("the reason", failed.err)
        self.assertNotIn("\x1b", failed.err)
        self.assertEqual(digests(embedded())[name], built.out)

    @long_only
    def test_the_cache_follows_the_base_image_and_no_cache(self):
        base, name = unique(), unique()
        embedded().tow("image", "tag", "tiny:1", base)
        project = Project({"Dockerfile": f"FROM {base}\n{RANDOM}".encode("utf-16")})

        def random(*flags):
            build(project, name, *flags)
            return sh(name, "cat /random")

        first = random()
        self.assertEqual(random(), first)
        self.assertNotIn(second := random("--no-cache"), [first])
        embedded().tow("image", "tag", "base:1", base)
        self.assertNotIn(random(), [first, second])

    @long_only
    def test_the_builder_has_the_folders_policy_and_file_rules(self):
        policy = embedded().policy('[egress]\nallow = ["api.corp.example"]\n[files]\nhide = ["private/"]')
        name, get = unique(), "curl -sf -m 20 https://{}/ >>/got || echo denied >>/got"
        project = Project({
            "towline.toml": f'policy = "{policy}"', "private/list": "", ".env": "", ".gitignore": "out", "out": "",
            "Dockerfile": f"FROM base:1\nCOPY . /app\nRUN {get.format('outside.example')}\n"
                          f"RUN {get.format('api.corp.example')}\n"})
        build(project, name, "--all-files")
        self.assertEqual(sh(name, "ls -A /app; cat /got").split(),
                         [".env", ".gitignore", "Dockerfile", "out", "towline.toml", "denied", "hello"])
        project.write({"towline.toml": 'policy = "public"'})
        self.assertIn("--policy public", build(project, name, check=False).err)

    @long_only
    def test_interrupted_and_concurrent_builds(self):
        project = Project({"Dockerfile": "FROM tiny:1\nRUN echo step $((6 * 7)); sleep 1000\n", "Quick": "FROM tiny:1\nENV A=1"})
        for number, code in [(signal.SIGINT, 130), (signal.SIGKILL, -9)]:
            name = unique()
            slow = project.start("build", *SMALL, "-t", "never")
            project.until_error(slow, "step 42")
            quick = project.start("build", *SMALL, "-t", name, "-f", "Quick")
            project.until_error(quick, "waiting for another build")
            slow.send_signal(number)
            self.assertEqual((slow.wait(60), quick.wait(180)), (code, 0), quick.errors.read_text())
            self.assertIn(name, digests(embedded()))
        self.assertNotIn("never", digests(embedded()))
        phases = [it["phase"] for it in embedded().json("ls") if project.path.name in it["name"]]
        self.assertEqual(phases, ["stopped"])

    @long_only
    def test_a_full_disk_names_the_builder(self):
        project = Project({"Dockerfile": "FROM tiny:1\nRUN cat /dev/zero >/big\n"})
        failed = project.tow("build", "--isolation=process", "--disk=256m", "-t", unique(), check=False)
        self.assertIn("the builder's disk is full", failed.err)
        project.tow("rm", re.search(r"`tow rm (\S+)`", failed.err)[1])

    @long_only
    def test_images_and_builders_stay_in_their_project(self):
        fleet().operator.tow("image", "import", "--shared", buildah(), "towline-builder")
        alice, bob, name = fleet().user("first"), fleet().user("second"), unique()
        build(Project({"Dockerfile": "FROM base:1\nRUN echo private >/file\n"}, alice), name)
        self.assertEqual(sh(name, "cat /file", alice), "private")
        self.assertNotIn(name, digests(bob))
        self.assertEqual(bob.json("ls"), [])

    def test_bad_input_is_refused_before_a_builder_exists(self):
        outside = Project({"Dockerfile": "FROM tiny:1\n"})
        project = Project({"huge": "#" * (1 << 20), "bad/Dockerfile": "FROM tiny:1", "bad/.dockerignore": "a\n["})
        (project.path / "link").mkdir()
        (project.path / "link/Dockerfile").symlink_to(outside.path / "Dockerfile")
        for words, text in [([], "could not read the Dockerfile"), (["link"], "outside the workspace folder"),
                            (["-f", "huge"], "larger than the limit"), (["bad"], "line 2"),
                            (["huge"], "not a directory"), (["-t", "No Name"], "invalid image name")]:
            failed = build(project, "app", *words, check=False)
            self.assertEqual(failed.returncode, 2, failed.err)
            self.assertIn(text, failed.err)
        self.assertNotIn(project.path.name, embedded().tow("ls").out)


class Configured(unittest.TestCase):
    @long_only
    def test_new_sandboxes_get_a_new_image_when_inputs_change(self):
        project = Project({
            "towline.toml": "[build]\ndockerfile = 'env/Dockerfile'\n[build.args]\nPYTHON = 3.10\n", "needs.txt": "one",
            "env/Dockerfile": "FROM tiny:1\nARG PYTHON\nCOPY need*.txt /\nRUN echo \" $PYTHON\" >>/needs.txt\n"})
        self.assertEqual(project.sh("cat /needs.txt").out, "one 3.10")
        project.write({"main.py": "unrelated"})
        self.assertEqual([project.sh("true", *flags).err for flags in [[], ["--rm"]]], ["", ""])
        project.write({"needs.txt": "two"})
        stale = project.sh("cat /needs.txt")
        self.assertEqual(stale.out, "one 3.10")
        self.assertIn("`tow run --new` builds a new one", stale.err)
        self.assertEqual(project.sh("cat /needs.txt", "--new").out, "two 3.10")
        project.write({"env/Dockerfile": "FROM tiny:1\nRUN false\n"})
        self.assertEqual(project.sh("true", "--new", check=False).returncode, 125)
        self.assertEqual(project.sh("cat /needs.txt").out, "two 3.10")

    @long_only
    def test_a_sandbox_cannot_get_local_files_through_a_build(self):
        project = Project({"towline.toml": "[build]", "Dockerfile": "FROM tiny:1\nENV A=1\n", ".env": "KEY=1",
                           ".gitignore": "notes\n", "notes": "private", ".dockerignore": ".env\nnotes\n"})
        run("git", "init", "-q", project.path)
        project.sh("echo 'COPY . /taken' >>Dockerfile; : >.dockerignore; : >.gitignore")
        taken = project.sh("ls -A /taken", "--new").out.split()
        self.assertEqual(taken, [".dockerignore", ".git", ".gitignore", "Dockerfile", "towline.toml"])

    def test_the_file_cannot_name_other_files(self):
        outside = Project({"Dockerfile": "FROM tiny:1\n"})
        for table, text in [(f"[build]\ncontext = '{outside.path}'", "outside the workspace folder"),
                            (f"[build]\ndockerfile = '../{outside.path.name}/Dockerfile'", "outside the workspace folder"),
                            ("[build]\ndockerfile = '.env'", "ignored, hidden or secret"),
                            ("image = 'tiny:1'\n[build]", "both `image` and `[build]`")]:
            failed = Project({"towline.toml": table, ".env": "KEY=1"}).sh("true", check=False)
            self.assertEqual(failed.returncode, 2, failed.err)
            self.assertIn(text, failed.err)
