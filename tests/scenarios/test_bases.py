"""The hardened bases, from `tow image build-base` and from packaging/base-images/build.sh."""
import functools
import json
import os
import shutil
import tarfile
import unittest
import zipfile
from pathlib import Path

import harness
import supply_chain
from clusters import fleet
from harness import HERE, PYTHON, long_only, run, wait_for
from network import INSIDE, network, unique
from projects import SMALL

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "towline-bases")
DEBIAN = "127.0.0.1:1/debian:13"
PORT = 8089
BUILD_TIMEOUT = 1800
SHAPE = ("--isolation=process", "--cpus=1", "--memory=1g")


@functools.cache
def user():
    """Returns the machine of a user who is no operator, on a cluster with Syft."""
    supply_chain.install(fleet().root / "node-cache")
    return fleet().user("bases")


def tow(*words, **options):
    return user().tow(*words, **options)


@functools.cache
def mirror():
    """Serves the mirror and imports Debian. Returns the folder, in which a test may add other mirrors."""
    if not (CACHE / "mirror").exists():
        raise unittest.SkipTest("tests/setup/base-mirror.py has not been run")
    (folder := harness.root / "mirror").mkdir()
    for name in ["debian", "debian-security", "node", "npm"]:
        (folder / name).symlink_to(CACHE / "mirror" / name)

    network().serve("mirror", PYTHON, "-m", "http.server", "--bind", INSIDE, "--directory", folder, str(PORT))
    wait_for("the mirror", lambda: not run("curl", "-sf", f"http://{INSIDE}:{PORT}/", check=False).returncode)
    tow("image", "import", CACHE / "debian.tar", DEBIAN)
    return folder


def build_base(recipe, *flags, host="mirror.corp.example", node="node", shape=SHAPE, **options):
    mirror()
    url = f"http://{host}:{PORT}"
    return tow("image", "build-base", recipe, "--image", DEBIAN, "--disk=4g", *shape, "--json",
               f"--debian-mirror={url}/debian", f"--node-mirror={url}/{node}", f"--npm-registry={url}/npm",
               *flags, timeout=BUILD_TIMEOUT, **options)


@functools.cache
def built(recipe):
    policy = user().policy('[egress]\nallow = ["mirror.corp.example"]\n')
    return json.loads(build_base(recipe, "--policy", policy).out)


def run_in(image, *command, flags=(), **options):
    return tow("run", "--quiet", "--new", "--rm", "--no-sync", "--image", image, *SMALL, *flags, "--", *command, **options)


def create(image):
    return user().create(image=image, memory="1g")


def put(sandbox, path, content):
    """Copies a file into a sandbox, which needs no program there."""
    local = harness.root / unique()
    local.write_bytes(content.encode() if isinstance(content, str) else content)
    local.chmod(0o755)
    tow("cp", "--user=root", local, f"{sandbox.name}:{path}")


def copy(source, target, path, destination=None):
    """Copies a directory to another sandbox, as `COPY --from` does."""
    tow("cp", f"{source.name}:{path}", local := harness.root / unique())
    tow("cp", "--user=root", f"{local}/.", f"{target.name}:{destination or path}")


def config(image):
    """Returns an image's settings. It reads them from an archive as the workflow that publishes the bases does."""
    tow("image", "export", image, archive := harness.root / f"{unique()}.tar")
    tagged = image if ":" in image else f"{image}:latest"
    return json.loads(run("skopeo", "inspect", "--config", f"oci-archive:{archive}:{tagged}").out)["config"]


