"""The code interpreter of packaging/e2b, and template builds, through E2B's SDKs."""
import functools
import json
import os
import textwrap
import time
import unittest
import urllib.error
import urllib.request

import e2b_api
import harness
import images
import registries
from clusters import Sandbox
from e2b_images import AGENTS, CURRENT, PACKAGES, archive, cluster, with_interpreter
from harness import long_only, run, wait_for
from network import unique

VERBS = "--verbs=create,exec,stop,remove,images"
PRELUDE = """
import os, pathlib, threading, time

def fails(kind, text, call, *arguments, **options):
    try:
        call(*arguments, **options)
    except kind as error:
        assert text in str(error), error
        return str(error)
    raise AssertionError(f"no error with {text}")
"""
INTERPRETER = """
import atexit, base64, e2b_code_interpreter
sandbox = e2b_code_interpreter.Sandbox.create(envs={"GREETING": "hello"}, request_timeout=600)
atexit.register(sandbox.kill)
run = sandbox.run_code
"""


def node(script, env):
    script = "import assert from 'node:assert/strict'\n" + script
    return run(harness.NODE, "--input-type=module", input=script, env=env, cwd=PACKAGES)


@long_only
class Interpreter(unittest.TestCase):
    def check(self, script):
        with_interpreter().python(PRELUDE + INTERPRETER + textwrap.dedent(script), sdk=CURRENT)

    def test_output_results_and_errors(self):
        self.check(r"""
            streamed = []
            first = run("import sys\nx = 41\nprint('é'); print('bad', file=sys.stderr)\nx + 1", on_stdout=streamed.append)
            assert (first.text, first.logs.stdout, first.logs.stderr) == ("42", ["é\n"], ["bad\n"]), first
            assert [it.line for it in streamed] == ["é\n"] and first.execution_count == 1
            assert run("    str(x)").text == "41"
            assert "".join(run("!pwd").logs.stdout).strip() == "/home/user"
            assert run("{'a': [1, None]}").results[0].json == {"a": [1, None]}
            assert run("[object(), float('nan')]").results[0].json is None

            table = run("import pandas\npandas.DataFrame({'a': [1, 2], 'b': [0.5, None]})").results[0]
            assert "<table" in table.html and table.data == {"a": [1, 2], "b": [0.5, None]}, table.data
            [figure] = run("import matplotlib.pyplot as plt\nplt.plot([1, 3, 2])\nplt.show()").results
            assert base64.b64decode(figure.png).startswith(b"\x89PNG") and not figure.is_main_result

            error = run("def f(): return 1 / 0\nf()").error
            assert (error.name, error.value) == ("ZeroDivisionError", "division by zero")
            assert "return 1 / 0" in error.traceback and "\x1b" not in error.traceback
            assert run("def").error.name == "SyntaxError" and run("%nothing").error.name == "UsageError"
            assert run("input()").error.name == "StdinNotImplementedError"
            flood = run("for i in range(3000): print(i, flush=True)")
            assert "".join(flood.logs.stdout).split() == [str(i) for i in range(3000)]
        """)

    def test_variables_last_for_one_execution(self):
        self.check(r"""
            code = "import os; print(ascii([os.getenv('GREETING'), os.getenv('ONCE')]))"
            text = "'\"\n$(id) \\ é"
            assert run(code, envs={"GREETING": "hi", "ONCE": text}).logs.stdout == [ascii(["hi", text]) + "\n"]
            assert run("1 / 0", envs={"ONCE": "1"}).error
            assert run(code).logs.stdout == ["['hello', None]\n"]
            fails(SandboxException, "invalid variable", run, "1", envs={"A=B": "1"})
        """)

    def test_a_timeout_interrupts_and_a_crash_is_reported(self):
        self.check("""
            run("import os, time; kept = 1")
            fails(TimeoutException, "", run, "time.sleep(3600)", timeout=2)
            assert run("kept", timeout=60).text == "1"
            assert run("os._exit(1)").error.name == "ContextRestarting"
            assert run("kept").error.name == "NameError"
        """)

    def test_the_server_returns_after_it_was_killed(self):
        self.check("""
            assert run("import bs4, openpyxl, requests, scipy, seaborn, sklearn").error is None
            sandbox.commands.run("pkill -KILL -f '[p]ython'; sleep 1; until curl -fs localhost:49999/health; do sleep 1; done")
            assert run("import os; os.environ['GREETING']").text == "hello"
        """)

    def test_contexts_and_languages(self):
        self.check("""
            context = sandbox.create_code_context(cwd="/tmp")
            assert [it.cwd for it in sandbox.list_code_contexts()] == ["/home/user", "/tmp"]
            assert run("import os; x = os.getcwd(); x", context=context).text == "/tmp"
            assert run("x").error.name == "NameError"

            # A restart does not wait for the execution.
            began, ended = threading.Event(), []
            endless = lambda: ended.append(run("print(flush=True)\\nwhile True: pass", context=context, on_stdout=lambda _: began.set()))
            (thread := threading.Thread(target=endless)).start()
            assert began.wait(60) and run("2").text == "2"
            sandbox.restart_code_context(context)
            thread.join()
            assert ended[0].error.name == "ContextRestarting" and run("x", context=context).error.name == "NameError"
            sandbox.remove_code_context(context)
            fails(NotFoundException, "no context", run, "1", context=context)
            fails(SandboxException, "not a directory", sandbox.create_code_context, cwd="/missing")

            fails(SandboxException, "no kernel for the language `javascript`", run, "1", language="js")
            sandbox.commands.run("python3 -m ipykernel install --user --name snake")
            assert run("1 + 1", language="snake").text == "2"
            fails(SandboxException, "only Python", run, "1", language="snake", envs={"A": "1"})

            listeners = sandbox.commands.run("ss -Htln").stdout.splitlines()
            assert all(line.split()[3].startswith("127.") for line in listeners) and listeners, listeners
        """)

    def test_javascript(self):
        api = with_interpreter()
        node("""
            import { Sandbox } from '@e2b/code-interpreter'
            const sandbox = await Sandbox.create()
            const context = await sandbox.createCodeContext({ cwd: '/tmp' })
            const done = await sandbox.runCode('import os; print(os.getcwd()); os.environ["A"]', { context, envs: { A: 'b' } })
            assert.deepEqual([done.logs.stdout, done.text], [['/tmp\\n'], 'b'])
            assert.match((await sandbox.runCode('import pylab; pylab.plot([1]); pylab.show()')).results[0].png, /^iVBOR/)
            await assert.rejects(sandbox.runCode('while True: pass', { timeoutMs: 2000 }), { name: 'TimeoutError' })
            assert.equal((await sandbox.runCode('1 / 0')).error.name, 'ZeroDivisionError')
            await sandbox.restartCodeContext(context)
            await sandbox.removeCodeContext(context)
            assert.equal((await sandbox.listCodeContexts()).length, 1)
            await sandbox.kill()
        """, api.variables())

    def test_microvms_get_a_running_kernel_with_their_own_variables_and_random_numbers(self):
        api = e2b_api.Cluster("e2b-interpreter", 'isolation = "vm"\nmemory_mib = 1024\n')
        api.tow("image", "import", archive("code-interpreter-v1"), "code-interpreter-v1")
        api.python("""
            import e2b_code_interpreter
            seen = []
            for word in "one", "two":
                with e2b_code_interpreter.Sandbox.create(envs={"WORD": word}, request_timeout=600) as sandbox:
                    code = "import os, random; [get_ipython().kernel.ident, random.random(), os.environ['WORD']]"
                    seen.append(sandbox.run_code(code).results[0].json)

            # A kernel draws its identity when it starts, so both are the one in the snapshot.
            identities, numbers, words = zip(*seen)
            assert identities[0] == identities[1] and numbers[0] != numbers[1] and words == ("one", "two"), seen
        """, sdk=CURRENT, timeout=1200)

    def test_the_older_sdk_needs_only_a_domain_with_tls(self):
        api = fleet()
        api.operator.tow("image", "import", archive("code-interpreter-v1"), "code-interpreter-v1")
        api.python(INTERPRETER + textwrap.dedent("""
            context = sandbox.create_code_context()
            assert run("import os; os.environ['GREETING'] + os.environ['A']", context=context, envs={"A": "!"}).text == "hello!"
            assert run("1 / 0").error.name == "ZeroDivisionError"
        """), sdk=AGENTS)


