"""SBOMs and vulnerability scans with the real Syft and Grype, and with scanners that misbehave."""
import functools
import json
import socket
import subprocess
import tarfile
import unittest

import harness
import images
import supply_chain
from cluster_processes import own_cache
from clusters import Embedded, Fleet
from harness import long_only, wait_for
from network import NODE, unique
from supply_chain import Advisory, database

ADVISORIES = [
    Advisory("TEST-2030-0001", "libexample", "1.1", aliases=("CVE-2099-0001",), fix_date="2020-01-31", exploited=True),
    Advisory("TEST-2030-0002", "left", severity="high", ecosystem="npm", description="<b>[x](1)\x1b[2J"),
    Advisory("TEST-2030-0003", "flask", "2.0", severity="low", ecosystem="python"),
    Advisory("TEST-2030-0004", "libfixed", "2.0"),
]
FOUND = [it.id for it in ADVISORIES[:3]]


@functools.cache
def flawed():
    return images.build("scans-flawed", files=supply_chain.debian({"libexample": "1.0", "libfixed": "2.0"}) | {
        "/usr/lib/python3/dist-packages/flask-1.0.dist-info/METADATA": "Name: Flask\nVersion: 1.0\n",
        "/app/node_modules/left/package.json": '{"name": "left", "version": "1.0.0"}'})


def cluster(node=""):
    """Starts an embedded cluster whose only image is `app:1`."""
    supply_chain.tool("syft")
    client = Embedded(f"scans-{unique()}", node)
    client.tow("image", "rm", "base:1")
    client.tow("image", "import", flawed(), "app:1")
    return client


def ids(client, image="app:1", *flags):
    return [it["id"] for it in client.json("image", "scan", image, *flags)[0]["findings"]]


def vex(client, product, name="CVE-2099-0001", encoding="utf-8"):
    statement = {"vulnerability": {"name": name}, "products": [{"@id": product}],
                 "status": "not_affected", "justification": "vulnerable_code_not_in_execute_path"}
    path = client.root / "work/vex.json"
    path.write_text(json.dumps({"statements": [statement]}, indent=1), encoding, newline="\r\n")
    return path


class Case(unittest.TestCase):
    def fails(self, client, words, *expected):
        done = client.tow(*words, check=False)
        self.assertNotEqual(done.returncode, 0, done.out)
        self.assertEqual(done.out, "")
        for text in expected:
            self.assertIn(text, done.err)


class FirstScan(Case):
    def test_a_scan_needs_the_tools_and_a_database_and_then_lists_findings(self):
        client, archive = cluster(), database(ADVISORIES)
        self.fails(client, ["image", "scan", "app:1"], "no vulnerability database", "tow image db import")
        self.fails(client, ["image", "db", "import", archive], "grype is not installed", "tow doctor")
        supply_chain.install(client.root / "cache")
        client.tow("image", "db", "import", archive)
        done = client.tow("image", "scan", "app:1", "--fail-on", "high", check=False)
        self.assertEqual(done.returncode, 1, done.err)
        self.assertRegex(done.out, r"critical +TEST-2030-0001 +libexample +deb +1\.0 +1\.1 +in 6 d +2020-01-31 +yes")
        self.assertIn("3 findings (1 critical, 1 high, 1 low), 1 known to be exploited", done.out)

    @long_only
    def test_a_flaw_in_gos_library_is_found_once_with_old_and_new_databases(self):
        client = cluster()
        supply_chain.install(client.root / "cache")
        client.tow("image", "import", images.build("scans-go", programs=["/usr/bin/git-lfs"]), "go:1")
        by_cpe = Advisory("CVE-2099-0005", "golang:go", "1.99.0", ecosystem="cpe")
        by_go = Advisory("GO-2099-0005", "stdlib", "1.99.0", ecosystem="go-module", aliases=(by_cpe.id,))
        for advisories, addition, age_days in [([by_cpe], 4, 0.2), ([by_cpe, by_go], 9, 0.1), ([by_cpe, by_go], 10, 0)]:
            client.tow("image", "db", "import", database(advisories, age_days, addition))
            self.assertEqual(ids(client, "go:1"), [advisories[-1].id])


