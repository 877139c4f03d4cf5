"""`tow image migrate` with builds and an agent, and the ten applications in applications/.

Public images are out of reach, so the hardened bases' build variants stand in for them, with a layer
of packages from tests/setup/applications.sh.
"""
import functools
import hashlib
import io
import json
import os
import re
import shutil
import tarfile
import unittest
from pathlib import Path

import harness
import images
from clusters import embedded
from harness import HERE, long_only, run, wait_for
from network import unique
from projects import Project, buildah

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
BASES, PACKAGES = CACHE / "towline-bases", CACHE / "towline-applications"
SHAPE = ["--isolation=process", "--cpus=2", "--memory=1g", "--disk=8g"]
BUILD_TIMEOUT = 5 * harness.TIMEOUT

# Alpine's commands, as far as the applications use them.
ALPINE = {
    "usr/local/sbin/apk": "#!/bin/sh\n",
    "usr/local/sbin/addgroup": '#!/bin/sh\ngroupadd --system "$2"\n',
    "usr/local/sbin/adduser": '#!/bin/sh\nuseradd --system --gid "$3" "$4"\n',
}


def tow(*words, **options):
    return embedded().tow(*words, **options)


def layer_of(files):
    """Returns a tar file with these executable files."""
    with tarfile.open(path := harness.root / f"{unique()}.tar", "w") as archive:
        for name, text in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(text), 0o755
            archive.addfile(entry, io.BytesIO(text.encode()))
    return path


def import_variant(recipe, names, layers=(), env=()):
    """Imports the build variant of a base with further layers and variables."""
    (folder := harness.root / unique()).mkdir()
    run("tar", "-xf", BASES / f"{recipe}.tar", "-C", folder)
    config = json.loads((folder / "config.json").read_text())
    config["config"]["Env"] = list(env) or config["config"]["Env"]

    files = ["layer.tar"]
    for layer in layers:
        files.append(Path(shutil.copy(layer, folder)).name)
        config["rootfs"]["diff_ids"].append(f"sha256:{hashlib.sha256(layer.read_bytes()).hexdigest()}")
        config["history"].append({"created_by": "test_migration.py"})
    (folder / "config.json").write_text(json.dumps(config))
    (folder / "manifest.json").write_text(json.dumps([{"Config": "config.json", "Layers": files}]))

    run("tar", "-cf", archive := folder.with_suffix(".tar"), "-C", folder, "manifest.json", "config.json", *files)
    tow("image", "import", archive, names[0])
    for name in names[1:]:
        tow("image", "tag", names[0], name)
    shutil.rmtree(folder)
    archive.unlink()


@functools.cache
def stand_ins(recipe):
    """Imports the images that the applications for a base start from, and the base's build variant."""
    if not (BASES / f"{recipe}.tar").exists() or not (PACKAGES / "versions").exists():
        raise unittest.SkipTest("tests/setup/applications.sh has not been run")

    dev, alpine = f"offline-{recipe}:dev", layer_of(ALPINE)
    if recipe == "python":
        import_variant(recipe, [dev, "python:3.12-slim"], [PACKAGES / "python.tar"])
    elif recipe == "node":
        import_variant(recipe, [dev, "node:20"], [PACKAGES / "node.tar"])
        import_variant(recipe, ["node:20-alpine"], [PACKAGES / "node.tar", alpine])
    elif recipe == "java":
        import_variant(recipe, [dev, "eclipse-temurin:21-jdk", "eclipse-temurin:21-jre"])
    else:
        import_variant(recipe, [dev])
        import_variant(recipe, ["alpine:3.20"], [alpine])
        path = "PATH=/go/bin:/usr/local/go/bin:/usr/sbin:/usr/bin"
        import_variant(recipe, ["golang:1.24"], [PACKAGES / "go.tar"], [path, "GOPATH=/go", "GOROOT=/usr/local/go"])