@functools.cache
def fleet():
    return e2b_api.Fleet()


def context_folder(files):
    folder = harness.root / unique()
    for path, text in files.items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_text(text)
    return folder


def image_names(client):
    return sorted(image["name"] for image in client.json("image", "ls") if not image["name"].startswith("towline/build-cache"))


def put(url, content, length=None):
    request = urllib.request.Request(url, content, {"Content-Length": length or len(content)}, method="PUT")
    try:
        return urllib.request.urlopen(request).status
    except urllib.error.HTTPError as error:
        return error.status


class Protocol(unittest.TestCase):
    def test_a_build_names_an_image(self):
        api = e2b_api.Cluster("e2b-builds")
        env = api.variables(VERBS)
        build = f"/templates/web/builds/{api.rest('POST', '/v3/templates', {'name': 'web'}, env)[1]['buildID']}"
        files = run("tar", "-cz", "src", cwd=context_folder({"src/name": "world"})).stdout
        self.assertEqual(put(api.rest("GET", "/templates/web/files/01", env=env)[1]["url"], files), 200)
        steps = [{"type": "WORKDIR", "args": ["/app"]}, {"type": "COPY", "args": ["src", "."], "filesHash": "01"},
                 {"type": "ENV", "args": ["WORD", "hello"]}, {"type": "RUN", "args": ["id -un > who"]}]
        api.rest("POST", f"/v2{build}", {"fromTemplate": "base", "steps": steps}, env)
        status = lambda: api.rest("GET", f"{build}/status", env=env)[1]
        wait_for("the build", lambda: status()["status"] != "building")
        self.assertEqual((status().get("reason"), api.json("ls")), (None, []))
        self.assertEqual(api.create(image="web").sh("echo $WORD $(cat name) $(cat who)"), "hello world user")


