"""The console's pages for operations and their routes: health, disk space, quotas, policies and secrets."""
import json
import re
import unittest
from urllib.parse import quote

from browser import expect
from clusters import embedded
from console_cluster import Site
from group import Group
from harness import HERE, long_only, wait_for
from network import network, unique
from test_console import SiteTest, site
from test_http import Api, code_of, new_user, operator


class Routes(unittest.TestCase):
    def test_only_its_users_and_operators_see_a_project_and_nobody_a_secrets_value(self):
        project = unique()
        _, user = new_user("--project", project)
        user.secret("DEPLOY_KEY", "www.corp.example")
        policy = user.policy('[egress]\nallow = ["www.corp.example"]')
        for api in [Api.of(user), operator()]:
            self.assertEqual(api.names(f"projects?q={project}"), [project])
            self.assertEqual(api.names(f"projects/{project}/policies?q={policy}"), [policy])
            self.assertEqual(api.names(f"projects/{project}/secrets"), ["DEPLOY_KEY"])
            self.assertNotIn(network().token, json.dumps(api.get(f"projects/{project}/secrets")))
        stranger = Api.of(embedded())
        self.assertEqual(stranger.names(f"projects?q={project}"), [])
        for kind in ["policies", "ceilings", "secrets"]:
            # The refusal does not reveal whether the project exists.
            self.assertEqual([stranger.status("GET", f"projects/{name}/{kind}") for name in [project, "none"]], [403] * 2)
            self.assertEqual(operator().status("GET", f"projects/none/{kind}"), 404)

    def test_only_operators_see_members_and_disks(self):
        user = Api.of(embedded())
        [node] = user.names("nodes")
        self.assertEqual([len(api.get("health")["members"]) for api in [user, operator()]], [0, 1])
        self.assertEqual(operator().get("health/nodes")["total"], 1)
        self.assertEqual([user.status("GET", path) for path in ["health/nodes", f"health/nodes/{node}"]], [403] * 2)
        space = wait_for("a report", lambda: operator().get(f"health/nodes/{node}")["file_systems"])[0]
        self.assertLess(space["available_bytes"], space["total_bytes"])
        self.assertEqual(operator().status("GET", "health/nodes/none"), 404)

    def test_pages_add_up_to_the_whole_list(self):
        api = operator()
        for path in ["projects", "projects/default/policies", "images", "disks", "health/nodes"]:
            pages = [api.get(f"{path}?limit=1")]
            while after := pages[-1]["next"]:
                pages.append(api.get(f"{path}?limit=1&after={quote(after)}"))
            names = lambda page: [item.get("name") or item["node"] for item in page["items"]]
            self.assertEqual([name for page in pages for name in names(page)], names(api.get(path)), path)
            self.assertEqual(len(pages), max(1, pages[0]["total"]), path)
            self.assertEqual(api.get(f"{path}?q=no-such-name")["total"], 0, path)
            self.assertEqual(api.status("GET", f"{path}?limit=0"), 400, path)
        self.assertEqual([api.names(f"images?q=base:1&overdue={wanted}") for wanted in ["true", "false"]], [[], ["base:1"]])

    def test_every_runbook_is_served_without_a_token(self):
        alerts = re.findall(r"(?m)^## (\w+)$", (HERE.parents[1] / "docs/operating/runbooks.md").read_text())
        with Api(operator().url).open("GET", "/runbooks") as response:
            served = re.findall(r'<h2 id="(\w+)">', response.read().decode())
        self.assertIn("TowlineNoLeader", alerts)
        self.assertEqual(served, [alert.lower() for alert in alerts])


