"""Host lists let real clients follow a service's redirects, and open nothing else on a shared host."""
import functools
import shutil
import tomllib
import unittest

from clusters import embedded
from harness import HERE, PYTHON, long_only, run, wait_for
from network import network, unique

ADDRESS = "11.77.0.5"
STORAGE = "storage.googleapis.com"
HOSTS = ["proxy.golang.org", STORAGE, "github.com", "lfs.github.com", "github-cloud.s3.amazonaws.com"]
ARCHIVES = f"https://{STORAGE}/proxy-golang-org-prod"


@functools.cache
def start_servers():
    openssl = lambda words: run("openssl", *words.split(), cwd=network().folder)
    names = ",".join(f"DNS:{host}" for host in HOSTS)
    openssl(f"req -new -key key.pem -subj /CN=downloads -addext subjectAltName={names} -out request")
    openssl("x509 -req -in request -copy_extensions copy -CA ca.pem -CAkey ca.key -out downloads.pem")
    run(*network().far, "ip", "address", "add", f"{ADDRESS}/24", "dev", "wire")
    network().serve("downloads", PYTHON, "-B", HERE / "download_hosts.py", ADDRESS)
    wait_for("the servers", lambda: network().events("downloads-ready"))


class HostLists(unittest.TestCase):
    def setUp(self):
        start_servers()
        hosts = network().folder / "hosts"
        self.addCleanup(hosts.write_text, hosts.read_text())
        hosts.write_text(f"127.0.0.1 localhost\n{ADDRESS} {' '.join(HOSTS)}\n")

    def create(self, policy, **shape):
        box = embedded().create("--policy", policy, **shape)
        self.addCleanup(box.remove)
        return box

    @unittest.skipUnless(shutil.which("go", path="/usr/bin"), "the suite policies installs it")
    def test_go_follows_the_proxy_to_a_shared_host(self):
        for policy in ["dev", embedded().policy('[egress]\ninclude = ["go"]')]:
            size = self.create(policy, image="local").sh("""
                cd $(mktemp -d); export GOPATH=$PWD/go GOCACHE=$PWD/cache GOSUMDB=off GOPROXY=https://proxy.golang.org
                go mod download corp.example/large@v1.0.0; wc -c < go/pkg/mod/corp.example/large@v1.0.0/data""")
            self.assertEqual(int(size), 8 << 20)

    @long_only
    def test_git_lfs_uploads_and_verifies_under_dev(self):
        oid = self.create("dev", image="local").sh(f"""
            cd $(mktemp -d); git init -q; git remote add origin https://github.com/acme/app.git
            oid=$(echo {unique()} | git lfs clean | sed -n 's/^oid sha256://p')
            git lfs push --object-id origin $oid >&2; echo $oid""")
        seen = [(event["method"], event["host"]) for event in network().events("download", oid)]
        self.assertEqual(seen, [("PUT", "github-cloud.s3.amazonaws.com"), ("POST", "lfs.github.com")])

    def test_the_rest_of_a_shared_host_needs_an_allowance(self):
        box, mark = self.create("dev"), unique()
        self.assertEqual(box.curl(f"{ARCHIVES}/a.zip"), "{} 200")
        for words in [f"https://{STORAGE}/{mark}", f"-X PUT -d x {ARCHIVES}/{mark}", f"--path-as-is {ARCHIVES}/../{mark}"]:
            self.assertRegex(box.curl(words), r" 403$")
        self.assertEqual(network().events("download", mark), [])
        self.assertEqual(box.blocked(STORAGE)[0]["hint"], f"tow policy allow {box.name} {STORAGE}:443")
        embedded().tow("policy", "allow", box.name, f"{STORAGE}:443")
        wait_for("the allowance", lambda: box.curl(f"https://{STORAGE}/{mark}") == "{} 200")

    def test_a_denial_and_a_draft_name_the_list_and_including_it_takes_effect(self):
        policy = embedded().policy('[egress]\nallow = ["www.corp.example"]')
        box = self.create(policy)
        self.assertIn("the host list git would", box.curl("https://github.com/"))
        box.blocked("github.com")
        draft = lambda: embedded().tow("policy", "suggest", box.name).out
        self.assertIn('# include = ["git"]', draft())
        embedded().policy(draft().replace("# include", "include"), policy)
        wait_for("the new policy", lambda: box.curl("https://github.com/") == "{} 200")
        self.assertEqual(box.curl("https://lfs.github.com/"), "{} 200")
        wait_for("the entry", lambda: '  "github.com:443"' in draft())
        self.assertNotIn('# "github.com', draft())

    def test_commands_show_the_lists_and_their_rules(self):
        tow, document = embedded().tow, '# Builds\n[egress]\ninclude = ["go"]'
        policy = embedded().policy(document)
        self.assertRegex(tow("policy", "lists").out, r"(?m)^huggingface +Models")
        self.assertEqual(tow("policy", "show", policy).out, document)
        listed = tomllib.loads(tow("policy", "lists", "go").out)["egress"]
        expanded = tomllib.loads(tow("policy", "show", policy, "--expand").out)["egress"]
        self.assertEqual(expanded, listed | {"allow": sorted(listed["allow"])})
        self.assertEqual(tomllib.loads(embedded().json("policy", "lists", "go")[0]["document"])["egress"], listed)
        self.assertTrue(embedded().json("policy", "check", policy, f"{ARCHIVES}/a.zip")[0]["inspected"])
        for words in [["lists", "golang"], ["apply", policy, "-"]]:
            refused = tow("policy", *words, input='egress.include = ["golang"]', check=False)
            self.assertEqual(refused.returncode, 2)
            self.assertIn("`golang` is not a host list (known: containers", refused.err)
