"""Usage, metrics, alert rules, the dashboard, and the export of events."""
import functools
import json
import re
import shutil
import signal
import subprocess
import unittest
import urllib.request

import harness
from clusters import Fleet, embedded
from harness import HERE, PYTHON, long_only, run, wait_for
from monitoring import MONITORING, Prometheus, backup_table
from network import MEMBERS, unique

NODE_METRICS, MEMBER_METRICS = "127.0.0.1:9101", f"{MEMBERS}:9102"
# The metrics that exist only with a vulnerability database.
NEEDS_DATABASE = "towline_(findings|images|scan)_"
WORK = """head -c 20000000 /dev/urandom >/large; sync; curl -s -o /dev/null http://www.corp.example/
          i=0; while [ $i -lt 100000 ]; do i=$((i + 1)); done"""
BUILD = "/bin/echo 'a b' '' >/built; curl -s http://outside.example/; exit 3"


def get(url):
    return urllib.request.urlopen(f"http://{url}", timeout=30).read().decode()


def metric(series):
    found = re.search(rf"^towline_{re.escape(series)}\S* (\S+)$", get(f"{NODE_METRICS}/metrics"), re.MULTILINE)
    return float(found[1]) if found else 0


class Receiver:
    """A real OTLP receiver."""

    def __init__(self):
        self.path = harness.root / "otlp.jsonl"
        env = {"PYTHONPATH": run(HERE.parent / "setup/otlp-receiver.sh").out}
        with open(self.path, "w") as out:
            self.process = subprocess.Popen([PYTHON, "-B", HERE / "otlp_receiver.py", "4317", "4318"],
                                            env=env, stdout=out, stderr=subprocess.DEVNULL)
        harness.cleanup.callback(self.process.kill)
        wait_for("the receiver", self.path.read_text)

    def of(self, sandbox, signal):
        items = map(json.loads, self.path.read_text().split("\n")[1:-1])
        return [item for item in items if item["signal"] == signal
                and item["attributes"].get("towline.sandbox.name") == sandbox.name]


GRPC = {"OTEL_EXPORTER_OTLP_ENDPOINT": "http://127.0.0.1:4317"}
HTTP = {"OTEL_EXPORTER_OTLP_ENDPOINT": "http://127.0.0.1:4318", "OTEL_EXPORTER_OTLP_PROTOCOL": "http/protobuf"}
receiver = functools.cache(Receiver)


@functools.cache
def monitored():
    receiver()
    tables = backup_table(harness.root / "monitored-backups", 3600) + '[http]\nlisten = "127.0.0.1:7479"\n'
    return Fleet("monitored", 7470, member=f'metrics_listen = "{MEMBER_METRICS}"\n{tables}',
                 node=f'metrics_listen = "{NODE_METRICS}"\n', node_env=GRPC)


class Monitored(unittest.TestCase):
    def user(self, env=GRPC):
        """Returns a user of a new project, with a node that has these variables."""
        fleet = monitored()
        if fleet.node_env != env:
            fleet.node_env = env
            fleet.restart("node")
            wait_for("the node", lambda: not run("curl", "-f", f"{NODE_METRICS}/healthz", check=False).returncode)
        client = fleet.user(project := unique())
        client.project = project
        self.addCleanup(client.remove_all)
        return client

    def check_export(self, client, **shape):
        sandbox = client.create("--policy=none", **shape)
        self.assertEqual(sandbox.exec("sh", "-c", BUILD, check=False).returncode, 3)
        events = lambda: [event for event in client.json("events", sandbox.name) if event["source"] != "control-plane"]
        wait_for("the command's end", lambda: "exec.exit" in [event["name"] for event in events()])
        expected = events()

        def missing():
            records = receiver().of(sandbox, "log")
            has = lambda event, record: (record["name"] == event["name"]
                                         and record["attributes"].items() >= event["attributes"].items())
            return [event for event in expected if not any(has(event, record) for record in records)]

        wait_for("all events at the receiver", lambda: not missing())
        [span] = wait_for("the command's span", lambda: receiver().of(sandbox, "span"))
        self.assertEqual((span["name"], span["failed"]), ("exec sh", True))
        self.assertEqual(span["attributes"]["process.command_args"], ["sh", "-c", BUILD])
        return [record["attributes"] for record in receiver().of(sandbox, "log")]


