"""Every page of the web console, with ordinary data and with hostile text."""
import re
import shutil
import signal
import tempfile
import urllib.parse
from pathlib import Path

import images
import supply_chain
from browser import expect
from clusters import Client, Sandbox
from console_cluster import Site
from harness import HERE, long_only, wait_for
from network import network, unique
from supply_chain import Advisory
from test_console import NODES, SiteTest, ada, site
from test_http import Api

# Each text has no slash, so that it can be a file's name.
HOSTILE = [
    "<img src=x onerror=alert(1)>",
    '"><svg onload=alert(1)>',
    "<script>alert(1)<",
    "<style>*{display:none}<!--",
    "<a href=javascript:alert(1)>open",
    "javascript:alert(1)",
    "{{7*7}} ${alert(1)} %s %2e%2e %zz",
    "&lt;b&gt; &#x3c;i&#x3e;",
    "=HYPERLINK(A1)+cmd|calc!A0",
    "__proto__",
    "W" * 200,
]
# Texts with characters that the console shows as escapes, and the part that it must show.
INVISIBLE = {"\x1b[2Jwiped\x07": "[2Jwiped", "photo\u202egnp.exe": "gnp.exe", "one\nforged line": "forged line"}
UNPRINTABLE = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")
# Elements and attributes that only injected markup would create.
INJECTED = "body :is(img[src=x], script, style, [onload], [onerror], a[href^=javascript])"
# Lists the tables that have a vertical scroll bar of their own.
SCROLLING_TABLES = """[...document.querySelectorAll(".table")]
  .filter((parent) => parent.scrollHeight > parent.clientHeight)
  .map((parent) => parent.firstChild.ariaLabel)"""


class PagesTest(SiteTest):
    def folder(self, name):
        # Images exclude /tmp, so a run set cannot start from a folder there.
        parent = Path(tempfile.mkdtemp(prefix="tow-", dir="/var/tmp"))
        self.addCleanup(shutil.rmtree, parent)
        (parent / name).mkdir()
        (parent / name / "towline.toml").touch()
        return parent / name

    def named(self, name, *flags, folder=None, **shape):
        sync = [] if folder else ["--no-sync"]
        ada().tow("create", *sync, "--name", name, *ada().flags(**shape), *flags, cwd=folder)
        self.addCleanup(Sandbox(ada(), name).remove)
        return Sandbox(ada(), name)

    def fan(self, box, folder, *flags):
        self.addCleanup(ada().tow, "fan", "rm", box.name, check=False)
        ada().tow("fan", box.name, *flags, cwd=folder, check=False)

    def scanned(self, name, packages, advisories):
        """Imports an image with Debian packages, and scans it."""
        for node in NODES:
            supply_chain.install(site().root / f"{node}-cache")
        site().operator.tow("image", "db", "import", supply_chain.database(advisories))
        ada().tow("image", "import", images.build(unique(), files=supply_chain.debian(packages)), name)
        ada().tow("image", "scan", name, check=False)

    def until_loaded(self, window):
        expect(window.page.get_by_text("Loading…")).to_have_count(0)
        expect(window.page.get_by_role("alert")).to_have_count(0)
        expect(window.page.get_by_text("This page cannot be shown")).to_have_count(0)