@functools.cache
def base(recipe):
    """Returns the name of a hardened base whose build variant installs without a network."""
    stand_ins(recipe)
    env = embedded().env | {"PATH": f"{harness.binaries}:{harness.PATH}", "XDG_CACHE_HOME": str(CACHE)}
    run(HERE.parents[1] / "packaging/base-images/build.sh", "--offline", recipe, *SHAPE, env=env, timeout=BUILD_TIMEOUT)
    tow("image", "tag", f"hardened-{recipe}", f"offline-{recipe}")
    return f"offline-{recipe}"


@functools.cache
def quick_builder():
    """Returns a builder that makes one layer of each stage. Without overlays, each layer is a full copy."""
    wrapper = '#!/bin/sh\nfor word; do shift; case $word in --layers | --force-rm) ;; *) set -- "$@" "$word" ;; esac; done\nexec /usr/bin/buildah "$@"\n'
    files = {"/etc/containers/policy.json": '{"default": [{"type": "insecureAcceptAnything"}]}',
             "/var/tmp/.keep": "", "/etc/group": "root:x:0:\n", "/bin/buildah": wrapper}
    return images.build("quick-buildah", programs=["/usr/bin/buildah"], files=files)


@functools.cache
def probe_files():
    """Returns a directory with a static program that sends requests from any image."""
    (folder := harness.root / unique()).mkdir()
    shutil.copy("/bin/busybox", folder)
    return folder


def request(port, path):
    return ["/tmp/test/busybox", "wget", "-qO-", f"http://127.0.0.1:{port}{path}"]


def serving(port, path, new_port=None):
    """Returns the flags of a test that requests a path."""
    return [f"--serve={port}", "--test-files", probe_files(), "--test", " ".join(request(new_port or port, path))]


def application(name):
    project = Project({})
    shutil.copytree(HERE / "applications" / name, project.path, dirs_exist_ok=True)
    return project


def start_server(project, image, port, *flags):
    """Returns the name of a sandbox in which the image of an application answers at `/`."""
    workdir = ["/", *re.findall(r"^WORKDIR (\S+)", project.read("Dockerfile"), re.MULTILINE)][-1].replace("$GOPATH", "/go")
    tow("run", "--detach", "--no-sync", "--name", sandbox := unique(), "--image", image, "--workdir", workdir, *SHAPE, *flags)
    tow("cp", probe_files(), f"{sandbox}:/tmp/test")

    wait_for("the server", lambda: tow("exec", sandbox, "--", *request(port, "/"), check=False).returncode == 0, 30)
    return sandbox


def migrate(project, onto, *flags):
    """Returns the outcome of a migration, and its JSON."""
    done = project.tow("image", "migrate", "Dockerfile", "--onto", onto, *SHAPE, *flags, "--json", check=False, timeout=BUILD_TIMEOUT)
    assert done.out, done.err
    return done, json.loads(done.out)


class Case(unittest.TestCase):
    builder = staticmethod(quick_builder)

    @classmethod
    def setUpClass(cls):
        tow("image", "import", cls.builder(), "towline-builder")

    def tearDown(self):
        embedded().remove_all()
        names = [image["name"] for image in embedded().json("image", "ls")]
        self.assertEqual([name for name in names if name.startswith("towline-candidate")], [])


class Applications(Case):
    """Each application serves `/`, and at `/deep` uses files and libraries that `/` does not."""

    def hardens(self, name, recipe, port):
        stand_ins(recipe)
        (project := application(name)).tow("build", "-t", original := unique(), *SHAPE, ".", timeout=BUILD_TIMEOUT)
        [result] = embedded().json("image", "harden", original, hardened := unique(), *SHAPE, *serving(port, "/"))
        self.assertLess(result["after"]["bytes"], result["before"]["bytes"])

        tow("exec", start_server(project, hardened, port), "--", *request(port, "/deep"))

    def migrates(self, project, recipe, port, new_port=None):
        """Returns the JSON of a migration that has to give a working and smaller image without a shell."""
        no_shell = "--test=/tmp/test/busybox test ! -e /bin/sh"
        done, result = migrate(project, base(recipe), *serving(port, "/deep", new_port), no_shell)
        self.assertEqual(done.returncode, 0, f"{done.err}\n{result['patch']}")

        original, migrated = (result["comparison"][side] for side in ["original", "migrated"])
        self.assertEqual((original["ports"], migrated["ports"]), ([port], [new_port or port]))
        self.assertEqual(migrated["answers"][0]["status"], 200)
        self.assertLess(migrated["bytes"], original["bytes"])
        return result


