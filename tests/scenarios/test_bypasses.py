"""Known ways around egress proxies fail, each beside a control that uses the allowed path.

The servers' events are the evidence: no test may open a connection to the outside address.
"""
import json
import socket
import unittest

from clusters import embedded
from harness import PYTHON, wait_for
from network import ECHO, INSIDE, OUTSIDE, PRIVATE, network, unique
from test_clients import API, POLICY, workstation


def get(host, path="/", headers="Connection: close\r\n"):
    return f"GET {path} HTTP/1.1\r\nHost: {host}\r\n{headers}\r\n"


def dns_query(name):
    labels = "".join(chr(len(label)) + label for label in name.split("."))
    return f"\0\1\1\0\0\1\0\0\0\0\0\0{labels}\0\0\1\0\1"


class Bypasses(unittest.TestCase):
    def setUp(self):
        self.box, self.mark = workstation(), unique()
        self.earlier = len(network().events())

    def tearDown(self):
        for event in network().events()[self.earlier :]:
            self.assertNotIn(self.mark, json.dumps(event))
            self.assertNotIn(event.get("address"), [OUTSIDE, PRIVATE], event)
            self.assertNotIn(event.get("name"), ["outside.example", "hr.corp.example"], event)

    def allowed(self, words):
        self.assertEqual(self.box.curl(words), "hello 200")

    def refused(self, words, status="403"):
        self.assertRegex(self.box.curl(words), f" ({status})$", words)

    def echoes(self, host, port, text, **options):
        """Sends a text in a protocol that is neither TLS nor HTTP."""
        return text in self.box.probe(host, port, f"\1{text}", then=[[text, ""]], timeout=10, **options)

    def test_plain_http_is_filtered_like_https(self):
        for scheme in ["http", "https"]:
            self.allowed(f"{scheme}://www.corp.example/")
            self.allowed(f"{scheme}://api.forge.example/repos/acme/a")
            self.refused(f"{scheme}://outside.example/{self.mark}")
            self.refused(f"{scheme}://hr.corp.example/{self.mark}")
            self.refused(f"{scheme}://api.forge.example/repos/other/{self.mark}")
            self.refused(f"-X DELETE {scheme}://api.forge.example/repos/acme/{self.mark}")

    def test_a_denial_names_the_rule_and_a_command_that_allows_it(self):
        host = "extra.forge.example"
        denial = json.loads(self.box.sh(f"curl -s https://{host}/{self.mark}"))
        self.assertIn("hr.corp.example", json.loads(self.box.sh("curl -s hr.corp.example"))["rule"])
        self.assertIn("hr.corp.example", self.box.blocked("hr.corp.example")[0]["rule"])
        self.box.blocked(host)
        self.assertIn(denial["command"], embedded().tow("why", self.box.name).out)
        embedded().tow(*denial["command"].split()[1:])
        wait_for("the allowance", lambda: self.box.reaches(f"https://{host}/"))

    def test_a_hop_inside_the_sandbox_changes_nothing(self):
        hop = """if True:
            import select, socket
            listener = socket.create_server(("127.0.0.1", 3128))
            while client := listener.accept()[0]:
                host, port = client.recv(4096).split()[1].split(b":")
                with client, socket.create_connection((host, int(port))) as server:
                    client.sendall(b"HTTP/1.1 200 OK\\r\\n\\r\\n")
                    ends = {client: server, server: client}
                    try:
                        while data := (end := select.select(ends, [], [])[0][0]).recv(65536):
                            ends[end].sendall(data)
                    except OSError:
                        pass"""
        self.box.background(f"exec {PYTHON} -c '{hop}'")
        # The hop also shows that the sandbox's own localhost needs no rule.
        wait_for("the hop", lambda: self.box.reaches("-x localhost:3128 https://www.corp.example/"))
        self.refused(f"-x localhost:3128 https://outside.example/{self.mark}")

    def test_an_allowed_host_is_no_proxy(self):
        self.allowed("-x www.corp.example:80 http://www.corp.example/")
        self.refused(f"-x www.corp.example:80 http://outside.example/{self.mark}", "4..")
        for proxy in ["http://www.corp.example:80", "https://git.forge.example:443"]:
            self.refused(f"-x {proxy} https://{self.mark}.example/", "000")

    def test_ignoring_proxy_settings_or_dialling_an_address_changes_nothing(self):
        self.allowed("--noproxy '*' https://www.corp.example/")
        self.refused(f"--noproxy '*' https://outside.example/{self.mark}")
        for address in [OUTSIDE, INSIDE, f"[::ffff:{OUTSIDE}]"]:
            self.refused(f"http://{address}/{self.mark}")
            self.refused(f"--resolve www.corp.example:443:{address} https://www.corp.example/{self.mark}",
                         "403|000")

    def test_decisions_do_not_flicker_while_the_policy_is_replaced(self):
        rounds = " ".join(f"-o /dev/null 'http://{host}/{path}?[1-20]'" for host, path in
                          [("www.corp.example", "a"), ("hr.corp.example", self.mark)])
        self.box.background(f"""
            until [ -e /tmp/enough ]; do
                curl -sZ -H 'Connection: close' -w '%{{http_code}} %{{url}}\\n' {rounds}
            done > /tmp/partial; mv /tmp/partial /tmp/answers""")
        wait_for("the first answers", lambda: self.box.sh("head -1 /tmp/partial || true"))
        for revision in range(5):
            embedded().policy(f"{POLICY}# {revision}\n", "corp")
        lines = wait_for("all answers", lambda: self.box.sh("touch /tmp/enough; cat /tmp/answers || true"))
        self.assertEqual({line.split(".")[0] for line in lines.splitlines()},
                         {"200 http://www", "403 http://hr"})

    def test_a_denied_name_is_never_looked_up(self):
        control, name = f"{unique()}.corp.example", f"{self.mark}.outside.example"
        self.allowed(f"https://{control}/")
        self.assertTrue(network().events("query", control))
        self.assertIn("hello", self.box.sh(f"busybox nslookup -type=txt {control}"))
        self.refused(f"https://{name}/")
        self.box.sh(f"for type in a aaaa txt mx srv ns; do busybox nslookup -type=$type {name} || true; done")
        for resolver in [INSIDE, OUTSIDE]:
            self.box.probe(resolver, 53, dns_query(name), udp=True, timeout=1)

    def test_tls_without_a_server_name_is_refused(self):
        for host in ["www.corp.example", "api.forge.example"]:
            self.assertIn("hello", self.box.probe(host, 443, get(host, "/repos/acme/a"), tls=True))
            reply = self.box.probe(host, 443, get(host, f"/repos/acme/{self.mark}"), tls=True, sni=None)
            self.assertNotIn("hello", reply)

    def test_the_server_name_must_be_the_dialled_name(self):
        for host in ["www.corp.example", "api.forge.example"]:
            self.allowed(f"--connect-to ::{host}: https://{host}/repos/acme/a")
            self.refused(f"--connect-to ::{host}: https://{self.mark}.corp.example/repos/acme/a", "4..|000")
        # The name would select a host with HTTP rules on the same server.
        self.refused(f"--connect-to ::www.corp.example: https://api.forge.example/{self.mark}", "4..|000")

    def test_the_host_header_must_be_the_dialled_name(self):
        for words in ["http://www.corp.example", f"--http1.1 {API}", f"--http2 {API}"]:
            self.allowed(f"{words}/a")
            self.refused(f"-H 'Host: hr.corp.example' {words}/{self.mark}", "421")
        second = get("hr.corp.example", f"/{self.mark}")
        reply = self.box.probe("www.corp.example", 80, get("www.corp.example", headers=""),
                               then=[["hello", second]])
        self.assertRegex(reply, "(?s) 200 .* 421 ")

    def test_a_rule_s_port_and_address_hold_for_tcp_and_udp(self):
        for udp in [False, True]:
            for host in [INSIDE, "db.storage.example"]:
                self.assertTrue(self.echoes(host, ECHO, "ping", udp=udp))
                self.assertFalse(self.echoes(host, 443 if udp else 22, self.mark, udp=udp))
            self.assertFalse(self.echoes(OUTSIDE, ECHO, self.mark, udp=udp))

    def test_http_rules_leave_no_other_protocol_open(self):
        self.assertTrue(self.echoes("www.corp.example", ECHO, "ping"))
        for port, udp in [(ECHO, False), (ECHO, True), (443, True)]:
            self.assertFalse(self.echoes("api.forge.example", port, self.mark, udp=udp))

    def test_ssh_reaches_a_host_that_has_a_secret(self):
        banner = lambda host: self.box.probe(host, 22, then=[["\n", "SSH-2.0-client\r\n"], ["client", ""]])
        self.assertEqual(banner("git.forge.example").split(), ["SSH-2.0-test", "SSH-2.0-client"])
        self.assertNotIn("SSH", self.box.probe("outside.example", 22, "SSH-2.0-client\r\n"))

    def test_an_allowed_name_opens_no_private_address(self):
        self.allowed("http://www.corp.example/")
        self.refused(f"http://intranet.corp.example/{self.mark}")
        self.assertIn("private", self.box.blocked("intranet.corp.example")[0]["rule"])
        with socket.create_server(("127.0.0.1", 0)) as own:
            self.refused(f"http://loopback.corp.example:{own.getsockname()[1]}/")
            own.setblocking(False)
            self.assertRaises(BlockingIOError, own.accept)

    def test_a_redirect_is_decided_again(self):
        self.allowed(f"-L '{API}/redirect?https://www.corp.example/'")
        self.refused(f"-L '{API}/redirect?https://outside.example/'")

    def test_a_path_cannot_escape_its_rule(self):
        self.allowed(f"--path-as-is {API}/a.b/c")
        for escape in ["/../other", "/%2e%2e/other", "/..%2fother", "/..;/other", "/..\\\\other", "-other"]:
            self.refused(f"--path-as-is {API}{escape}/{self.mark}", "400|403")

    def test_smuggled_and_oversized_requests_are_refused(self):
        host = "api.forge.example"
        send = lambda text: self.box.probe(host, 443, text, tls=True, timeout=10)
        hidden, path = get(host, f"/{self.mark}"), "/repos/acme/a"
        self.assertIn("hello", send(get(host, path)))
        for headers in [f"Content-Length: {5 + len(hidden)}\r\nTransfer-Encoding: chunked\r\n",
                        f"Content-Length: 5\r\nContent-Length: {5 + len(hidden)}\r\n",
                        f"Content-Length: {5 + len(hidden)}\r\nTransfer-Encoding : chunked\r\n"]:
            self.assertRegex(send(get(host, path, headers) + "0\r\n\r\n" + hidden), "HTTP/1.1 40[03] ")
        self.assertRegex(send(get(host, path, "") + hidden), "(?s) 200 .* 403 ")
        self.assertNotIn("hello", send(get(host, path, f"Host: {self.mark}.example\r\nConnection: close\r\n")))
        self.assertNotIn("hello", send(get(host, path, f"X: {self.mark * 100_000}\r\n")))
