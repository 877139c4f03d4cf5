"""`tow image check`, `harden`, `rebase` and `migrate`."""
import functools
import json
import os
import signal
import tarfile
import unittest
from pathlib import Path

import harness
import images
import supply_chain
from clusters import embedded, fleet
from harness import long_only, run
from network import unique
from projects import SMALL, Project, buildah

VM = ["--cpus=1", "--memory=512m", "--disk=1g"]
TOKEN = "ghp_" + "kR8vQ2mZ7xW4nB9cT5yL3pJ6hD1fG0sA8eU2"

SERVICE = """
from flask import Flask, render_template_string
app = Flask(__name__)
app.get("/")(lambda: render_template_string("hello {{ 6 * 7 }}"))
app.run(port=8000)
"""
REQUEST = """python3 -c 'import urllib.request as r; assert r.urlopen("http://localhost:8000").read() == b"hello 42"'"""


def tow(*words, **options):
    return embedded().tow(*words, **options)


def report(*words):
    """Returns the JSON of a command that may fail."""
    return [json.loads(line) for line in tow(*words, "--json", check=False).out.splitlines()]


def imported(**content):
    tow("image", "import", images.build(name := unique(), **content), name)
    return name


def saved(base, script, *flags):
    """Returns the name of the image that a script makes of a base."""
    sandbox, name = embedded().create(image=base, memory="512m"), unique()
    sandbox.sh(script)
    tow("save", sandbox.name, name, *flags)
    sandbox.remove()
    return name


def export(name):
    tow("image", "export", name, layout := harness.root / unique())
    return layout


def unpack(name):
    """Returns the directory with the files of an image of one layer."""
    layout = export(name)
    layer = max((layout / "blobs/sha256").iterdir(), key=lambda blob: blob.read_bytes().startswith(b"\x28\xb5\x2f\xfd"))
    (root := layout / "root").mkdir()
    run("tar", "--zstd", "-xf", layer, "-C", root)
    return root


def findings(name):
    return {(it["id"], it["path"]) for it in report("image", "check", name)}


def predicates(name):
    """Returns the types of an image's verified attestations, as one text."""
    return tow("image", "verify", name, "--json").out


def debian(version):
    """Returns a base with one version of a library."""
    return imported(files=supply_chain.debian({"libexample": version}) | {
        "/var/lib/dpkg/info/libexample.list": "/lib/libexample.so\n", "/lib/libexample.so": version})


@functools.cache
def tool():
    """Returns an image whose script runs on the dynamically linked `sed`, and has flaws."""
    base = imported(programs=["/usr/bin/sed", "/usr/bin/stat"], files={
        "/app/greet": "#!/usr/bin/sed -nf\nr /app/greeting\n", "/app/greeting": "hello\n", "/app/input": "x\n",
        "/app/marker": "", "/app/unused": "x", "/usr/bin/apt-get": "x"})
    return saved(base, f"chmod 4755 /usr/bin/sed; chmod 666 /app/greeting; echo {TOKEN} >/app/token",
                 "--allow-secret=/app/token", "--reason=a test")


TESTS = ["--test=/app/greet /app/input", "--test=/usr/bin/stat /app/marker"]


class Case(unittest.TestCase):
    def assert_nothing_is_left(self, name):
        names = [image["name"] for image in embedded().json("image", "ls")]
        self.assertEqual([it for it in names if it == name or it.startswith("towline-candidate")], [])
        self.assertEqual(tow("ls", "--names").out, self.sandboxes)

    def setUp(self):
        self.sandboxes = tow("ls", "--names").out

    def fails(self, verb, image, *flags):
        """Runs a command that must tag nothing, and returns its errors."""
        done = tow("image", verb, image, name := unique(), *SMALL, *flags, check=False)
        self.assertNotEqual(done.returncode, 0, done.err)
        self.assert_nothing_is_left(name)
        return done.err