class Base:
    """The checks that every recipe must pass."""
    recipe = ""
    uid = 65532
    # Packages that the SBOM of the runtime image must list.
    packages = ()
    findings = frozenset()

    def setUp(self):
        self.result = built(self.recipe)
        self.runtime, self.dev = self.result["image"]["name"], self.result["dev"]["name"]
        self.assertEqual([self.runtime, self.dev], [f"hardened-{self.recipe}", f"hardened-{self.recipe}:dev"])
        self.addCleanup(user().remove_all)

    def test_a_build_from_the_same_packages_has_the_same_digests(self):
        larger = ["--isolation=process", "--cpus=2", "--memory=3g"]
        again = json.loads(build_base(self.recipe, host="other.corp.example", shape=larger).out)
        for key in ["dev", "image"]:
            self.assertEqual(again[key]["digest"], self.result[key]["digest"], key)

    def test_both_images_are_attested(self):
        for image in [self.runtime, self.dev]:
            tow("image", "verify", image, "--require", "sbom,provenance")
            definition = json.loads(tow("image", "provenance", image).out)["buildDefinition"]
            self.assertEqual(definition["resolvedDependencies"][0]["name"], DEBIAN)
            seen = definition["internalParameters"]["seenByNode"]
            self.assertIn(f"install.sh {self.recipe}", json.dumps(seen["commands"]))
            self.assertIn(".corp.example", json.dumps(seen["hosts"]))

    def test_the_runtime_is_hardened_and_its_packages_are_listed(self):
        report = tow("image", "check", self.runtime, "--json", check=False).out
        self.assertEqual({json.loads(line)["id"] for line in report.splitlines()}, self.findings, report)
        self.assertEqual(config(self.runtime)["User"], f"{self.uid}:{self.uid}")

        listed = {it["name"] for it in json.loads(tow("image", "sbom", self.runtime).out)["components"]}
        self.assertLessEqual({"ca-certificates", "tzdata", *self.packages}, listed)
        self.assertEqual(listed & {"apt", "dpkg", "maven", "npm", "perl-base", "pip"}, set())

    def test_the_build_variant_has_root_and_apt(self):
        self.assertEqual(run_in(self.dev, "sh", "-ec", "apt-get check >/dev/null; dpkg --audit; id -u").out, "0")


@long_only
class Static(Base, unittest.TestCase):
    recipe = "static"

    def test_a_static_program_runs(self):
        put(sandbox := create(self.runtime), "/busybox", Path("/bin/busybox").read_bytes())
        self.assertEqual(sandbox.exec("/busybox", "whoami").out, "nonroot")

    def test_a_microvm_builds_the_same_images(self):
        again = json.loads(build_base("static", shape=["--cpus=1", "--memory=1g"]).out)
        for key in ["dev", "image"]:
            self.assertEqual(again[key]["digest"], self.result[key]["digest"], key)

    def test_a_failed_build_changes_no_name_and_leaves_nothing(self):
        before = user().json("image", "ls")
        for flags, message in [
            (["--policy=none"], "could not install the packages of the recipe static"),
            ([f"--security-mirror=http://mirror.corp.example:{PORT}/missing"], "404"),
        ]:
            failed = build_base("static", *flags, check=False)
            self.assertNotEqual(failed.returncode, 0)
            self.assertIn(message, failed.err)

        failed = tow("image", "build-base", "static", "--image=base:1", "--policy=none", *SMALL, check=False)
        self.assertIn("need an image of Debian 13", failed.err)
        self.assertEqual([(it["name"], it["digest"]) for it in user().json("image", "ls")],
                         [(it["name"], it["digest"]) for it in before])
        self.assertEqual(tow("ls", "--names").out, "")


@long_only
class Glibc(Base, unittest.TestCase):
    recipe = "glibc"
    packages = ("libc6", "libgcc-s1", "libstdc++6")

    def test_a_compiled_program_runs(self):
        source = '#include <math.h>\n#include <stdio.h>\nint main(int n, char **v) { printf("%.3f", cbrt(n + 1)); }\n'
        run("cc", "-x", "c", "-", "-lm", "-o", program := harness.root / unique(), input=source)
        put(sandbox := create(self.runtime), "/program", program.read_bytes())
        self.assertEqual(sandbox.exec("/program").out, "1.260")


def wheel():
    """Returns a package with a module and the command `greet`."""
    info = "greeter-1.0.dist-info"
    files = {
        "greeter.py": "def main():\n    print('hello from', __file__)\n",
        f"{info}/METADATA": "Metadata-Version: 2.1\nName: greeter\nVersion: 1.0\n",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        f"{info}/entry_points.txt": "[console_scripts]\ngreet = greeter:main\n",
        f"{info}/RECORD": "",
    }
    with zipfile.ZipFile(path := harness.root / unique(), "w") as archive:
        for name, text in files.items():
            archive.writestr(name, text)
    return path.read_bytes()