@long_only
class Hostile(PagesTest):
    def assert_is_text(self, window, texts):
        """Asserts that the page shows the texts, and that none became markup or is cut off."""
        main = window.page.get_by_role("main")
        for text in texts:
            expect(main).to_contain_text(INVISIBLE.get(text, text))
        self.assertEqual(window.page.locator(INJECTED).count(), 0)
        self.assertIsNone(UNPRINTABLE.search(main.text_content() + window.page.title()))
        self.assertEqual(window.cut_off(widths=[320]), [])

    def test_arguments_folders_and_labels_stay_text(self):
        corpus = [*HOSTILE, *INVISIBLE]
        folder = self.folder(HOSTILE[0] + "photo\u202egnp.exe")
        for text in corpus:
            (folder / text).write_text("prompt")
        box = self.named(unique(), folder=folder)
        window = self.console(ada(), f"/sandboxes/{box.name}")
        for text in corpus:
            box.exec("true", text)
        self.assert_is_text(window, [*corpus, r"onerror=alert(1)>photo\u202egnp.exe"])
        for entry in window.page.locator("summary").filter(has_text="exec.start").all():
            entry.click()
        self.assert_is_text(window, ["process.command_args", r"\x1b[2Jwiped\x07", r"one\nforged line"])
        window.page.evaluate("scrollTo(0, 0)")
        window.screenshot("hostile-timeline")

        self.fan(box, folder, "--each", *HOSTILE, "--cmd", "true")
        window.section("Run sets")
        window.role("link", box.name).click()
        self.assert_is_text(window, [text[:50] for text in HOSTILE])
        window.screenshot("hostile-run-set")

    def test_refused_names_and_requested_paths_stay_text(self):
        box = self.sandbox(policy='[egress]\nhttp = [{ host = "www.corp.example", methods = ["GET"], path = "/ok" }]')
        paths = [text for text in HOSTILE if not re.search("[ #]", text)]
        for path in paths:
            box.exec("curl", "-sg", "--request-target", f"/{path}", "https://www.corp.example/", check=False)
        window = self.console(ada(), f"/sandboxes/{box.name}")
        expect(window.row("Blocked connections", "GET www.corp.example").first).to_be_visible()
        self.assert_is_text(window, [text[:50] for text in paths])
        window.screenshot("hostile-connections")

        # The cluster refuses these names, and the audit log quotes them.
        window = self.console(site().operator, "/audit")
        for text in [*HOSTILE, *INVISIBLE]:
            self.assertNotEqual(site().operator.tow("node", "cordon", text, check=False).returncode, 0)
        self.assert_is_text(window, [text[:50] for text in [*HOSTILE, *INVISIBLE]])
        window.screenshot("hostile-audit")

    def test_policies_stay_text(self):
        corpus = [*HOSTILE, "photo\u202egnp.exe", r"one\nforged line"]
        name = ada().policy("\r\n".join(f"# {text}" for text in corpus))
        window = self.console(ada(), f"/policies?q={name}")
        window.page.locator("summary").filter(has_text=name).click()
        self.assert_is_text(window, corpus)
        expect(window.page.locator("details[open] pre span")).to_have_count(len(corpus))

    def test_findings_stay_text(self):
        advisories = [Advisory(text, "libexample") for text in HOSTILE]
        self.scanned("hostile:1", {"libexample": "1.0"}, advisories)
        window = self.console(ada(), "/images")
        window.role("link", "hostile:1").click()
        self.assert_is_text(window, [text[:50] for text in HOSTILE])

    def test_addresses_stay_text(self):
        window = self.console(ada())
        for text in [*HOSTILE[:2], HOSTILE[6], HOSTILE[-1], *INVISIBLE]:
            quoted = urllib.parse.quote(text, safe="")
            window.visit(f"/sandboxes?owner={quoted}")
            self.assert_is_text(window, ["No sandboxes match", text])
            for path in ["/sandboxes/", "/nodes/", "/images/findings?name="]:
                window.visit(path + quoted)
                expect(window.page.get_by_role("alert")).to_be_visible()
                self.assert_is_text(window, [])
        signed_out = self.window(f"{window.base}/#error={urllib.parse.quote(HOSTILE[0] + ''.join(INVISIBLE))}")
        self.assert_is_text(signed_out, [HOSTILE[0], *INVISIBLE])


