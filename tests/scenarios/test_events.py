"""The feed: what a sandbox did, who may read that, and the rules that act on it."""
import gzip
import json
import subprocess
import unittest

import harness
from clusters import Embedded, Sandbox, embedded, fleet
from container_images import archive, imported
from harness import long_only, wait_for
from network import OUTSIDE, unique

POLICY = '[egress]\nallow = ["www.corp.example", "api.forge.example"]\n'
TELEMETRY = "http://otlp.towline.internal:4318"
PASSWORD = "k8Hq2vLx9PzRw4Tn"
# A shell runs busybox's programs without executing them, unless they are given by their path.
BUILD = f"""
mkdir -p out /tmp
for n in 1 2 3 4 5 6 7 8; do /bin/cp source out/$n.o; done
/bin/true "$(seq 5000)" '' "$(printf 'a\\377\\033[2J')"
(echo linked > /tmp/partial)
/bin/mv /tmp/partial out/program
/bin/ln -s program out/latest
/bin/rm out/8.o
/bin/rm /proc/version 2>/dev/null || true
/bin/true --password {PASSWORD}
curl -s http://www.corp.example/ >/dev/null
curl -s http://outside.example/ >/dev/null || true
exit 3
"""


def events(box, name, *flags):
    """Returns the attributes of a sandbox's events that have this name."""
    return [it["attributes"] for it in box.client.json("events", box.name, *flags) if it["name"] == name]


def commands(box):
    return [it["process.command_args"] for it in events(box, "process.start")]


def files(box, name="file.write"):
    return [it["file.path"] for it in events(box, name)]


def create(test, *flags, client=None, **shape):
    box = (client or embedded()).create(*flags, **shape)
    test.addCleanup(box.client.tow, "rm", "--force", box.name, check=False)
    return box


def with_rules(test, *rules, client=None, **shape):
    policy = (client or embedded()).policy(POLICY + "".join(f"[[on_event]]\n{rule}\n" for rule in rules))
    return create(test, "--policy", policy, client=client, **shape)