@long_only
class Python(Base, unittest.TestCase):
    recipe = "python"
    packages = ("libssl3t64", "python3.13-minimal")

    def test_the_usual_ways_to_install_work_in_the_runtime(self):
        dev, runtime = create(self.dev), create(self.runtime)
        put(dev, package := "/tmp/greeter-1.0-py3-none-any.whl", wheel())
        install = f"install --no-index --ignore-installed {package}"
        dev.sh(f"pip {install} --prefix=/install; pip {install}; pip {install} --user\n"
               f"python -m venv /opt/venv; /opt/venv/bin/pip {install}")

        site = "lib/python3.13/site-packages"
        dev.sh(" && ".join(f"test -f {prefix}/{site}/greeter.py" for prefix in ["/install", "/usr/local", "/root/.local"]))
        copy(dev, runtime, "/opt")
        self.assertEqual(runtime.exec("/opt/venv/bin/greet").out, f"hello from /opt/venv/{site}/greeter.py")

        copy(dev, runtime, "/install", "/usr/local")
        self.assertEqual(runtime.exec("greet").out, f"hello from /usr/local/{site}/greeter.py")
        names = "import importlib.metadata as m; print([it.name for it in m.distributions()])"
        self.assertEqual(runtime.exec("python", "-c", names).out, "['greeter']")


@long_only
class Node(Base, unittest.TestCase):
    recipe = "node"
    uid = 1000
    packages = ("libc6", "node")

    def test_what_npm_installs_runs_as_the_user_node(self):
        dev, runtime = create(self.dev), create(self.runtime)
        put(dev, "/tmp/greet", "#!/usr/bin/env node\nconsole.log(require('os').userInfo().username, process.version)\n")
        manifest = json.dumps({"name": "greeter", "version": "1.0.0", "bin": {"greet": "greet"}})
        dev.sh(f"mkdir /greeter /app; cd /greeter; mv /tmp/greet .; echo '{manifest}' >package.json; npm pack\n"
               "cd /app; npm init --yes; npm install --offline /greeter/greeter-1.0.0.tgz; npx greet; yarn --version")

        copy(dev, runtime, "/app")
        version = dev.sh("echo $NODE_VERSION")
        self.assertEqual(runtime.exec("/app/node_modules/.bin/greet").out, f"node v{version}")
        components = json.loads(tow("image", "sbom", self.runtime).out)["components"]
        self.assertEqual([it["version"] for it in components if it["name"] == "node"], [version])

    def test_a_download_with_another_checksum_is_refused(self):
        shutil.copytree(mirror() / "node", damaged := mirror() / "damaged")
        for archive in damaged.glob("*/*.tar.xz"):
            tarfile.open(archive, "w:gz").close()

        failed = build_base("node", node="damaged", check=False)
        self.assertNotEqual(failed.returncode, 0)
        self.assertIn("Hash Sum mismatch", failed.err)


@long_only
class Java(Base, unittest.TestCase):
    recipe = "java"
    packages = ("openjdk-21-jre-headless",)

    def test_a_jar_of_the_build_variant_runs(self):
        dev, runtime = create(self.dev), create(self.runtime)
        put(dev, "/tmp/App.java", """public class App { public static void main(String[] arguments) {
            System.out.print(System.getProperty("user.name") + " " + System.getenv("JAVA_HOME")); } }""")
        dev.sh("mkdir /app; cd /tmp; javac App.java; jar cfe /app/app.jar App App.class; mvn --version")

        copy(dev, runtime, "/app")
        self.assertEqual(runtime.exec("java", "-jar", "/app/app.jar").out, "nonroot /opt/java/openjdk")