@long_only
class Storage(PagesTest):
    def test_checkpoints_a_restore_and_a_move_are_shown_live(self):
        box, name = self.named(unique()), unique()
        window = self.console(ada(), "/sandboxes")
        ada().tow("checkpoint", box.name, "--name", name)
        self.addCleanup(ada().tow, "checkpoint", "rm", name)
        expect(window.row("Sandboxes", box.name)).to_contain_text(re.compile(r"\ds ago Off node"))
        window.screenshot("checkpoints-list")
        window.role("link", box.name).click()
        expect(window.row("Checkpoints", name)).to_contain_text("ManualReadyYes")
        ada().tow("restore", "--sandbox", box.name, name)
        expect(window.role("region", "Checkpoints")).to_contain_text(f"ago from checkpoint {name}")
        expect(window.row("Checkpoints", "Before restore")).to_be_visible()

        # A target that does not run keeps the move in its first step.
        api, main = Api.of(ada()), window.page.get_by_role("main")
        [target] = {"build-1", "build-2"} - {api.get(f"sandboxes/{box.name}")["node_name"]}
        site().servers[target].send_signal(signal.SIGSTOP)
        self.addCleanup(site().until_ready)
        self.addCleanup(site().servers[target].send_signal, signal.SIGCONT)
        move = f"sandboxes/{box.name}/move"
        api.ok("POST", move, {"node": target})
        self.assertIsNone(api.ok("DELETE", move)["storage"]["relocation"])
        wait_for("another move", lambda: api.status("POST", move, {"node": target}) == 200)
        expect(main).to_contain_text(f"Moving to {target}: copying its disk.")
        window.screenshot("checkpoints-moving")
        expect(main).to_contain_text("Storage problem:", timeout=60_000)
        self.assertEqual(window.accessibility_violations(), [])
        window.screenshot("checkpoints-problem")
        site().servers[target].send_signal(signal.SIGCONT)
        site().until_ready()
        api.ok("POST", move, {"node": target})
        expect(window.role("link", target)).to_be_visible(timeout=60_000)
        expect(main).not_to_contain_text("Storage problem:")


@long_only
class Tour(PagesTest):
    def populate(self):
        self.scanned("ranker:2.4", {"libexample": "1.0", "libparse": "2.3", "zipper": "0.9"}, [
            Advisory("TEST-2030-0001", "libexample", fixed="1.1"),
            Advisory("TEST-2030-0002", "libparse", fixed="2.3.4", severity="high"),
            Advisory("TEST-2030-0003", "zipper", severity="low")])
        folder = self.folder("ranker")
        source = self.named("fix-flaky-test", folder=folder, memory="1g")
        self.fan(source, folder, "-n", 3, "--cmd", "true", "--check", 'test "$TOWLINE_ATTEMPT" != 2')
        self.named("train-ranker", "--pool=gpu", "--gpus=1", image="ranker:2.4", memory="8g")
        self.named("api-tests", memory="4g")
        self.addCleanup(Sandbox(ada(), "nightly-eval").remove)
        ada().tow("run", "--job", "--no-sync", "--name=nightly-eval", *ada().flags(), "--", "sh", "-c", "exit 2")
        ada().tow("wait", "nightly-eval", check=False)
        ada().tow("stop", self.named("docs-preview").name)
        policy = ada().policy('[egress]\nallow = ["*.corp.example"]\ndeny = ["hr.corp.example"]', "agent")
        return self.named("brisk-otter", "--policy", policy, memory="2g")

    def test_every_page_is_accessible_in_both_themes_and_fits_a_phone(self):
        window = self.console(site().operator)
        box = self.populate()
        owner = self.console(ada(), f"/sandboxes/{box.name}")
        # The disk's size on the node grows only when the kernel writes the data out.
        for command in ["dd if=/dev/urandom of=/model.bin bs=1M count=48 conv=fsync", "curl -s https://hr.corp.example/",
                        "gzip -k /model.bin", "curl -s https://packages.corp.example/",
                        "curl -s -T /model.bin.gz https://outside.example/"]:
            box.exec(*command.split(), check=False)
        expect(owner.role("region", "Disk")).to_contain_text(re.compile(r"\d\d(\.\d)? MiB"))

        def inspect(window, name, text):
            expect(window.page.get_by_role("main")).to_contain_text(re.compile(text))
            self.until_loaded(window)
            for theme in ["dark", "light"]:
                window.page.emulate_media(color_scheme=theme)
                expect(window.page.locator("html")).to_have_css("color-scheme", theme)
                with self.subTest(page=name, theme=theme):
                    self.assertEqual(window.accessibility_violations(), [])
                window.screenshot(f"{name}-{theme}")
            with self.subTest(page=name):
                self.assertEqual(window.page.evaluate(SCROLLING_TABLES), [])
                self.assertEqual(window.cut_off(name, widths=[390, 1280]), [])

        inspect(owner, "sandbox", "outside.example.*gzip -k")
        owner.page.close()
        # For each section: a pattern of its text, and optionally a link with a pattern of that page.
        for section, text, *detail in [
            ("Overview", "Ready 3.*GPU reserved50%"),
            ("Sandboxes", "train-ranker.*1 CPU · 8 GiB · 1 GPU"),
            ("Jobs", "nightly-eval.*exited with status 2"),
            ("Run sets", "2 passed, 1 failed", "fix-flaky-test", "#2Failed"),
            ("Images", "ranker:2.4.*1 critical1 high1 low", "ranker:2.4", "TEST-2030-0001libexample1.01.1"),
            ("Named disks", "No named disks"),
            ("Projects", "search.*GiB"),
            ("Members", "1 of 1.*3 nodes.*m1ReachableLeader"),
            ("Nodes", "build-1.*build-2", "gpu-1", "GPU reserved50%.*train-ranker"),
            ("Pools", "No pool.*2 of 2.*gpu.*1 of 1"),
            ("GPUs", "1of 2 reserved.*Healthy"),
            ("Approvals", "No connections are waiting"),
            ("Disk space", r"build-1.*GiB"),
            ("Policies", "public.*built in"),
            ("Secrets", "No secrets"),
            ("Users", "Operator"),
            ("Audit log", "sandbox.createbrisk-otter"),
        ]:
            name = section.lower().replace(" ", "-")
            window.section(section)
            inspect(window, name, text)
            if detail:
                window.role("link", detail[0]).click()
                inspect(window, f"{name}-detail", detail[1])