class Build(unittest.TestCase):
    """A scripted build in a microVM that has been removed since."""

    @classmethod
    def setUpClass(cls):
        cls.box = Sandbox(embedded(), unique())
        cls.folder = embedded().root / cls.box.name
        cls.folder.mkdir()
        (cls.folder / "source").write_text("code")
        flags = ["--rm", "--name", cls.box.name, "--policy", embedded().policy(POLICY), *embedded().flags(isolation="vm")]
        done = embedded().tow("run", *flags, "--", "sh", "-ec", BUILD, cwd=cls.folder, check=False)
        assert done.returncode == 3, done.err
        cls.all = embedded().json("events", cls.box.name)

    def named(self, name):
        return [it["attributes"] for it in self.all if it["name"] == name]

    def test_each_process_has_its_arguments(self):
        started = self.named("process.start")
        self.assertEqual([it["process.command_args"] for it in started], [
            ["sh", "-ec", BUILD.replace(PASSWORD, "[redacted]")],
            *(["/bin/cp", "source", f"out/{n}.o"] for n in range(1, 9)),
            ["/bin/true", "\n".join(map(str, range(1, 5001))), "", "a\\xff\x1b[2J"],
            ["/bin/mv", "/tmp/partial", "out/program"],
            ["/bin/ln", "-s", "program", "out/latest"],
            ["/bin/rm", "out/8.o"],
            ["/bin/rm", "/proc/version"],
            ["/bin/true", "--password", "[redacted]"],
            ["curl", "-s", "http://www.corp.example/"],
            ["curl", "-s", "http://outside.example/"],
        ])
        self.assertEqual({it["process.parent_pid"] for it in started[1:]}, {started[0]["process.pid"]})
        self.assertEqual(started[-1]["process.executable.path"], "/usr/bin/curl")
        self.assertEqual(started[-1]["process.working_directory"], str(self.folder))
        self.assertEqual(len(self.named("process.exit")), len(started))
        [end] = self.named("exec.exit")
        self.assertEqual((end["process.exit.code"], end["process.user.name"]), (3, "root"))
        self.assertNotIn(PASSWORD, json.dumps(self.all))

    def test_each_file_and_host_is_named_by_its_witness(self):
        paths = lambda name: [it["file.path"].removeprefix(f"{self.folder}/") for it in self.named(name)]
        # The folder is another mount than /tmp, so `mv` copies.
        self.assertEqual(paths("file.write"), [*(f"out/{n}.o" for n in range(1, 9)), "/tmp/partial", "out/program"])
        self.assertEqual(paths("file.link"), ["out/latest"])
        self.assertEqual(paths("file.delete"), ["/tmp/partial", "out/8.o"])
        decided = {(it["server.address"], it["towline.decision"]) for it in self.named("net.connection")}
        self.assertEqual(decided, {("www.corp.example", "allowed"), ("outside.example", "denied")})
        sources = {it["name"]: it["source"] for it in self.all}
        names = ["exec.start", "net.connection", "process.start", "file.write", "sync.upload", "sync.download"]
        self.assertEqual([sources[name] for name in names], ["node"] * 2 + ["guest"] * 4)
        self.assertEqual(self.named("events.dropped"), [])

    def test_the_trace_leads_from_the_command_to_files_and_hosts(self):
        # Without a name, the folder's sandbox is found although it is gone.
        text = embedded().tow("trace", cwd=self.folder).out
        self.assertRegex(text, r"command by \S+: sh -ec .*\(exited with 3 after \d+ ms\)\n└─ process \d+: sh -ec")
        self.assertRegex(text, r"├─ process \d+: /bin/cp source out/1.o .*\n +│  └─ wrote /\S+/out/1.o\n")
        self.assertRegex(text, r"curl -s http://outside.example/ .*\n.*connects to outside.example:80\n.*─ blocked: ")
        self.assertNotIn("\x1b", text + embedded().tow("events", self.box.name).out)
        lines = embedded().json("trace", self.box.name)
        self.assertEqual((lines[0]["parent"], lines[1]["parent"]), (None, lines[0]["event"]["sequence"]))

    def test_filters_select_kinds_and_times(self):
        kinds = lambda *flags: {it["kind"] for it in embedded().json("events", self.box.name, *flags)}
        self.assertEqual(kinds("--kind", "exec,file"), {"exec", "file"})
        self.assertEqual(kinds("--since", "2999-01-01"), set())
        self.assertIn("possible values", embedded().tow("events", "--kind=files", check=False).err)
        self.assertIn(self.box.name, [it["name"] for it in embedded().json("events", "--removed")])


class Rules(unittest.TestCase):
    def test_repeated_denials_pause_a_sandbox_until_it_is_resumed(self):
        box = with_rules(self, "name = 'probing'\nevent = 'denial'\nhost = '*.storage.example'\ncount = 3\naction = 'pause'",
                         "event = 'exec'\ncommand = 'echo hi'\naction = 'alert'")
        box.exec("echo", "hi")
        box.background("for n in 1 2 3; do curl -s http://$n.storage.example/; done")
        box.until_phase("paused")
        refused = embedded().tow("start", box.name, check=False)
        self.assertRegex(refused.err, r"is paused: its events matched the rule `policy \w+: probing`")
        self.assertEqual([it["towline.alert.action"] for it in events(box, "policy.alert")], ["alert", "pause"])
        embedded().tow("resume", box.name)
        self.assertEqual(box.sh("echo again"), "again")

    def test_a_file_rule_that_cannot_be_checked_stops_the_sandbox(self):
        box = with_rules(self, "event = 'file'\npath = '/etc'\naction = 'stop'")
        box.background("sleep 600")
        box.until_phase("stopped")
        self.assertIn("are not recorded: `process` isolation", embedded().tow("events", box.name).out)

    @long_only
    def test_a_write_under_a_path_stops_a_microvm(self):
        box = with_rules(self, "event = 'file'\npath = '/etc'\naction = 'stop'", isolation="vm")
        box.sh("mkdir -p /tmp; echo > /tmp/x")
        self.assertEqual(events(box, "policy.alert"), [])
        box.background("mv /tmp/x /etc/x; sleep 600")
        box.until_phase("stopped")
        [alert] = events(box, "policy.alert")
        self.assertRegex(alert["towline.alert.cause"], r"process \d+ renamed /tmp/x to /etc/x")