@long_only
class Reports(Case):
    @classmethod
    def setUpClass(cls):
        cls.client = cluster()
        supply_chain.install(cls.client.root / "cache")
        cls.client.tow("image", "db", "import", database(ADVISORIES))

    def test_json_describes_each_finding(self):
        [scan] = self.client.json("image", "scan", "app:1")
        self.assertEqual([it["id"] for it in scan["findings"]], FOUND)
        first = scan["findings"][0]
        self.assertEqual((first["aliases"], first["fixed_in"], first["path"], first["overdue"]),
                         (["CVE-2099-0001"], "1.1", "/var/lib/dpkg/status", False))
        self.assertEqual(first["due_ms"] - first["first_seen_ms"], 7 * 86_400_000)
        self.assertEqual([(it["known_exploited"], it["fixed_ms"], it["origin"]) for it in scan["findings"]],
                         [(True, 1_580_428_800_000, "base"), (False, None, "application"), (False, None, "base")])
        self.assertEqual((scan["distribution"], scan["warnings"]), ("debian 12", []))

    def test_sarif_has_a_rule_for_each_result_and_keeps_suppressed_ones(self):
        words = ["image", "scan", "app:1", "--format=sarif", "--vex", vex(self.client, "app:1")]
        [run] = json.loads(self.client.tow(*words).out)["runs"]
        rules = run["tool"]["driver"]["rules"]
        self.assertEqual([it["id"] for it in rules], FOUND)
        self.assertEqual(rules[1]["fullDescription"]["text"], r"<b>\[x\](1) \[2J")
        self.assertEqual([(it["ruleId"], it["level"], len(it["suppressions"])) for it in run["results"]],
                         list(zip(FOUND, ["error", "error", "note"], [1, 0, 0])))
        self.assertEqual(run["results"][0]["properties"], {"knownExploited": True, "fixDate": "2020-01-31", "origin": "base"})
        self.assertEqual(["known-exploited" in it["properties"]["tags"] for it in rules], [True, False, False])

    def test_vex_suppresses_only_its_product(self):
        def code(product, **options):
            words = ["image", "scan", "app:1", "--fail-on=critical", "--vex", vex(self.client, product, **options)]
            return self.client.tow(*words, check=False).returncode

        self.assertEqual(code("pkg:deb/debian/libexample@1.0", encoding="utf-16"), 0)
        self.assertEqual(code("pkg:oci/app", encoding="utf-8-sig"), 0)
        self.assertEqual(code("pkg:oci/other"), 1)
        (self.client.root / "work/bad.json").write_text('{"bomFormat": "CycloneDX"}')
        self.fails(self.client, ["image", "scan", "app:1", "--vex", "bad.json"], "not valid OpenVEX", "statements")
        self.fails(self.client, ["image", "scan", "app:1", "--vex", "/dev/zero"], "larger than the limit")

    def test_packages_of_an_unknown_distribution_are_not_0_findings(self):
        files = supply_chain.debian({"libexample": "1.0"})
        del files["/etc/os-release"]
        self.client.tow("image", "import", images.build("scans-unknown", files=files), "unknown:1")
        done = self.client.tow("image", "scan", "unknown:1")
        self.assertIn("inconclusive", done.out)
        self.assertIn("were not checked", done.err)

    def test_an_invalid_database_leaves_the_current_one(self):
        work, whole = self.client.root / "work", database(ADVISORIES).read_bytes()
        before = self.client.json("image", "db", "status")
        for name, content in {"empty": b"", "text": b"hello\n", "cut": whole[:len(whole) // 2],
                              "future": database([], age_days=-3).read_bytes()}.items():
            (work / name).write_bytes(content)
            self.fails(self.client, ["image", "db", "import", name], "invalid vulnerability database")
        with open(work / "huge", "wb") as huge:
            huge.truncate(5 << 30)
        self.fails(self.client, ["image", "db", "import", "huge"], "larger than the limit of 4 GiB")
        self.fails(self.client, ["image", "db", "import", database([], age_days=1)], "--allow-older")
        self.assertEqual(self.client.json("image", "db", "status"), before)
        self.assertEqual(ids(self.client), FOUND)

    def test_a_damaged_cache_is_rebuilt(self):
        ids(self.client)
        [cache] = (self.client.root / "data").rglob("scanner")
        for path in [*cache.glob("catalogs/*"), *cache.glob("databases/*/*/vulnerability.db")]:
            path.write_text("damaged")
        self.assertEqual(ids(self.client), FOUND)


@long_only
class Freshness(Case):
    def test_a_stale_database_is_never_0_findings(self):
        client = cluster()
        supply_chain.install(client.root / "cache")
        archive = database([], age_days=30)
        with tarfile.open(archive) as unpacked:
            unpacked.extract("vulnerability.db", client.root / "work")
        self.assertIn("stale", client.tow("image", "db", "import", "vulnerability.db").err)
        self.assertEqual(client.tow("image", "db", "status", check=False).returncode, 1)
        self.fails(client, ["image", "scan", "app:1", "--json"], "stale", "30 d ago", "--allow-stale")
        self.assertIn("inconclusive", client.tow("image", "scan", "app:1", "--allow-stale").out)
        client.tow("image", "db", "import", database([]))
        self.assertIn("0 findings", client.tow("image", "scan", "app:1", "--fail-on=any").out)


@long_only
class Faults(Case):
    """Replaces Syft or Grype with scripts."""

    @classmethod
    def setUpClass(cls):
        cls.client = cluster()
        cls.tools = supply_chain.install(cls.client.root / "cache")
        cls.client.tow("image", "db", "import", database(ADVISORIES))
        ids(cls.client)

    def replace(self, name, script, version=None):
        self.addCleanup(supply_chain.install, self.client.root / "cache")
        version = version or {"syft": "1.44.0", "grype": "0.110.0"}[name]
        (self.tools / name).unlink()
        (self.tools / name).write_text(f'#!/bin/bash\n[ "$1" != --version ] || exec echo {name} {version}\n{script}\n')
        (self.tools / name).chmod(0o755)

    def scan_fails(self, *expected):
        self.fails(self.client, ["image", "scan", "app:1", "--json"], *expected)
        wait_for("the scanner to end", lambda: not self.scanners())
        [cache] = (self.client.root / "data").rglob("scanner")
        wait_for("its files to be removed", lambda: not list(cache.glob("tmp/*")))

    def scanners(self):
        [cache] = (self.client.root / "data").rglob("scanner")
        return harness.processes(cache / "tmp")

    def test_a_crash_is_an_error_and_the_next_scan_works(self):
        self.replace("grype", """echo '{"matches": []}'; printf 'panic: \\033[2Jboom' >&2; exit 2""")
        self.scan_fails("grype failed", "panic:  [2Jboom")
        supply_chain.install(self.client.root / "cache")
        self.assertEqual(ids(self.client), FOUND)

    def test_output_that_is_no_result_is_an_error(self):
        for script in ["true", "echo '{}'", """echo '{"matches": ['"""]:
            self.replace("grype", script)
            self.scan_fails("the output of grype is invalid")

    def test_a_hang_is_stopped_with_its_children(self):
        self.client = cluster("scan_timeout_s = 3\n")
        self.tools = supply_chain.install(self.client.root / "cache")
        self.replace("syft", "setsid sleep 1000 & sleep 1000 & wait")
        self.fails(self.client, ["image", "attest", "app:1"], "syft did not finish within 3 s", "scan_timeout_s")
        wait_for("the scanner to end", lambda: not self.scanners())

    def test_a_gigabyte_of_output_is_stopped(self):
        self.replace("grype", "head -c 1G /dev/zero")
        self.scan_fails("the output of grype exceeds the limit of 256 MiB")
        self.replace("grype", "head -c 1G /dev/zero >&2")
        self.scan_fails("the output of grype exceeds the limit of 4 MiB")

    def test_a_failing_syft_attaches_nothing(self):
        self.replace("syft", "head -c 1G /dev/zero >spdx.json")
        self.fails(self.client, ["image", "attest", "app:1"], "the output of syft exceeds the limit")
        self.fails(self.client, ["image", "sbom", "app:1"])

    def test_a_client_that_leaves_ends_its_scan(self):
        self.replace("grype", "sleep 1000")
        with subprocess.Popen(self.client.command("image", "scan", "app:1"), env=self.client.env) as scan:
            wait_for("the scanner to start", lambda: any("sleep" in it for it in self.scanners().values()))
            scan.kill()
        wait_for("the scanner to end", lambda: not self.scanners(), 10)

    def test_another_version_is_refused_and_doctor_says_how_to_get_the_pinned_one(self):
        self.replace("grype", "true", version="0.1.0")
        self.scan_fails("is version 0.1.0, not 0.110.0")
        (self.tools / "syft").unlink()
        lines = self.client.tow("doctor", "--json", check=False).out.splitlines()
        checks = {it["name"]: it for it in map(json.loads, lines)}
        self.assertEqual([checks[name]["grade"] for name in ["syft", "grype"]], ["note", "note"])
        for text in ["syft_1.44.0_linux_amd64.tar.gz", str(self.tools), "micromamba"]:
            self.assertIn(text, checks["syft"]["todo"])

    def test_a_scanner_has_no_network_and_only_its_own_files(self):
        secret = self.client.root / "secret"
        secret.write_text("secret")
        with socket.create_server(("127.0.0.1", 0)) as server:
            address = f"127.0.0.1/{server.getsockname()[1]}"
            tries = {"own": "echo >own", "tcp": f"echo >/dev/tcp/{address}", "udp": f"echo >/dev/udp/{address}",
                     "read": f"cat {secret}", "write": f"echo >>{secret}",
                     "catalog": 'echo >>"${1#sbom:}"', "database": 'echo >"$GRYPE_DB_CACHE_DIR/new"',
                     "link": f"ln -s {secret} link", "environment": '[ -n "$TOWLINE_CACHE" ]'}
            script = "".join(f"({it}) &>/dev/null && printf '{name},' >&2\n" for name, it in tries.items())
            self.replace("grype", f"chmod 777 {secret}; printf 'allowed=' >&2\n{script}printf . >&2; exit 1")
            self.scan_fails("allowed=own,.")
        self.assertEqual(secret.stat().st_mode & 0o111, 0)


@long_only
class SavedSandbox(Case):
    def test_the_sbom_lists_what_dpkg_pip_and_npm_report(self):
        archive = supply_chain.TOOLS.parent / "debian.tar"
        if not archive.exists():
            self.skipTest("`tests/setup/supply-chain.sh image` has not been run")
        client = Embedded("scans-sbom")
        supply_chain.install(client.root / "cache")
        client.tow("image", "import", archive, "debian:12")
        sandbox = client.create(image="debian:12", memory="1g")
        sandbox.sh(r"""
            mkdir -p /tmp/deb/DEBIAN /app && cd /app
            printf 'Package: libexample\nVersion: 1:1.0-2\nArchitecture: all\n' >/tmp/deb/DEBIAN/control
            printf 'Maintainer: Example <a@debian.example>\nDescription: invented\n' >>/tmp/deb/DEBIAN/control
            dpkg-deb --build /tmp/deb /tmp/libexample.deb && dpkg --install /tmp/libexample.deb
            dpkg --purge hello
            pip install --break-system-packages --no-compile --no-index /packages/*.whl
            pip uninstall --break-system-packages --yes six
            echo '{"name": "app", "version": "1.0.0"}' >package.json
            npm install --offline --no-audit --no-fund --no-update-notifier /packages/*.tgz""")

        def modules(tree):
            for name, module in tree.get("dependencies", {}).items():
                if "version" in module:
                    # The key of an aliased module is not its name.
                    yield module.get("name", name), module["version"]
                yield from modules(module)

        reported = {
            "deb": {tuple(line.split()) for line in sandbox.sh(r"dpkg-query -Wf '${Package} ${Version}\n'").splitlines()},
            "pypi": {(it["name"].lower(), it["version"]) for it in json.loads(sandbox.sh("pip list --format=json"))},
            "npm": {it for flag in ["", "--global --prefix=/usr/local"]
                    for it in modules(json.loads(sandbox.sh(f"cd /app; npm ls --all --long --json {flag}")))}}
        self.assertLessEqual({("libexample", "1:1.0-2"), ("flask", "3.1.0"), ("@colors/colors", "1.6.0"),
                              ("npm", "10.9.2")},
                             set().union(*reported.values()))
        client.tow("save", "--attest", sandbox.name, "saved:1")
        cyclonedx = json.loads(client.tow("image", "sbom", "saved:1", "--format=cyclonedx").out)
        spdx = json.loads(client.tow("image", "sbom", "saved:1", "--format=spdx").out)
        self.assertEqual((cyclonedx["specVersion"], spdx["spdxVersion"]), ("1.6", "SPDX-2.3"))
        for listed in [[(it.get("purl", ""), it["name"], it.get("version")) for it in cyclonedx["components"]],
                       [(ref["referenceLocator"], it["name"], it["versionInfo"])
                        for it in spdx["packages"] for ref in it.get("externalRefs", [])]]:
            of = lambda kind, listed=listed: {it[1:] for it in listed if it[0].startswith(f"pkg:{kind}/")}
            self.assertEqual(of("deb"), reported["deb"])
            self.assertEqual(of("pypi"), reported["pypi"])
            # Syft also lists the root of a project, and a package.json below a module's root.
            self.assertEqual(reported["npm"] - of("npm"), set())
        print({kind: len(packages) for kind, packages in reported.items()}, end=" ", flush=True)
        client.tow("image", "db", "import", database([Advisory("TEST-2030-0001", "libexample", "1:1.0-3"),
                                                      Advisory("TEST-2030-0002", "hello")]))
        self.assertEqual((ids(client, "saved:1"), ids(client, "debian:12")), (["TEST-2030-0001"], ["TEST-2030-0002"]))


@long_only
class InFleet(Case):
    def test_nodes_share_the_database_and_rescan_when_it_changes(self):
        fleet = Fleet("scans-fleet", 7470)
        operator, root = fleet.operator, fleet.root
        (root / "n2.token").write_text(fleet.token("--role=node", "--name=n2"))
        first = (root / "node.toml").read_text().replace(f"{root}/node", f"{root}/n2")
        (root / "n2.toml").write_text(first.replace('"n1"', '"n2"').replace(f"{NODE}:7480", f"{NODE}:7481"))
        own_cache(root / "n2-cache")
        fleet.start("n2")
        wait_for("two nodes", lambda: [it["state"] for it in operator.json("node", "ls")] == ["ready"] * 2, 180)
        owner, stranger = fleet.user("owners"), fleet.user("strangers")
        digest = owner.tow("image", "import", flawed(), "app:1").out
        self.fails(owner, ["image", "db", "import", database([])], "only an operator")

        # Only the second node can scan, and a client finds it.
        supply_chain.install(root / "n2-cache")
        operator.tow("image", "db", "import", database([]))
        self.assertEqual(ids(owner), [])
        self.fails(stranger, ["image", "scan", digest], "there is no image")
        operator.tow("image", "db", "import", database(ADVISORIES))
        rescanned = lambda node: [line for line in (root / f"{node}.log").read_text().splitlines()
                                  if "image scanned" in line and digest in line and "findings=3" in line]
        wait_for("a rescan", lambda: rescanned("n2"))

        # The first node copies the database once it can use it, and outlives the second.
        supply_chain.install(root / "node-cache")
        stored = root / "node-cache/images/artifacts" / operator.json("image", "db", "status")[0]["digest"][7:]
        wait_for("a copy of the database", stored.exists)
        fleet.servers["n2"].kill()
        wait_for("the loss of a node", lambda: [it["state"] for it in operator.json("node", "ls")].count("ready") == 1)
        self.assertEqual(ids(owner), FOUND)