class Builder:
    """Builds templates of `base` with the requests that the SDKs send."""

    def __init__(self, api, *flags, user=None):
        self.api, self.env = api, api.variables(VERBS, *flags, user=user)

    def rest(self, method, path, body=None):
        return self.api.rest(method, path, body, self.env)

    def start(self, name, *commands, size=(), **plan):
        build = f"/templates/{name}/builds/{self.rest('POST', '/v3/templates', {'name': name} | dict(size))[1]['buildID']}"
        steps = [{"type": "RUN", "args": [command, "root"]} for command in commands]
        self.rest("POST", f"/v2{build}", {"fromTemplate": "base", "steps": steps} | plan)
        return build

    def finish(self, build):
        status = lambda: self.rest("GET", f"{build}/status")[1]
        wait_for("the build", lambda: status()["status"] != "building", 300)
        return status()

    def build(self, *arguments, **options):
        return self.finish(self.start(*arguments, **options))

    def create(self, template, **fields):
        name = unique()
        status, body = self.rest("POST", "/v2/sandboxes", {"templateID": template, "metadata": {"towline.name": name}} | fields)
        assert status == 201, body
        return Sandbox(self.api.owner, name)

    def read(self, template, path):
        sandbox = self.create(template)
        text = sandbox.sh(f"cat {path}")
        self.api.owner.tow("rm", "--force", sandbox.name)
        return text


RANDOM = "cat /proc/sys/kernel/random/uuid >"