@long_only
class Tables(PagesTest):
    """A table must also fit after a change that neither draws it again nor resizes the window."""

    def wide_table(self):
        window = self.console(site().operator, "/nodes")
        window.page.set_viewport_size({"width": 1440, "height": 800})
        table = window.page.locator(".table").first
        expect(table).to_contain_text("build-1")
        window.page.evaluate("document.fonts.ready.then(() => new Promise(requestAnimationFrame))")
        expect(table).to_have_attribute("data-layout", "wide")
        return table

    def assert_fits_at_once(self, table, change):
        """Measures three frames after the change, because the page's next poll would fit the table anyway."""
        overflow = table.evaluate("""async (table) => {
          CHANGE;
          for (let frame = 0; frame < 3; frame++) await new Promise(requestAnimationFrame);
          return table.scrollWidth - table.clientWidth;
        }""".replace("CHANGE", change))
        self.assertEqual(overflow, 0)
        expect(table).not_to_have_attribute("data-layout", "wide")

    def test_cell_that_grows_by_itself_as_a_relative_time_does(self):
        grow = "table.querySelectorAll('td > div').forEach((it) => it.append('m'.repeat(40)))"
        self.assert_fits_at_once(self.wide_table(), grow)

    def test_cell_that_grows_by_its_style_alone(self):
        self.assert_fits_at_once(self.wide_table(), "table.querySelector('th').style.paddingLeft = '2000px'")

    def test_card_that_narrows_as_it_does_when_a_neighbour_appears(self):
        self.assert_fits_at_once(self.wide_table(), "table.parentElement.style.width = '200px'")


def longest(start):
    """Returns a name of the greatest length, in the widest letter, with no place for a line break."""
    return start.ljust(63, "m")