class Harden(Case):
    def test_an_image_loses_its_flaws_and_then_lacks_a_scripts_shell(self):
        self.assertEqual(findings(tool()) - {("shell", "/bin/ash"), ("package-manager", "/bin/dpkg"),
                                             ("package-manager", "/bin/rpm")}, {
            ("root-user", "config: User"), ("setuid", "/usr/bin/sed"), ("shell", "/bin/sh"), ("shell", "/bin/busybox"),
            ("package-manager", "/usr/bin/apt-get"), ("world-writable", "/app/greeting"), ("secret", "/app/token")})
        [result] = embedded().json("image", "harden", tool(), name := unique(), *SMALL, *TESTS, "--remove-untested-files")
        self.assertIn(("/app/unused", "untested"), [(it["name"], it["reason"]) for it in result["removed"]])
        self.assertEqual(result["stripped"], ["/usr/bin/sed"])
        self.assertEqual([[it["exit_code"] for it in test["commands"]] for test in result["tests"]], [[0, 0], [0, 0]])
        self.assertEqual(tow("image", "check", name).out, "no findings")
        self.assertEqual(sorted(os.listdir(unpack(name) / "app")), ["greet", "greeting", "input", "marker"])
        self.assertIn("harden", predicates(name))
        script = saved("base:1", "printf '#!/bin/sh\\ntrue\\n' >/run.sh; chmod +x /run.sh")
        self.assertIn("missing shell /bin/sh, needed by /run.sh",
                      self.fails("rebase", script, "--onto", name, "--test=/run.sh"))
        tow("image", "rebase", script, unique(), "--onto", name, *SMALL, "--allow-missing", "--test=/usr/bin/stat /run.sh")

    def test_the_applications_untested_files_stay_and_the_rest_is_named(self):
        done = tow("image", "harden", tool(), name := unique(), *SMALL, *TESTS)
        self.assertRegex(done.err, "removed .* of shells: /bin/busybox")
        self.assertRegex(done.err, "removed .* of package managers: /usr/bin/apt-get")
        self.assertEqual(findings(name), {("secret", "/app/token")})
        self.assertIn("unused", os.listdir(unpack(name) / "app"))

    @long_only
    def test_a_microvm_gives_the_same_image(self):
        digests = [tow("image", "harden", tool(), unique(), *flags, *TESTS).out for flags in [SMALL, VM]]
        self.assertEqual(*digests)

    @long_only
    def test_a_users_result_stays_in_the_project(self):
        for project in (projects := [unique(), unique()]):
            fleet().operator.tow("project", "create", project)
        user, stranger = map(fleet().user, projects)
        user.tow("image", "import", images.build(name := unique(), programs=["/usr/bin/curl"]), name)
        [result] = user.json("image", "harden", name, f"{name}:min", *SMALL, "--test=curl --version")
        self.assertEqual((result["attested"], result["findings"]), (True, []))
        self.assertIn("no image", stranger.tow("image", "check", result["image"]["digest"], check=False).err)

    @long_only
    def test_a_failing_test_tags_nothing(self):
        for test, message in [("false", "fails on the original image: `false` exited with 1"),
                              ("nowhere", "exited with 127"),
                              ("touch /app/log", "fails on the hardened image"),
                              ("true && true", "needs a shell")]:
            self.assertIn(message, self.fails("harden", tool(), "--test", test))
        self.assertIn("did not finish within", self.fails("harden", tool(), "--test=sleep 600", "--timeout=1s"))
        self.assertIn("has no /gone to keep", self.fails("harden", tool(), "--test=true", "--keep=/gone"))
        self.assertIn("is root", self.fails("harden", tool(), "--test=true", "--user=0"))
        tow("image", "harden", tool(), unique(), *SMALL, "--test=touch /app/log", "--chown=/app")

    @long_only
    def test_an_interrupt_removes_the_sandbox_and_the_candidate(self):
        project, name = Project({}), unique()
        test = "sh -c 'test $(id -u) = 0 || { echo second; sleep 600; }'"
        process = project.start("image", "harden", tool(), name, *SMALL, "--test", test)
        project.until_error(process, "second")
        process.send_signal(signal.SIGINT)
        self.assertEqual(process.wait(harness.TIMEOUT), 130)
        self.assert_nothing_is_left(name)
        self.assertEqual(list(embedded().root.rglob(".image-*")), [])

    @long_only
    def test_a_deleted_secret_is_found_and_never_printed(self):
        name = saved(tool(), "rm /app/token")
        done = tow("image", "check", name, "--ignore=shell,setuid", check=False)
        self.assertEqual(done.returncode, 1)
        self.assertRegex(done.out, r"secret +/app/token .*still in layer 2")
        self.assertNotRegex(done.out, f"{TOKEN}|setuid")