@long_only
class Results(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.api = e2b_api.Cluster("e2b-results")

    def test_a_build_keeps_its_id_and_size_and_reuses_unchanged_steps(self):
        builder = Builder(self.api, "--max-sandboxes=1")
        first = builder.build("web", f"{RANDOM}/a", f"{RANDOM}/b", size={"memoryMB": 640})["buildID"]
        changed = builder.build("web", f"{RANDOM}/a", f"true; {RANDOM}/b")["buildID"]
        again = builder.build("web", f"{RANDOM}/a", f"true; {RANDOM}/b")["buildID"]
        forced = builder.build("web", f"{RANDOM}/a", f"true; {RANDOM}/b", force=True)["buildID"]
        a, b = zip(*(builder.read(f"web:{build}", "/a /b").split() for build in [first, changed, again, forced]))
        self.assertEqual([[values.index(value) for value in values] for values in (a, b)], [[0, 0, 0, 3], [0, 1, 1, 3]])
        self.assertEqual([(tag["tag"], tag["buildID"]) for tag in builder.rest("GET", "/templates/web/tags")[1]], [("default", forced)])
        listed = {template["templateID"]: template["buildID"] for template in builder.rest("GET", "/v2/templates")[1]}
        self.assertEqual((listed["web"], [name for name in listed if "/" in name]), (forced, []))
        box = builder.rest("POST", "/v2/sandboxes", {"templateID": f"web:{first}"})[1]
        self.assertEqual(box["memoryMB"], 640)

    def test_a_fixed_wait_lasts_only_while_something_of_the_start_command_runs(self):
        builder = Builder(self.api)
        self.assertEqual(builder.build("shell", startCmd="bash", readyCmd="sleep 15")["status"], "ready")
        builder.read("shell", "/dev/null")
        began = time.monotonic()
        builder.read("shell", "/dev/null")
        self.assertLess(time.monotonic() - began, 15)

        daemon = "(sleep 3; echo up >/tmp/state) >/dev/null 2>&1 &"
        self.assertEqual(builder.build("daemon", startCmd=daemon, readyCmd="sleep 5")["status"], "ready")
        self.assertEqual(builder.read("daemon", "/tmp/state"), "up")

    def test_identical_builds_run_once(self):
        builder = Builder(self.api)
        builds = [builder.start(f"same-{number}", "sleep 2", f"{RANDOM}/value") for number in range(4)]
        self.assertEqual([builder.finish(build)["status"] for build in builds], ["ready"] * 4)
        self.assertEqual(len({builder.read(f"same-{number}", "/value") for number in range(4)}), 1)

    def test_a_step_finds_the_temporary_files_and_processes_of_earlier_ones(self):
        steps = ["echo kept >/tmp/note", "mv /tmp/note /note", "sleep 3602 >/dev/null 2>&1 &", "killall sleep"]
        for last in ["true", "test -s /note"]:
            self.assertIsNone(Builder(self.api).build("carried", *steps, last).get("reason"))

    def test_a_template_has_temporary_files_and_no_removed_ones(self):
        builder, marker = Builder(self.api), unique()
        halves = f"echo {marker[:5]}''{marker[5:]}"
        builder.build("tidy", "echo kept >/tmp/note", f"{halves} >/removed; {halves} >/replaced", "rm /removed; echo new >/replaced")
        self.assertEqual(builder.read("tidy", "/tmp/note /replaced"), "kept\nnew")

        layout = harness.root / unique()
        layout.mkdir()
        [name] = [name for name in image_names(self.api) if "tidy" in name]
        self.api.tow("image", "export", name, layout / "image.tar")
        run("tar", "-xf", "image.tar", cwd=layout)
        contents = [run("zstd", "-dcf", blob).stdout for blob in layout.glob("blobs/sha256/*")]
        self.assertTrue(any(b"kept\n" in content for content in contents))
        self.assertFalse(any(marker.encode() in content for content in contents))

        self.assertEqual(builder.rest("DELETE", "/templates/tidy")[0], 204)
        self.assertEqual([image["name"] for image in self.api.json("image", "ls") if "tidy" in image["name"]], [])

    def test_a_key_with_another_policy_gets_no_cached_result(self):
        builders = [Builder(self.api, f"--policy={policy}") for policy in ["none", "public"]]
        for number, builder in enumerate(builders):
            builder.build(f"keyed-{number}", f"{RANDOM}/keyed")
        self.assertEqual(len({builders[1].read(f"keyed-{number}", "/keyed") for number in range(2)}), 2)

    def test_findings_are_logged_unless_the_project_refuses_them_or_the_secret_is_managed(self):
        api, value = self.api, f"plain words {unique()}"
        api.tow("secret", "set", "MANAGED", "--host=api.corp.example", input=value)
        builder = Builder(api, "--secret=MANAGED")
        fixture = f"echo ghp_{os.urandom(18).hex()} >/fixture"
        built = builder.build("keys", fixture)
        self.assertEqual(built["status"], "ready")
        self.assertIn("Warning: the image may expose a secret in /fixture (github-token)", built["logs"])
        self.assertIn("/copy (managed-secret)", builder.build("keys", f"echo {value} >/copy")["reason"]["message"])
        # A layer would keep what a later step removes.
        removed = builder.build("keys", fixture, "rm /fixture")
        self.assertEqual([line for line in builder.build("keys", fixture, "rm -f /fixture")["logs"] if "CACHED" in line], [])
        self.assertEqual([line for line in removed["logs"] if "Warning" in line], [])
        api.tow("project", "set", "default", "--refuse-template-secrets=true")
        self.addCleanup(api.tow, "project", "set", "default", "--refuse-template-secrets=false")
        self.assertIn("/fixture (github-token)", builder.build("keys", fixture)["reason"]["message"])


@long_only
class StartSnapshots(unittest.TestCase):
    def test_sandboxes_share_a_running_start_command_and_nothing_of_each_other(self):
        api = e2b_api.Cluster("e2b-snapshots", 'isolation = "vm"\n')
        api.tow("secret", "set", "KEY", "--host=api.corp.example", input="some value")
        builder = Builder(api, "--secret=KEY")
        start = f"{RANDOM}/tmp/started; env >/tmp/variables; exec sleep 3600"
        self.assertIsNone(builder.build("warm", startCmd=start, readyCmd="test -s /tmp/variables").get("reason"))
        boxes = [builder.create("warm", envVars={"OWN": word}) for word in ["first", "second"]]
        distinct = lambda command: len({box.sh(command) for box in boxes})
        self.assertEqual(distinct("cat /tmp/started; pidof sleep"), 1)
        for own in ["hostname", "cat /etc/machine-id", "cat /proc/sys/kernel/random/uuid", "cat $SSL_CERT_FILE"]:
            self.assertEqual(distinct(own), 2, own)
        self.assertEqual([box.sh("echo $OWN ${KEY%_*}") for box in boxes], ["first towline_secret", "second towline_secret"])
        self.assertNotRegex(boxes[0].sh("cat /tmp/variables"), "OWN=|KEY=")

        # Such a sandbox sleeps and restarts like any other.
        api.tow("sleep", boxes[0].name)
        self.assertEqual(distinct("cat /tmp/started; pidof sleep"), 1)
        api.tow("restart", boxes[0].name)
        self.assertEqual(boxes[0].sh("echo $OWN"), "first")

        declined = builder.create("warm", envVars={"OWN": "third", "TOWLINE_START_SNAPSHOT": "0"})
        self.assertIn("OWN=third", declined.sh("cat /tmp/variables"))
        online = f"curl -m 5 http://outside.example/; {start}"
        self.assertIsNone(builder.build("online", startCmd=online, readyCmd="test -s /tmp/variables").get("reason"))
        self.assertIn("OWN=fourth", builder.create("online", envVars={"OWN": "fourth"}).sh("cat /tmp/variables"))


@long_only
class Builds(unittest.TestCase):
    def build(self, script, files=None, sdk=CURRENT):
        """Runs a script whose key may have one sandbox. `new()` starts a template whose context has `files`."""
        api, folder = cluster(), context_folder(files or {"unused": ""})
        start = f"os.chdir({str(folder)!r})\nnew = lambda: Template(file_context_path={str(folder)!r})\n"
        api.python(PRELUDE + start + textwrap.dedent(script), api.variables(VERBS, "--max-sandboxes=1"), sdk)
        self.assertEqual(api.json("ls"), [])

    def test_each_step_shapes_the_template(self):
        files = {"site/index.html": "welcome", "site/.hidden/a": "", "tool": "#!/bin/sh\necho tool\n", "a.txt": "a",
                 "b.txt": "b", "root/lib/extra": "", "it's $(odd)": "odd"}
        self.build(r"""
            os.symlink("index.html", "site/link")
            pathlib.Path("large").write_bytes(large := os.urandom(20 << 20))
            odd = "a 'b' \"c\" $(touch /tmp/run) `id` \\ ; é\n"
            template = (
                new().from_template("base")
                .copy("a.txt", "first").copy("it's $(odd)", odd).copy("large", "/opt/", gzip=False)
                .set_envs({"ODD": odd, "PATH": "/opt/bin:$PATH", "SITE": "/srv/${MISSING:-web}"})
                .copy("tool", "/opt/bin/", user="root", mode=0o750).copy("root", "/", user="root")
                .run_cmd("tool > /root/out && echo logged", user="root")
                .set_user("builder").set_workdir("$SITE").set_workdir("www")
                .copy("site", ".").copy("*.txt", "texts/").run_cmd("id -un > who")
                .set_start_cmd("echo $$ >> starts; exec python3 -m http.server 8000", wait_for_port(8000)))
            logs = []
            built = Template.build(template, "site", on_build_logs=lambda entry: logs.append(entry.message))
            assert "logged" in logs and "[4] ENV ODD PATH SITE" in logs, logs
            assert Template.get_build_status(built).status == "ready"

            with Sandbox.create(built.template_id) as sandbox:
                sh = lambda command, **options: sandbox.commands.run(command, **options).stdout
                assert sh("curl -s localhost:8000/link; wc -l < starts") == "welcome1\n"
                assert sh("pwd; id -un; cat who") == "/srv/web/www\nbuilder\nbuilder\n"
                assert sh("ls -A . texts").split() == ".: .hidden index.html link starts texts who texts: a.txt b.txt".split()
                assert sh('printf %s "$ODD"') == odd and sandbox.files.read(f"/home/user/{odd}") == "odd"
                assert sh("stat -c '%U:%G %a' /opt/bin/tool /home/user/first /srv/web /") == (
                    "root:root 750\nuser:user 644\nbuilder:builder 755\nroot:root 755\n")
                assert sh("readlink /lib link; ls /usr/lib/extra; ls -A / | grep -c copy || true") == "usr/lib\nindex.html\n/usr/lib/extra\n0\n"
                assert sandbox.files.read("/opt/large", format="bytes") == large
                assert sh("cat /root/out; tool", user="root") == "tool\ntool\n"

            # A template of a template inherits its settings.
            Template.build(new().from_template("site").run_cmd('echo "$(id -un) $SITE" > index.html'), "derived")
            with Sandbox.create("derived") as sandbox:
                assert sandbox.commands.run("curl -s localhost:8000").stdout == "builder /srv/web\n"
        """, files)

    def test_tags_existence_and_deletion(self):
        self.build("""
            assert not Template.exists("tagged")
            for version in ["v1", "v2"]:
                Template.build(new().from_base_image().run_cmd(f"echo {version} > version"), f"tagged:{version}")
            Template.assign_tags("tagged:v1", ["default", "stable"])
            Template.remove_tags("tagged", ["v1"])
            assert sorted(it.tag for it in Template.get_tags("tagged")) == ["default", "stable", "v2"]
            for name, version in [("tagged", "v1"), ("tagged:v2", "v2")]:
                with Sandbox.create(name) as sandbox:
                    assert sandbox.files.read("version") == f"{version}\\n"
            assert Template.exists("tagged") and Template.delete("tagged")
            assert not Template.exists("tagged") and not Template.delete("tagged")
        """)

    def test_a_failed_build_says_why_and_leaves_nothing(self):
        before = image_names(cluster())
        self.build("""
            def refused(text, template, **options):
                return fails(Exception, text, Template.build, template, options.pop("name", "failing"), **options)

            base = lambda: new().from_template("base")
            flood = "seq 200000; echo the cause >&2; exit 3"
            assert "the cause" in refused("step 2 failed with exit code 3", base().run_cmd("true").run_cmd(flood))
            refused("no server", base().set_start_cmd("echo no server; exit 1", wait_for_port(1)))
            refused("nobody-here", base().copy("unused", "/", user="nobody-here"))
            refused("template `ubuntu:24.04` not found", new().from_template("ubuntu:24.04"))
            refused("give its tag or its registry", new().from_image("bsae"))
            refused("type `aws`", new().from_aws_registry("127.0.0.1:1/a:1", "id", "key", "region"))
            refused("does not support `maxCpuCount`", base(), max_cpu_count=4)
            refused("invalid template name", base(), name="Team/Web")
        """)
        self.assertEqual(image_names(cluster()), before)

    def test_a_dockerfile_pulls_the_image_that_it_names(self):
        registries.registry()
        name, files = f"{registries.PLAIN}/plain:1", {"/etc/group": "root:x:0:\n"}
        for image, programs in [("plain", ["/bin/bash"]), ("no-bash", [])]:
            layout = images.build(image, programs, files=files)
            run("skopeo", "copy", "--quiet", "--dest-tls-verify=false", f"oci:{layout}", f"docker://{registries.PLAIN}/{image}:1")
        dockerfile = f"FROM {name}\nARG WHO=you\nWORKDIR /app\nCOPY src .\nRUN echo $WHO $(id -un) >> note\n"
        self.build(f"""
            Template.build(new().from_dockerfile("Dockerfile"), "docker")
            with Sandbox.create("docker") as sandbox:
                assert sandbox.commands.run("id -un; cat note").stdout == "user\\nto you root\\n"
            fails(BuildException, "needs /bin/bash", Template.build, new().from_image("{registries.PLAIN}/no-bash:1"), "docker")
        """, {"Dockerfile": dockerfile, "src/note": "to "}, sdk=AGENTS)
        self.assertIn(name, image_names(cluster()))

    def test_javascript(self):
        api, folder = cluster(), context_folder({"src/a": "from node"})
        node(f"const fileContextPath = {json.dumps(str(folder))}" + """
            import { Sandbox, Template, waitForFile } from 'e2b'
            const template = Template({ fileContextPath }).fromBaseImage().setWorkdir('/app').copy('src', 'src')
                .setEnvs({ A: 'b' }).runCmd('cp src/a $A').setStartCmd('touch /tmp/up', waitForFile('/tmp/up'))
            const logs = []
            await Template.build(template, 'node:v1', { onBuildLogs: entry => logs.push(entry.message) })
            assert(logs.includes('[4] RUN cp src/a $A') && await Template.exists('node'))
            const sandbox = await Sandbox.create('node:v1')
            assert.equal((await sandbox.commands.run('cat b /tmp/up')).stdout, 'from node')
            await sandbox.kill()
            await assert.rejects(Template.build(Template().fromTemplate('node:v1').runCmd('false'), 'node'), /exit code 1/)
        """, api.variables(VERBS))

    def test_a_build_has_only_the_rights_of_its_key(self):
        api = cluster()
        own, other = api.variables(VERBS, "--policy=none"), api.variables(VERBS)
        self.assertEqual(api.rest("POST", "/v3/templates", {"name": "private"}, api.variables())[0], 403)
        self.assertEqual(api.rest("DELETE", "/templates/base", env=api.variables())[0], 403)

        def request(env):
            return f"/templates/private/builds/{api.rest('POST', '/v3/templates', {'name': 'private'}, env)[1]['buildID']}"

        build, others_build = request(own), request(other)
        link = lambda env: api.rest("GET", "/templates/private/files/ab12", env=env)[1]
        url = link(own)["url"]
        self.assertEqual([put(url[:-1], b"x"), put(url, b"", 2 << 30), put(url, b"no archive")], [404, 413, 200])
        self.assertEqual([link(own)["present"], link(other)["present"]], [True, False])
        copy = {"fromTemplate": "base", "steps": [{"type": "COPY", "args": ["a", "b"], "filesHash": "ab12"}]}
        self.assertEqual(api.rest("POST", f"/v2{others_build}", copy, other)[0], 400)
        self.assertEqual(api.rest("GET", f"{build}/status", env=other)[0], 404)

        def failure(build):
            return wait_for("a failure", lambda: api.rest("GET", f"{build}/status", env=own)[1].get("reason"))

        self.assertEqual([api.rest("POST", f"/v2{build}", copy, own)[0] for _ in range(2)], [202, 409])
        self.assertEqual((failure(build)["step"], put(url, b"x")), ("1", 404))
        fetch = {"fromTemplate": "base", "steps": [{"type": "RUN", "args": ["curl -sS http://outside.example/"]}]}
        api.rest("POST", f"/v2{(build := request(own))}", fetch, own)
        self.assertIn("curl: ", failure(build)["message"])
        api.rest("POST", f"/v2{(build := request(other))}", fetch, other)
        wait_for("the build", lambda: api.rest("GET", f"{build}/status", env=other)[1]["status"] == "ready")

    def test_the_sandbox_of_a_dead_members_build_is_removed(self):
        api, folder = fleet(), context_folder({"a": "a"})
        api.python(f"""
            import time
            template = Template(file_context_path={str(folder)!r}).from_template("base").copy("a", "/a")
            build = Template.build_in_background(template.run_cmd("echo begun; sleep 3600"), "orphan")
            while "begun" not in (status := Template.get_build_status(build)).logs:
                assert not status.reason, status.reason
                time.sleep(0.1)
        """, api.variables(VERBS), CURRENT)
        self.assertEqual(len(api.operator.json("ls")), 1)
        api.restart("member")
        listing = lambda: api.operator.tow("ls", "--names", check=False)
        wait_for("the timeout", lambda: (listed := listing()).returncode == 0 and not listed.out, 120)
        self.assertNotIn("orphan:latest", image_names(api.operator))