class Telemetry(unittest.TestCase):
    def test_an_agents_log_is_accepted_without_a_network_and_cannot_pose_as_the_node(self):
        box = create(self, "--policy=none")
        pairs = {"event.name": "tool_result", "tool_name": "Bash", "input_tokens": "12345",
                 "towline.event.source": "node", "command": f"login --password {PASSWORD}"}
        record = {"attributes": [{"key": key, "value": {"stringValue": value}} for key, value in pairs.items()]}
        request = json.dumps({"resourceLogs": [{"scopeLogs": [{"logRecords": [record]}]}]}).encode()

        def post(body, *headers, path="/v1/logs"):
            flags = [f"-H{header}" for header in ["Content-Type: application/json", *headers]]
            words = ["-so/dev/null", "-w%{http_code}", "--data-binary", "@-", *flags, TELEMETRY + path]
            return box.exec("curl", *words, input=body, check=False).out

        self.assertEqual([post(request), post(b"{"), post(request, path="/")], ["200", "400", "404"])
        self.assertEqual(events(box, "agent.log"), [{
            "towline.event.source": "agent", "towline.event.kind": "agent", "towline.agent.event": "tool_result",
            "tool_name": "Bash", "input_tokens": "12345", "command": "login --password [redacted]"}])
        self.assertEqual(post(gzip.compress(bytes(64 << 20)), "Content-Encoding: gzip"), "413")

    @long_only
    def test_an_opentelemetry_sdk_exports_over_grpc_and_http(self):
        # `tow` itself is a program with such an SDK.
        box = create(self, "--policy=none", image="local", memory="1g")
        box.exec("sh", "-c", "cat > /tmp/tow; chmod +x /tmp/tow", input=(harness.binaries / "tow").read_bytes())
        for port, protocol in [(4317, "grpc"), (4318, "http/protobuf")]:
            variables = [f"OTEL_EXPORTER_OTLP_ENDPOINT=http://otlp.towline.internal:{port}",
                         f"OTEL_EXPORTER_OTLP_PROTOCOL={protocol}", f"OTEL_SERVICE_NAME=port-{port}"]
            box.exec("env", *variables, "/tmp/tow", "context", "ls", check=False)
        self.assertEqual({it["towline.agent.service"] for it in events(box, "agent.span")}, {"port-4317", "port-4318"})


@long_only
class Streams(unittest.TestCase):
    def test_a_follower_sees_processes_secrets_and_copies_as_they_happen(self):
        embedded().secret("KEY", "api.forge.example")
        box = create(self, "--policy", embedded().policy(POLICY), "--secret=KEY")
        log = embedded().root / "followed"
        with log.open("w") as output:
            follower = subprocess.Popen(embedded().command("events", "-f", box.name), env=embedded().env, stdout=output)
        self.addCleanup(follower.kill)
        box.background("/bin/sleep 601; true")
        box.curl('-H "Authorization: Bearer $KEY" https://api.forge.example/private')
        embedded().tow("cp", f"{box.name}:/etc/passwd", embedded().root / "passwd")
        for text in [": /bin/sleep 601\n", "use the secret KEY at api.forge.example:443", "copies from /etc/passwd"]:
            wait_for(text, lambda text=text: text in log.read_text())
        box.remove()
        self.assertEqual(follower.wait(harness.TIMEOUT), 0)