@long_only
class LongContent(PagesTest):
    def populate(self):
        """Returns an operator who owns one of everything, each with the longest name."""
        network()
        backup = f'[backup]\ndirectory = "/dev/null/{longest("backups")}"\nkey_file = "/dev/null/key"\n'
        cluster = Site(backup, port=7520, name=longest("member"))
        self.addCleanup(lambda: [cluster.kill(name) for name in cluster.servers])
        project = longest("project")
        host = f"{longest('host')}.storage.example"
        cluster.add_node(longest("node"), f'pool = "{longest("pool")}"\nlabels = ["{longest("zone=")}"]\n{cluster.gpus()}')
        cluster.add_node(longest("full"), '[gc]\npressure_below = "100%"\n')
        cluster.until_ready()
        user = cluster.log_in(Client(unique()), longest("user"), "--role=operator", "--project", project)
        self.addCleanup(user.remove_all)
        user.tow("quota", "set", project, "--cpus=100000", "--memory=999g", "--sandboxes=100000")
        for node in cluster.nodes():
            supply_chain.install(cluster.root / f"{node}-cache")
        user.tow("image", "db", "import", supply_chain.database([Advisory(longest("TEST-"), longest("lib"))]))
        layout = images.build(unique(), programs=["/usr/bin/curl"], files=supply_chain.debian({longest("lib"): "1.0"}))
        user.tow("image", "import", layout, longest("image"))
        user.tow("image", "scan", longest("image"), check=False)
        user.secret(longest("secret").upper(), host)
        policy = user.policy(f'[egress]\nask = ["{host}"]', longest("policy"))
        folder = self.folder(longest("folder"))
        (folder / longest("each")).write_text("prompt")
        box = Sandbox(user, longest("sandbox"))
        user.tow("create", "--name", box.name, "--pool", longest("pool"), "--policy", policy,
                 *user.flags(image=longest("image")), cwd=folder)
        user.tow("fan", box.name, "--name=fanned", "--each", longest("each"), "--cmd", f"true {host}", cwd=folder)
        user.tow("run", "--job", "--no-sync", "--name", longest("job")[:48], "--pool", longest("pool"),
                 *user.flags(image=longest("image")), "--", "false")
        user.tow("checkpoint", box.name, "--name", longest("checkpoint"))
        user.tow("disk", "create", longest("disk"), "--size=32m")
        box.reaches(f"https://{longest('blocked')}.example/")
        box.background(f"while :; do curl -s https://{host}/; sleep 1; done")
        user.tow("node", "cordon", longest("missing"), check=False)
        return user

    def test_nothing_is_cut_off_or_out_of_reach_of_the_keyboard_on_any_page(self):
        # For each route: the name that it must show, and its parameter.
        pages = {
            "/": ["full"], "/sandboxes": ["sandbox"], "/sandboxes/:id": ["blocked", longest("sandbox")],
            "/run-sets": ["user"], "/run-sets/:id": ["each", "fanned"], "/images": ["image"],
            "/images/findings": ["lib", f"?name={longest('image')}&project={longest('project')}"],
            "/projects": ["project"], "/members": ["backups"], "/nodes": ["node"],
            "/nodes/:name": ["zone=", longest("node")], "/pools": ["pool"], "/gpus": ["node"], "/disk-space": ["full"],
            "/approvals": ["host"], "/policies": ["host"], "/secrets": ["host"], "/audit": ["missing"],
            "/disks": ["disk"], "/jobs": ["project"], "/usage": ["pool"], "/users": ["user"],
        }
        routes = re.findall('<Route path="(.*?)"', (HERE.parents[1] / "control-plane/console/web/App.tsx").read_text())
        self.assertEqual(set(pages), set(routes))
        window = self.console(self.populate())
        faults = []

        def inspect(name, text):
            expect(window.page.get_by_role("main")).to_contain_text(text)
            self.until_loaded(window)
            window.page.locator("details").evaluate_all("(all) => all.forEach((details) => details.open = true)")
            faults.extend(f"{name} at {fault}" for fault in window.cut_off(f"long-{name}"))
            for width in [320, 1280]:
                window.page.set_viewport_size({"width": width, "height": 600})
                faults.extend(f"{name} at {width} px: cannot reach {control}" for control in window.unreachable())

        for route, (name, *parameter) in pages.items():
            window.visit(route.partition(":")[0] + "".join(parameter))
            inspect("-".join(re.findall(r"\w+", route)) or "overview", longest(name)[:50])
        window.page.keyboard.press("Escape")
        window.page.keyboard.press("?")
        expect(window.page.get_by_role("dialog")).to_be_visible()
        faults.extend(window.cut_off("long-shortcuts"))
        window.page.keyboard.press("Escape")
        window.role("button", "Sign out").click()
        inspect("login", "Sign in to Towline")
        window.visit("/runbooks")
        inspect("runbooks", "TowlineNoLeader")
        self.assertFalse(faults, "\n".join(faults))

        # The checks must be able to fail.
        window.role("link", "Open the console").evaluate("""(link) => {
          link.tabIndex = -1;
          link.blur();
          link.parentElement.style.cssText = "width: 20px; overflow: auto; white-space: nowrap";
        }""")
        self.assertIn("1280 px: Open the console: wider than p.", window.cut_off(widths=[1280]))
        self.assertEqual(len(window.unreachable()), 1)