@long_only
class Pages(SiteTest):
    def test_a_dead_member_and_then_the_loss_of_quorum_are_explained(self):
        group = Group(7600)
        self.addCleanup(lambda: [group.kill(name) for name in group.servers])
        leader = group.leader()
        survivor, follower = sorted(set(group.servers) - {leader})
        url = group.urls[survivor]
        window = self.window(f"{url}/#code={code_of(group.operator)}")
        user = Api(url, Api.of(group.user("uma")).token)
        ended = Api(url, Api.of(group.operator).token)
        ended.ok("DELETE", "session")
        self.assertEqual(ended.status("GET", "health"), 401)
        problems = window.role("region", "Problems")
        quorum = window.role("region", "Quorum")
        expect(quorum).to_contain_text("survives the loss of 1 voter")

        group.kill(follower)
        expect(problems).to_contain_text(follower)
        expect(quorum).to_contain_text(re.compile("2 of 3.*would not survive"))
        window.screenshot("overview-member-down")
        window.page.keyboard.type("gm")
        expect(window.row("Members", follower)).to_contain_text("Unreachable")
        expect(window.row("Members", leader)).to_contain_text("Leader")

        group.kill(leader)
        for show in [lambda: window.page.keyboard.type("go"), window.page.reload]:
            show()
            expect(window.role("link", "Runbook for TowlineNoLeader")).to_be_visible()
            expect(quorum).to_contain_text(re.compile("1 of 3.*Lost"))
            for dead in [follower, leader]:
                expect(problems).to_contain_text(dead)
        self.assertEqual(window.cut_off("overview-no-quorum") + window.accessibility_violations(), [])
        self.assertEqual(user.get("health")["members"], [])
        self.assertEqual([ended.status("GET", "health"), user.status("GET", "nodes")], [503, 503])

        visitor = self.window(url)
        visitor.role("link", "runbook").click()
        window.role("link", "Runbook for TowlineNoLeader").press("Enter")
        for reader in [visitor, window]:
            expect(reader.role("heading", "TowlineNoLeader")).to_be_in_viewport()
        self.assertEqual(window.accessibility_violations(), [])
        window.screenshot("runbook")

        window.page.go_back()
        expect(quorum).to_contain_text("Lost")
        group.start(leader)
        group.start(follower)
        expect(quorum).to_contain_text("3 of 3")
        window.until_live()

    def test_a_full_disk_leads_from_the_overview_to_its_node(self):
        cluster = Site(port=7700)
        self.addCleanup(lambda: [cluster.kill(name) for name in cluster.servers])
        cluster.add_node("ample")
        cluster.add_node("full", '[gc]\npressure_below = "100%"\n')
        cluster.until_ready()
        window = self.console(cluster.operator)
        window.role("link", "Node full").first.click()
        expect(window.page.get_by_role("main")).to_contain_text("gets no new sandboxes")
        expect(window.role("region", "Disk space")).to_contain_text(re.compile(r"Disk pressure.*iB / "))
        window.section("Disk space")
        expect(window.role("table", "Disk space").get_by_role("link")).to_have_text(["full", "ample"])
        window.section("Members")
        window.role("link", "2 nodes").click()
        nodes = window.role("table", "Nodes").get_by_role("link")
        expect(nodes).to_have_text(["ample", "full"])
        window.page.get_by_label("Only disk pressure").click()
        expect(nodes).to_have_text(["full"])
        window.visit("/nodes?version=0.0.1")
        expect(window.page.get_by_role("main")).to_contain_text("No nodes match")

    def test_disks_and_users_are_listed(self):
        user = site().user("dana", "datasets")
        user.tow("disk", "create", "corpus", "--size=32m")
        self.addCleanup(user.tow, "disk", "rm", "corpus")
        window = self.console(site().operator, "/disks")
        expect(window.row("Named disks", "corpus")).to_contain_text("datasets")
        window.visit("/users?q=dana")
        expect(window.row("Users", "dana")).to_contain_text("datasets")
        self.assertEqual(Api.of(user).status("GET", "users"), 403)

    def test_an_operator_reads_a_projects_quota_policies_and_secrets_without_a_mouse(self):
        user = site().user("quinn", "quotas")
        site().operator.tow("quota", "set", "quotas", "--cpus=4")
        site().operator.tow("policy", "ceiling", "set", "--project=quotas", "-", input='[egress]\nallow = ["*.example"]')
        user.secret("DEPLOY_KEY", "www.corp.example")
        self.addCleanup(user.create("--policy", user.policy('[egress]\nallow = ["www.corp.example"]', "ci")).remove)
        window = self.console(site().operator)
        keys = window.page.keyboard

        def follow(tabs):
            keys.type("gq")
            expect(window.row("Projects", "quotas")).to_contain_text("1 / 4")
            keys.type("/quotas")
            expect(window.role("status", "Results")).to_have_text("1–1 of 1")
            for key in ["Escape", "j", *["Tab"] * tabs, "Enter"]:
                keys.press(key)

        follow(1)
        expect(window.role("region", "Policies")).to_contain_text("ci 1 sandbox")
        for text in ['"*.example"', '"www.corp.example"']:
            keys.type("j\n")
            expect(window.page.get_by_text(text)).to_be_visible()
        window.screenshot("policies-open")
        follow(2)
        expect(window.row("Secrets", "DEPLOY_KEY")).to_contain_text("www.corp.example")

        own = self.console(user, "/projects")
        expect(own.role("status", "Results")).to_have_text("1–1 of 1")
        expect(own.role("link", "Disk space")).to_have_count(0)
        own.visit("/secrets?project=ml")
        expect(own.page.get_by_role("alert")).to_contain_text("operator")
