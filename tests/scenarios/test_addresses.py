"""A public name has a public address in a sandbox, and still decides where a connection leads."""
import ipaddress
import unittest

from clusters import embedded
from harness import PYTHON
from network import INSIDE, network, unique
from test_clients import API, BEARER, HOSTS, POLICY


def resolve(box, *names):
    script = "import socket, sys; print(*map(socket.gethostbyname, sys.argv[1:]))"
    return box.exec(PYTHON, "-Ic", script, *names).out.split()


class Addresses(unittest.TestCase):
    def assert_public_and_distinct(self, addresses):
        self.assertEqual([address for address in addresses if not ipaddress.ip_address(address).is_global], [])
        self.assertEqual(len(set(addresses)), len(addresses))

    def test_the_first_name_of_a_server_gets_its_real_address(self):
        network()
        box = embedded().create(image="local")
        self.addCleanup(box.remove)
        names = ["www.corp.example", "docs.corp.example"]
        addresses = resolve(box, *names)
        self.assertEqual(addresses[0], INSIDE)
        self.assert_public_and_distinct(addresses)
        for name in names:
            self.assertEqual(box.curl(f"https://{name}/"), "hello 200")

    def test_names_that_share_a_server_keep_their_own_rules_and_secrets(self):
        embedded().secret("TOKEN", *HOSTS)
        box = embedded().create("--policy", embedded().policy(POLICY), "--secret=TOKEN", image="local")
        self.addCleanup(box.remove)
        denied = f"{unique()}.forge.example"
        addresses = resolve(box, "www.corp.example", "api.forge.example", denied)
        self.assert_public_and_distinct([*addresses, INSIDE])
        self.assertRegex(box.curl(f"{BEARER} {API}/private"), " 200$")
        self.assertRegex(box.curl(f"{BEARER} https://www.corp.example/private"), " 401$")
        self.assertRegex(box.curl(f"https://{denied}/"), " 403$")
        self.assertEqual(network().events(containing=denied), [])