@long_only
class Python(Applications):
    def test_flask_migrates_with_the_packages_that_it_uses(self):
        result = self.migrates(project := application("flask"), "python", 8000)
        self.assertIn("these packages stay in the build stage: make", result["notes"])
        self.assertTrue(result["comparison"]["migrated"]["healthy"])

        # The patch alone gives the same image, whose command still reads its variable.
        run("git", "apply", input=result["patch"], cwd=project.path)
        project.tow("build", "-t", image := unique(), *SHAPE, ".", timeout=BUILD_TIMEOUT)
        self.assertEqual(tow("image", "check", image).out, "no findings")
        start_server(project, image, 9000, "--env=PORT=9000")

    def test_fastapi_migrates_from_a_file_with_windows_line_endings(self):
        project = application("fastapi")
        project.write({"Dockerfile": project.read("Dockerfile").replace("\n", "\r\n")})
        result = self.migrates(project, "python", 8000)
        self.assertEqual(result["comparison"]["doubts"], [])

    def test_an_entrypoint_script_is_beyond_the_rules(self):
        done, result = migrate(application("entrypoint"), base("python"))
        self.assertEqual(done.returncode, 1)
        self.assertEqual([(it["name"], it["needed_by"]) for it in result["missing"]], [("/bin/sh", ["/srv/site/entrypoint.sh"])])
        self.assertIn("--agent", done.err)

    def test_flask_hardens(self):
        self.hardens("flask", "python", 8000)

    def test_fastapi_hardens(self):
        self.hardens("fastapi", "python", 8000)

    def test_entrypoint_hardens(self):
        self.hardens("entrypoint", "python", 8000)


@long_only
class Node(Applications):
    def test_express_migrates_from_alpine(self):
        result = self.migrates(application("express"), "node", 3000)
        self.assertTrue(result["comparison"]["migrated"]["healthy"])

    def test_bundled_migrates_with_a_shared_first_stage(self):
        self.migrates(application("bundled"), "node", 3000)

    def test_yarn_migrates_to_an_unprivileged_port(self):
        self.migrates(application("yarn"), "node", 80, 8080)

    def test_express_hardens(self):
        self.hardens("express", "node", 3000)

    def test_bundled_hardens(self):
        self.hardens("bundled", "node", 3000)

    def test_yarn_hardens(self):
        self.hardens("yarn", "node", 80)


@long_only
class Go(Applications):
    def test_alpine_migrates_out_of_roots_home(self):
        self.migrates(application("go-alpine"), "static", 8080)

    def test_single_migrates_and_keeps_its_compiler_for_the_build(self):
        self.migrates(application("go-single"), "static", 8080)

    def test_alpine_hardens(self):
        self.hardens("go-alpine", "static", 8080)

    def test_single_hardens(self):
        self.hardens("go-single", "static", 8080)


@long_only
class Java(Applications):
    def test_jar_migrates_with_its_options(self):
        self.migrates(application("java-jar"), "java", 8080)

    def test_single_migrates_with_its_volume(self):
        self.migrates(application("java-single"), "java", 8080)

    def test_jar_hardens(self):
        self.hardens("java-jar", "java", 8080)

    def test_single_hardens(self):
        self.hardens("java-single", "java", 8080)