@long_only
class Sensors(unittest.TestCase):
    def test_they_survive_a_fork_and_a_restart(self):
        box = create(self, isolation="vm")
        box.sh("/bin/touch /before; /bin/httpd -p 8080")
        self.assertEqual([it["network.local.port"] for it in events(box, "port.listen")], [8080])
        clone = Sandbox(embedded(), embedded().json("fork", box.name)[0]["name"])
        self.addCleanup(clone.remove)
        clone.sh("/bin/touch /clone")
        embedded().tow("stop", box.name)
        embedded().tow("start", box.name)
        box.sh("for n in $(seq 100); do echo >> /after; done")
        self.assertEqual(files(clone), ["/clone"])
        counts = [(it["file.path"], it["towline.event.count"]) for it in events(box, "file.write")]
        self.assertEqual(sum(count for path, count in counts if path == "/after"), 100)
        self.assertLess(len(counts), 10)
        self.assertEqual({path for path, _ in counts}, {"/before", "/after"})

    def test_they_see_into_containers(self):
        box = Sandbox(embedded(), unique())
        embedded().tow("create", "--no-sync", "--docker", "--name", box.name, "--image", imported("docker"),
                       "--cpus=2", "--memory=1g", "--disk=2g")
        self.addCleanup(box.remove)
        box.exec("docker", "load", "--quiet", input=archive("busybox").read_bytes())
        box.exec("docker", "run", "--rm", "busybox", "sh", "-c", "echo > /in-container")
        self.assertIn(["sh", "-c", "echo > /in-container"], commands(box))
        self.assertIn("/in-container", files(box))

    def test_a_flood_is_counted_and_evicts_no_decision(self):
        box = create(self, "--policy", embedded().policy(POLICY), isolation="vm")
        box.curl("http://outside.example/")
        box.sh("name=$(printf %0250d 0); for n in $(seq 15); do mkdir $name; cd $name; done; "
               "for n in $(seq 4000); do : > $n; done")
        counted = lambda: len(files(box)) + sum(it["towline.dropped.count"] for it in events(box, "events.dropped"))
        wait_for("every write to be listed or counted", lambda: counted() >= 4000)
        self.assertTrue(events(box, "events.dropped"))
        self.assertEqual(events(box, "net.connection")[0]["server.address"], "outside.example")
        sizes = [path.stat().st_size for path in embedded().root.rglob("sandboxes/*/feed-files*")]
        self.assertLessEqual(max(sizes), 4 << 20)


@long_only
class Retention(unittest.TestCase):
    def test_only_the_owner_and_operators_read_a_removed_sandbox_even_after_a_restart(self):
        owner, colleague = fleet().user("team"), fleet().user("team")
        box = owner.create()
        box.exec("echo", "private")
        identifier = box.inspect()["id"]
        box.remove()
        fleet().restart("node")
        shows = lambda client, name: "echo private" in client.tow("events", name, check=False).out
        wait_for("the restarted node", lambda: shows(owner, box.name))
        wait_for("the operator's link", lambda: shows(fleet().operator, f"team/{box.name}"))
        for name in [box.name, identifier]:
            self.assertIn("there is no sandbox", colleague.tow("trace", name, check=False).err)
        self.assertEqual(colleague.json("events", "--removed"), [])

    def test_a_rule_keeps_its_sandbox_paused_across_a_restart(self):
        box = with_rules(self, "event = 'denial'\naction = 'pause'", client=fleet().operator)
        box.background(f"curl -s http://{OUTSIDE}/")
        box.until_phase("paused")
        fleet().restart("node")
        wait_for("the restarted node", lambda: box.client.tow("events", box.name, check=False).returncode == 0)
        wait_for("the rule's reason", lambda: "matched the rule" in box.exec("true", check=False).err)
        box.client.tow("resume", box.name)
        box.exec("true")

    def test_events_expire(self):
        client = Embedded("brief", node="events_retention_s = 5\n")
        client.create().remove()
        self.assertTrue(list(client.root.rglob("events/*/feed")))
        wait_for("the events to expire", lambda: client.json("events", "--removed") == [])
        self.assertEqual(list(client.root.rglob("events/*/feed")), [])
