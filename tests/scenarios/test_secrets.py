"""A secret reaches only its verified hosts, and never comes back."""
import base64
import unittest

from clusters import embedded
from harness import run, wait_for
from network import BUNDLE, network, unique

BAD = [f"{name}.forge.example" for name in ["untrusted", "expired", "misnamed"]]
BEARER = '-H "Authorization: Bearer $KEY"'
API = "https://api.forge.example"


class Secrets(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.policy = embedded().policy('[egress]\nallow = ["*.forge.example", "*.corp.example"]')
        embedded().secret("KEY", "api.forge.example", *BAD)
        embedded().secret("HEADER", "header.forge.example", flags=["--header=Authorization: Bearer {}"])
        cls.box = embedded().create("--policy", cls.policy, "--secret=KEY", "--secret=HEADER")
        cls.addClassCleanup(cls.box.remove)
        cls.placeholder = cls.box.sh("echo $KEY")

    def test_a_header_is_set_without_a_placeholder(self):
        self.assertTrue(self.box.reaches("https://header.forge.example/private"))
        self.assertFalse(self.box.reaches(f"{API}/private"))

    def test_the_default_policy_carries_a_secret_for_any_user_of_the_sandbox(self):
        script = f"curl -s {BEARER} {API}/private https://www.corp.example/"
        run = ["run", "--rm", "--no-sync", "--secret=KEY", "--user=1234", *embedded().flags()]
        self.assertEqual(embedded().tow(*run, "--", "sh", "-c", script).out, "hellohello")

    def test_an_echoed_value_is_masked(self):
        token = network().token
        basic = base64.b64encode(f"user:{token}".encode()).decode()
        for credentials in [BEARER, '-u "user:$KEY"']:
            for path in ["echo", "echo-split", "echo-gzip"]:
                mark = unique()
                answer = self.box.curl(f"-i --compressed {credentials} {API}/{mark}/{path}")
                self.assertIn(token, network().events("request", mark)[0]["credentials"])
                self.assertNotIn(token, answer)
                self.assertNotIn(basic[8:-4], answer)
                # A body that cannot be searched may be withheld instead.
                if path != "echo-gzip" or answer.endswith(" 200"):
                    self.assertIn("*" * len(token), answer)

    def test_an_escaped_value_is_masked(self):
        answer = self.box.curl(f"{BEARER} {API}/echo-escaped")
        # Only `<Bearer `, `|Bearer ` and `>` are left.
        self.assertRegex(answer, r"^[^*]{8,60}\*{200,}[^*]{8,60}\*{200,}[^*]{1,10} 200$")

    def test_a_redirect_that_repeats_the_value_can_be_followed(self):
        self.assertIn(f"check?key={self.placeholder}", self.box.curl(f"-i {API}/moved?key=$KEY"))
        self.assertEqual(self.box.curl(f"-L {API}/moved?key=$KEY"), "accepted 200")
        mark = unique()
        self.box.curl(f'-L "{API}/redirect?https://www.corp.example/{mark}?key=$KEY"')
        elsewhere = network().events("request", mark)[-1]
        self.assertEqual((elsewhere["host"], elsewhere["path"]), ("www.corp.example", f"/{mark}?key={self.placeholder}"))

    def test_curl_gets_what_it_gets_without_a_sandbox(self):
        script = f"""
            file=$(mktemp); head -c 8000000 /dev/zero > $file
            upload() {{ curl -sL -m 60 --expect100-timeout 60 -T $file "$@"; echo; }}
            for path in accept 307 403; do
                upload --http1.1 -H 'Expect: 100-continue' -w ' %{{http_code}} %{{size_upload}}' {API}/$path
            done
            for version in --http1.1 --http2; do curl -s $version {API}/stored | sha256sum; done
            rm $file"""
        expected = run("sh", "-ec", f"export CURL_CA_BUNDLE={BUNDLE}; {script}").out
        self.assertIn("declined 403 0", expected)
        self.assertEqual(self.box.sh(script), expected)

    def test_a_refusal_reaches_a_client_that_is_already_uploading(self):
        self.box.sh("head -c 8000000 /dev/zero > /tmp/upload")
        for version in ["--http1.1", "--http2"]:
            words = f"{version} -L -H Expect: -T /tmp/upload"
            self.assertEqual(self.box.curl(f"{words} {API}/403"), "declined 403")
            self.assertEqual(self.box.curl(f"{words} {API}/307"), "8000000 bytes 201")

    def test_a_placeholder_stays_inert_elsewhere_and_is_logged(self):
        self.assertTrue(self.box.reaches(f"{BEARER} {API}/private"))
        for origin in ["https://www.corp.example", "https://header.forge.example", "http://api.forge.example"]:
            mark = unique()
            self.box.curl(f'-H "X-Key: $KEY" {origin}/{mark}')
            self.assertIn(f"X-Key: {self.placeholder}".lower(), network().events("request", mark)[0]["headers"].lower())
        logged = lambda: {it["target"] for it in self.box.log() if it.get("secret") == "KEY" and not it["allowed"]}
        wait_for("an entry for each host", lambda: logged() >= {"header.forge.example", "api.forge.example"}, 15)

    def test_a_sandbox_without_the_secret_cannot_use_its_placeholder(self):
        other = embedded().create("--policy", self.policy, "--secret=HEADER")
        self.addCleanup(other.remove)
        words = f"-H 'Authorization: Bearer {self.placeholder}' {API}/private"
        self.assertEqual(self.box.curl(words), "hello 200")
        self.assertEqual(other.curl(words), "unauthorised 401")

    def test_a_server_with_a_bad_certificate_gets_no_request(self):
        self.assertTrue(self.box.reaches(f"{BEARER} {API}/private"))
        for host in BAD:
            self.assertRegex(self.box.curl(f"--insecure {BEARER} https://{host}/"), "(?s)certificate.* 502$")
            self.assertTrue(network().events("hello", host))
            self.assertEqual(network().events("request", host), [])

    def test_rotation_and_removal_need_no_restart(self):
        words = f"{BEARER} {API}/private"
        self.addCleanup(self.restore, words)
        network().new_token()
        self.assertEqual(self.box.curl(words), "unauthorised 401")
        embedded().secret("KEY")
        wait_for("the new value", lambda: self.box.reaches(words))
        self.assertEqual(self.box.sh("echo $KEY"), self.placeholder)
        embedded().tow("secret", "rm", "KEY")
        wait_for("the revocation", lambda: not self.box.reaches(words))

    def restore(self, words):
        """Gives all secrets of the cluster the servers' new credential."""
        for secret in embedded().json("secret", "ls"):
            embedded().secret(secret["name"])
        embedded().secret("KEY", "api.forge.example", *BAD)
        wait_for("the restored secret", lambda: self.box.reaches(words))