@functools.cache
def small_base():
    """Returns the name of a base with only `httpd`, whose build variant has all of BusyBox."""
    tow("image", "tag", "base:1", "small:dev")
    tow("image", "import", images.build(name := unique(), files={"/bin/httpd": Path("/bin/busybox").read_bytes()}), name)
    tow("image", "harden", name, "small", *SHAPE, "--test=/bin/httpd -e a", "--remove-untested-files")
    return "small"


# The stand-in first leaves the old base, then a page that is missing, and then gets it right.
AGENT = """
version = 1
task = ["--alone"]
run = '''
test "$1" = --alone
case $2 in
  *"gives 404"*) printf 'FROM small\\nCOPY page /www/index.html\\nCMD ["httpd", "-f", "-p", "8000", "-h", "/www"]\\n' >Dockerfile ;;
  *"does not start from small"*) printf 'FROM small\\nCMD ["httpd", "-f", "-p", "8000"]\\n' >Dockerfile ;;
  *"/bin/sh is needed by /start.sh"*) echo hello >page; rm start.sh ;;
esac
echo the agent has finished
'''
"""
SITE = 'FROM base:1\nWORKDIR /www\nRUN echo hello >index.html && mkdir -p /var/lib/site && echo 1 >/var/lib/site/state\n'


@long_only
class Judging(Case):
    builder = staticmethod(buildah)

    def test_a_moved_step_is_built_and_compared_without_a_test(self):
        project = Project({"Dockerfile": SITE + "CMD httpd -f -p 80\n"})
        done = project.tow("image", "migrate", "Dockerfile", "--onto", small_base(), *SHAPE)
        self.assertIn("cp -a --parents /var /www /runtime", done.out)
        self.assertIn("the migrated image listens on port 8080, and answers 2 requests", done.err)
        self.assertRegex(done.err, "its size is .*, and the original's")
        run("git", "apply", input=done.stdout, cwd=project.path)

    def test_another_behaviour_and_a_failing_step_are_failures(self):
        # The new user cannot read the page, which only the comparison shows.
        project = Project({"Dockerfile": 'FROM base:1\nCOPY --chmod=600 page /index.html\nCMD ["httpd", "-f", "-p", "8000"]\n', "page": ""})
        self.assertEqual(migrate(project, small_base())[1]["comparison"], None)
        done, result = migrate(project, small_base(), "--build")
        self.assertEqual(done.returncode, 1)
        self.assertRegex(result["failure"], "GET / on port 8000 gives 40.*, not 200 text/html")

        done, result = migrate(Project({"Dockerfile": "FROM base:1\nWORKDIR /a\nRUN false\n"}), small_base())
        self.assertEqual(done.returncode, 1)
        self.assertIn("+COPY --from=build", result["patch"])

    def test_an_agent_finishes_in_private_and_its_result_awaits_the_review(self):
        (agents := embedded().root / "config/towline/agents").mkdir(exist_ok=True)
        (agents / "stand-in.toml").write_text(AGENT)
        dockerfile = SITE + 'COPY --chmod=755 start.sh /\nCMD ["/start.sh"]\n'
        project = Project({"Dockerfile": dockerfile, "start.sh": "#!/bin/sh\nexec httpd -f -p 8000\n", "towline.toml": 'image = "base:1"\n'})

        done, result = migrate(project, small_base(), "--agent=stand-in", *serving(8000, "/"))
        self.assertEqual((done.returncode, result["failure"], result["agent"]["rounds"]), (0, None, 3), done.err)
        self.assertEqual([it["exit_code"] for it in result["tests"][0]["commands"]], [0])
        self.assertEqual(project.read("Dockerfile"), dockerfile)

        # Only the agent's sandbox and the folder's own builder remain.
        sandbox = result["agent"]["sandbox"]
        self.assertEqual(len(tow("ls", "--names").out.split()), 2)
        self.assertIn("+FROM small", project.tow("diff", sandbox, "--folder").out)
        project.tow("apply", sandbox, "--expect", result["agent"]["digest"])
        self.assertEqual(sorted(path.name for path in project.path.glob("[!.]*")), ["Dockerfile", "page", "towline.toml"])