class Short(Monitored):
    def test_usage_is_measured_and_events_are_exported(self):
        client = self.user()
        sandbox = client.create()
        sandbox.sh(WORK)
        self.check_export(client)
        is_done = lambda row: row["name"] == sandbox.name and row["disk_bytes"] > 20e6 and row["network_bytes"]
        [row] = wait_for("the usage", lambda: list(filter(is_done, client.json("usage"))))
        self.assertTrue(row["cpu_ms"] > 0 and row["memory_bytes"] > 0, row)
        self.assertIn(sandbox.name, client.tow("usage").out)
        self.assertGreater(metric(f'sandbox_disk_bytes{{project="{client.project}",sandbox="{sandbox.name}"'), 20e6)
        [total] = client.json("usage", "--by=project")
        self.assertEqual((total["project"], total["network_bytes"]), (client.project, row["network_bytes"]))
        sandbox.remove()
        self.assertGreaterEqual(metric(f'project_cpu_seconds_total{{project="{client.project}"'), row["cpu_ms"] / 1000)

    @long_only
    def test_df_shows_operators_what_uses_the_space(self):
        client = self.user()
        operator = monitored().operator
        sandbox = client.create()
        sandbox.sh("head -c 50000000 /dev/urandom >/large; sync")
        largest = lambda: operator.json("df", "--largest", "n1")
        wait_for("the sandbox's size", lambda: largest()[0]["bytes"] > 50e6)
        self.assertRegex(operator.tow("df", "--largest").out, rf"sandbox +{client.project} +{sandbox.name} .* n1\nimage +- +base:1")
        [node] = wait_for("a measurement", lambda: [node for node in operator.json("df") if node["uses"]])
        [space] = node["file_systems"]
        self.assertEqual(space["total_bytes"], shutil.disk_usage(space["path"]).total)
        self.assertRegex(operator.tow("df").out, r"(?s)\nn1 .*% +ok .*RECLAIMABLE\nn1 ")
        self.assertIn("there is no node `n2`", operator.tow("df", "n2", check=False).err)
        self.assertIn("only an operator", client.tow("df", check=False).err)


@long_only
class Long(Monitored):
    def test_a_build_in_a_microvm_over_http(self):
        records = self.check_export(self.user(HTTP), isolation="vm")
        self.assertIn(["/bin/echo", "a b", ""], [it.get("process.command_args") for it in records])
        self.assertIn("/built", [it.get("file.path") for it in records])
        self.assertIn("outside.example", [it.get("server.address") for it in records])

    def test_a_hung_collector_is_counted(self):
        receiver().process.send_signal(signal.SIGSTOP)
        self.addCleanup(receiver().process.send_signal, signal.SIGCONT)
        client = self.user(HTTP | {"OTEL_EXPORTER_OTLP_TIMEOUT": "1000"})
        self.assertEqual(client.create().sh("echo works"), "works")
        wait_for("a failed export", lambda: metric('node_otlp_events_total{outcome="failed"}'))
        self.assertEqual(metric('node_otlp_events_total{outcome="exported"}'), 0)

    def test_df_lists_the_images_of_an_embedded_cluster(self):
        self.assertRegex(embedded().tow("df", "--largest").out, r"image +default +base:1 .* embedded")

    def test_users_see_only_their_own_usage(self):
        first, second = self.user(), self.user()
        names = {first.create().name, (own := second.create()).name}
        wait_for("both sandboxes", lambda: names <= {row["name"] for row in monitored().operator.json("usage")})
        self.assertEqual([row["name"] for row in second.json("usage")], [own.name])
        self.assertIn("only an operator", second.tow("usage", "--project", first.project, check=False).err)

    def test_rules_and_dashboard_with_prometheus(self):
        run("promtool", "check", "rules", "--lint-fatal", MONITORING / "alerts.yml")
        run("promtool", "test", "rules", HERE / "alerts_test.yml")
        client = self.user()
        client.create("--checkpoint-every=1h").sh(WORK)
        prometheus = Prometheus(9090, [NODE_METRICS, MEMBER_METRICS])
        self.addCleanup(prometheus.stop)
        query = lambda text: prometheus.get("query", query=text)["result"]

        dashboard = json.loads((MONITORING / "grafana-dashboard.json").read_text())
        queries = [target["expr"].replace("$project", ".*").replace("$__rate_interval", "1m")
                   for panel in dashboard["panels"] for target in panel.get("targets", [])]
        for text in queries:
            wait_for(text, lambda text=text: query(text) or re.search(NEEDS_DATABASE, text))
        served = get(f"{NODE_METRICS}/metrics") + get(f"{MEMBER_METRICS}/metrics")
        used = set(re.findall(r"towline_\w+", " ".join(queries) + (MONITORING / "alerts.yml").read_text()))
        self.assertEqual([name for name in used if not re.search(rf"^{name}\b", served, re.MULTILINE)
                          and not re.search(NEEDS_DATABASE, name)], [])
