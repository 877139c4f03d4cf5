"""A real Prometheus with the shipped alert rules."""
import json
import re
import secrets
import subprocess
import urllib.parse
import urllib.request

import harness
from harness import HERE, run, wait_for

MONITORING = HERE.parent.parent / "packaging/monitoring"


def backup_table(directory, interval_s):
    """Creates a key next to `directory`, and returns a member's table for backups into it."""
    key = directory.with_suffix(".key")
    key.touch(0o600)
    key.write_text(secrets.token_hex(32))
    return f'[backup]\ndirectory = "{directory}"\nkey_file = "{key}"\ninterval_s = {interval_s}\n'


class Prometheus:
    """A server that scrapes `targets` every second. Only the rules' waiting times are shortened."""

    def __init__(self, port, targets):
        self.address = f"127.0.0.1:{port}"
        root = harness.root / f"prometheus-{port}"
        root.mkdir()
        (root / "alerts.yml").write_text(re.sub(r" for: \w+", " for: 2s", (MONITORING / "alerts.yml").read_text()))
        (root / "config.yml").write_text(json.dumps({
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"}, "rule_files": ["alerts.yml"],
            "scrape_configs": [{"job_name": "towline", "static_configs": [{"targets": targets}]}]}))
        self.process = subprocess.Popen(["prometheus", f"--config.file={root}/config.yml", f"--web.listen-address={self.address}",
                                         f"--storage.tsdb.path={root}/tsdb"], stderr=subprocess.DEVNULL)
        wait_for("Prometheus", lambda: not run("curl", "-f", f"{self.address}/-/ready", check=False).returncode)
        wait_for("all targets", lambda: len(self.get("query", query="count_over_time(up[1m]) > 2 and up == 1")["result"]) == len(targets))

    def get(self, path, **parameters):
        url = f"http://{self.address}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        with urllib.request.urlopen(url, timeout=30) as response:
            return json.load(response)["data"]

    def alerts(self):
        """Returns the pending and firing alerts by name."""
        return {alert["labels"]["alertname"]: alert for alert in self.get("alerts")["alerts"]}

    def stop(self):
        self.process.kill()
        self.process.wait()