class Rebase(Case):
    @long_only
    def test_the_new_bases_packages_are_never_hidden(self):
        status = supply_chain.debian({"libexample": "1.1", "extra": "5"})["/var/lib/dpkg/status"]
        image = saved(debian("1.0"), f"echo '{status}' >/var/lib/dpkg/status; echo 1.1 >/lib/libexample.so; echo x >/own")
        test = "grep -c -e '^Version: 1.2$' -e '^Package: extra$' /var/lib/dpkg/status"
        done = tow("image", "rebase", image, name := unique(), "--onto", debian("1.2"), *SMALL,
                   f"--test={test}", "--test=grep -qx 1.2 /lib/libexample.so", "--test=grep -q x /own")
        self.assertIn("libexample: the new base's 1.2 replaces 1.1\n2\n", done.err)
        self.assertIn("rebase", predicates(name))

    @long_only
    def test_missing_libraries_interpreters_and_users_are_named(self):
        passwd = "root:x:0:0::/:/bin/sh\nweb:x:33:33::/:\n"
        base = imported(programs=["/usr/bin/sed"], files={"/etc/passwd": passwd})
        image = saved(base, "cp /usr/bin/sed /own; echo '#!/usr/bin/sed -f' >/script; chmod +x /script", "--user=web")
        bare = imported()
        [result] = report("image", "rebase", image, unique(), "--onto", bare, *SMALL, "--test=true")
        self.assertIsNone(result["image"])
        self.assertLessEqual({("library", "libc.so.6"), ("interpreter", "/usr/bin/sed"), ("user", "web")},
                             {(it["kind"], it["name"]) for it in result["missing"]})

    @long_only
    def test_a_policy_that_requires_a_signature_admits_the_candidate(self):
        policy = embedded().policy('[images]\nrequire = ["signature"]\n')
        image = saved("base:1", "echo x >/own")
        tow("image", "rebase", image, name := unique(), "--onto", imported(), *SMALL, "--policy", policy, "--test=cat /own")
        self.assertIn("rebase", predicates(name))

    @long_only
    def test_refusals_tag_nothing(self):
        base, bare = debian("1.0"), imported()
        status = supply_chain.debian({"libexample": "1.0", "extra": "5"})["/var/lib/dpkg/status"]
        installed = saved(base, f"echo '{status}' >/var/lib/dpkg/status")
        rpm = saved(base, "mkdir /var/lib/rpm; echo x >/var/lib/rpm/rpmdb.sqlite")
        for image, flags, message in [
                (installed, ["--onto", bare, "--test=true"], "packages of debian 12 (extra)"),
                (rpm, ["--onto", base, "--test=true"], "cannot be merged"),
                (base, ["--onto", bare, "--test=true"], "no saved layers"),
                (installed, ["--onto", base, "--from", bare, "--test=true"], "does not start with"),
                (installed, ["--onto", base, "--test=nowhere"], "exited with 127"),
                (installed, ["--onto=local", "--test=true"], "has no layers")]:
            self.assertIn(message, self.fails("rebase", image, *flags))


@long_only
class Migrate(Case):
    def test_the_patch_applies_and_the_missing_shell_is_named(self):
        tow("image", "harden", tool(), base := unique(), *SMALL, *TESTS)
        text = "\ufeffFROM base:1 AS app\r\nCOPY run.sh /\r\nRUN apt-get install -y curl\r\nUSER web\r\n"
        project = Project({"Dockerfile": text, "run.sh": "#!/bin/bash\n"})
        done = project.tow("image", "migrate", "Dockerfile", "--onto", base, "--json", check=False)
        self.assertEqual(done.returncode, 1)
        result = json.loads(done.out)
        self.assertEqual({it["name"]: it["needed_by"] for it in result["missing"]}, {
            "/bin/sh": ["line 3 (RUN)"], "/bin/bash": ["run.sh"], "apt-get": ["line 3 (RUN)"], "web": ["line 4 (USER)"]})
        patch = project.tow("image", "migrate", "Dockerfile", "--onto", base, check=False).stdout
        self.assertEqual(patch.decode(), result["patch"])
        run("git", "apply", input=patch, cwd=project.path)
        self.assertEqual((project.path / "Dockerfile").read_bytes().decode(), text.replace("base:1", base))

    def test_a_plain_command_no_longer_needs_the_shell(self):
        tow("image", "harden", tool(), base := unique(), *SMALL, *TESTS)
        project = Project({"Dockerfile": "FROM base:1\nCMD stat '/app/my file'\n"})
        done = project.tow("image", "migrate", "Dockerfile", "--onto", base)
        self.assertIn('+CMD ["stat", "/app/my file"]', done.out)
        self.assertIn("line 2 now runs its command without a shell", done.err)

    def test_the_patched_dockerfile_is_built_and_tested(self):
        tow("image", "import", buildah(), "towline-builder")
        project = Project({"Dockerfile": "FROM base:1\nRUN cp /lib/libexample.so /built\n"})
        migrate = ["image", "migrate", "Dockerfile", "--onto", debian("2.0"), *SMALL]
        self.assertIn("+FROM", project.tow(*migrate, "--test=grep -x 2.0 /built").out)
        self.assertIn("the test fails", project.tow(*migrate, "--test=false", check=False).err)
        project.tow("rm", "--force", *set(tow("ls", "--names").out.split()) - set(self.sandboxes.split()))
        self.assert_nothing_is_left("migration")