@long_only
class Postgres(Base, unittest.TestCase):
    recipe = "postgres"
    uid = 999
    packages = ("libpq5", "postgresql-17")
    findings = frozenset({"shell"})

    def start(self, sandbox, *flags):
        tow("exec", "--no-sync", "--detach", *flags, sandbox.name, "--", "docker-entrypoint.sh", "-c", "work_mem=7MB")
        wait_for("PostgreSQL", lambda: not sandbox.exec("pg_isready", "--host=localhost", check=False).returncode, 180)

    def test_the_settings_are_those_of_the_official_image(self):
        settings = config(self.runtime)
        self.assertEqual([settings[key] for key in ["ExposedPorts", "Volumes", "StopSignal"]],
                         [{"5432/tcp": {}}, {"/var/lib/postgresql/data": {}}, "SIGINT"])
        self.assertIn("needs POSTGRES_PASSWORD", run_in(self.runtime, "postgres", check=False).err)

    def test_a_database_is_initialised_once(self):
        name, password = 'the "shop"', "it's $secret"
        settings = ["--env=POSTGRES_USER=clerk", f"--env=POSTGRES_DB={name}", "--env=POSTGRES_PASSWORD_FILE=/password"]
        # As in the official image, a client on loopback would otherwise need no password.
        settings.append("--env=POSTGRES_INITDB_ARGS=--auth-host=scram-sha-256 --no-sync")
        sandbox = create(self.runtime)
        put(sandbox, "/password", password)
        scripts = "/docker-entrypoint-initdb.d"
        put(sandbox, f"{scripts}/1.sql", "create table items (name text); insert into items values ('pen')")
        put(sandbox, f"{scripts}/2.sh", """psql -U "$POSTGRES_USER" -d "$POSTGRES_DB" -c "insert into items values ('ink')" """)

        def query(sql, word=password):
            return sandbox.exec("env", f"PGPASSWORD={word}", "psql", "-h", "localhost", "-U", "clerk", "-d", name, "-Atc", sql, check=False)

        # The second start is as root, which hands over to the user postgres.
        for flags in [[], ["--user=0"]]:
            self.start(sandbox, *settings, *flags)
            self.assertEqual(query("select string_agg(name, ' '), current_setting('work_mem') from items").out, "pen ink|7MB")
            self.assertEqual(query("select auth_method from pg_hba_file_rules where address = 'all'").out, "scram-sha-256")
            self.assertIn("password authentication failed", query("select", "wrong").err)
            sandbox.exec("pg_ctl", "--wait", "stop")

    def test_a_failed_script_stops_later_starts_too(self):
        sandbox = create(self.runtime)
        put(sandbox, "/docker-entrypoint-initdb.d/1.sql", "nonsense")
        for message in ["syntax error", "failed earlier"]:
            start = sandbox.exec("env", "POSTGRES_PASSWORD=x", "docker-entrypoint.sh", "postgres", check=False)
            self.assertIn(message, start.err)

    def test_it_serves_as_a_service(self):
        owner = create(self.runtime)
        tow("service", "add", self.runtime, "--sandbox", owner.name)
        self.assertEqual(owner.sh('psql "$DATABASE_URL" -Atc "select 6 * 7"'), "42")


@long_only
class Script(unittest.TestCase):
    def build(self, recipe, *flags):
        if not (CACHE / f"{recipe}.description").exists():
            self.skipTest(f"packaging/base-images/build.sh --download-once {recipe} has not been run")
        env = user().env | {"PATH": f"{harness.binaries}:{harness.PATH}", "XDG_CACHE_HOME": str(CACHE.parent)}
        script = HERE.parents[1] / "packaging/base-images/build.sh"
        done = run(*user().prefix, script, "--offline", recipe, *SMALL, *flags, "--json", env=env, timeout=BUILD_TIMEOUT)
        result = json.loads(done.out)
        self.assertEqual(result["findings"], [])
        return result

    def test_static_with_another_user(self):
        self.assertEqual(self.build("static", "--user=7:7")["user"], "7:7")

    def test_python_and_a_rebase_onto_it(self):
        self.build("python")
        sandbox = create("debian-python:full")
        put(sandbox, "/app", "#!/usr/bin/env python\nimport os, copied\nassert os.getuid()\n")
        put(sandbox, "/usr/local/lib/python3.13/site-packages/copied.py", "")
        tow("save", sandbox.name, name := unique())
        tow("image", "rebase", name, unique(), "--onto=hardened-python", *SMALL, "--test=/app")