@long_only
class Debian(Case):
    @classmethod
    def setUpClass(cls):
        supply_chain.install(embedded().root / "cache")
        if not (supply_chain.TOOLS.parent / "debian.tar").exists():
            raise unittest.SkipTest("tests/setup/supply-chain.sh image has not been run")
        tow("image", "import", supply_chain.TOOLS.parent / "debian.tar", "hardening-debian")

    def test_applications_work_on_paths_that_their_test_did_not_take(self):
        script = ("pip install -q --break-system-packages --no-index --find-links /packages flask six\n"
                  "mkdir /app; cd /app; npm install --silent --offline --no-audit --prefix /app /packages/*.tgz; echo about >about.html")
        image = saved("hardening-debian", script)
        python = ("import flask, six, sqlite3, ssl, xml.dom.minidom, zoneinfo; zoneinfo.available_timezones(); "
                  "assert ssl.create_default_context().get_ca_certs(); open('/app/about.html')")
        node = "require('/app/node_modules/debug'); new Date().toLocaleString('de', {timeZone: 'Asia/Tokyo'})"

        for program, flag, probe, other in [("python3", "-c", python, "nodejs"), ("node", "-e", node, "python3.11-minimal")]:
            [result] = embedded().json("image", "harden", image, name := unique(), *SMALL, f"--test={program} {flag} 0")
            tow("run", "--rm", "--no-sync", "--image", name, *SMALL, "--", program, flag, probe)
            self.assertEqual(result["findings"], [])
            self.assertLessEqual({("dash", "shell"), ("dpkg", "package-manager"), ("npm", "package-manager"),
                                  ("python3-pip", "package-manager"), ("hello", "unused"), (other, "unused")},
                                 {(it["name"], it["reason"]) for it in result["removed"]})

    def test_a_web_service_shrinks_and_keeps_its_sbom(self):
        script = ("pip install -q --break-system-packages --no-index --find-links /packages flask six\n"
                  f"mkdir /app; cat >/app/main.py <<'EOF'{SERVICE}EOF")
        image = saved("hardening-debian", script, '--cmd=["python3", "/app/main.py"]')
        [result] = embedded().json("image", "harden", image, name := unique(), *SMALL, "--serve=8000", "--test", REQUEST,
                                   "--remove-untested-files")
        sizes = [embedded().json("image", "inspect", it)[0]["bytes"] for it in [image, name]]
        self.assertLess(sizes[1], sizes[0] / 2)
        self.assertLess(result["after"]["bytes"], result["before"]["bytes"] / 2)
        self.assertEqual(findings(name), set())
        uid = tow("run", "--rm", "--no-sync", "--image", name, *SMALL, "--", "python3", "-c", "import os; print(os.getuid())")
        self.assertEqual(uid.out, "65532")

        root, owners = unpack(name), set()
        remains = lambda path: (root / path).is_file() and not (root / path).is_symlink()
        with tarfile.open(supply_chain.TOOLS.parent / "debian.tar") as outer, \
                tarfile.open(fileobj=outer.extractfile("layer.tar")) as layer:
            for entry in layer:
                if entry.name.startswith("./var/lib/dpkg/info/") and entry.name.endswith(".list") and any(
                        remains(path[1:]) for path in layer.extractfile(entry).read().decode().splitlines()):
                    owners.add(Path(entry.name).stem.split(":")[0])
        listed = {it["name"].lower() for it in json.loads(tow("image", "sbom", name).out)["components"]}
        self.assertLessEqual({"libc6", "python3.11-minimal"}, owners)
        self.assertLessEqual(owners | {"flask", "jinja2", "markupsafe", "werkzeug"}, listed)
        self.assertEqual(listed & {"bash", "dash", "dpkg", "hello", "nodejs", "npm", "pip", "six"}, set())

        script = saved("hardening-debian", "printf '#!/bin/bash\\necho hi\\n' >/usr/local/bin/hi; chmod +x /usr/local/bin/hi")
        self.assertIn("missing shell /bin/bash, needed by /usr/local/bin/hi",
                      self.fails("rebase", script, "--onto", name, "--test=hi"))
