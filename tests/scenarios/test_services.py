"""Services are reached only by their owner, and stop, start and end with it."""
import unittest

import images
from clusters import Sandbox, embedded
from harness import long_only, wait_for
from network import unique

SERVE = "mkdir -p /www; echo >>/www/starts; echo hello >/www/index.html; exec httpd -f -p 8080 -h /www"
WEB = ["base:1", "--name=web", "--port=8080", "--memory=128m", "--disk=256m", "--", "sh", "-c", SERVE]
GET = "curl -sf -m 20 http://web.service.internal:8080"


def names(client):
    return client.tow("ls", "--names").out.split()


class Services(unittest.TestCase):
    def test_only_the_owner_reaches_a_service_which_follows_it(self):
        client = embedded()
        owner, other = client.create("--policy=none"), client.create()
        self.addCleanup(other.remove)
        url = client.tow("service", "--sandbox", owner.name, "add", *WEB).out
        self.assertEqual(url, "tcp://web.service.internal:8080")
        service = Sandbox(client, f"{owner.name}.web")
        self.assertEqual(owner.sh("curl -sf http://$WEB_HOST:$WEB_PORT"), "hello")
        digest = service.sh("head -c 5000000 /dev/urandom | tee /www/large | md5sum")
        self.assertEqual(owner.sh(f"{GET}/large | md5sum"), digest)
        service.background("httpd -f -p 8081 -h /www")
        self.assertFalse(owner.reaches("http://web.service.internal:8081"))
        self.assertFalse(other.reaches("http://web.service.internal:8080"))
        self.assertFalse(service.reaches("http://www.corp.example"))

        client.tow("stop", owner.name)
        service.until_phase("stopped")
        client.tow("start", owner.name)
        self.assertEqual(owner.sh(f"{GET}/starts | wc -l"), "2")
        owner.remove()
        wait_for("the service's removal", lambda: service.name not in names(client))

    def test_a_server_that_exits_shows_its_output_and_is_removed(self):
        client = embedded()
        owner = client.create()
        self.addCleanup(owner.remove)
        add = ["service", "--sandbox", owner.name, "add", *WEB[:-1]]
        failed = client.tow(*add, "echo no licence; exit 3", check=False)
        self.assertEqual(failed.returncode, 1)
        self.assertIn("no licence", failed.err)
        self.assertEqual(client.json("service", "--sandbox", owner.name, "ls"), [])
        self.assertIn("--port", client.tow(*add[:5], check=False).err)


@long_only
class Databases(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        embedded().tow("image", "import", images.postgres(), "postgres:17")
        redis = images.build("redis", ["/usr/bin/redis-server", "/usr/bin/redis-cli"], config={"Cmd": ["redis-server"]})
        embedded().tow("image", "import", redis, "redis:7")

    def project(self, config):
        folder = embedded().root / "work" / unique()
        folder.mkdir()
        (folder / "towline.toml").write_text(config)
        return folder

    def test_postgres_keeps_its_data_in_a_microvm_and_a_fork_cannot_reach_it(self):
        client, name = embedded(), unique()
        folder = self.project('[services]\ndb = { kind = "postgres" }\n')
        run = ["run", "--name", name, *client.flags("postgres:17", "vm"), "--", "sh", "-c"]

        def query(sql):
            return client.tow(*run, f'psql -qAt "$DATABASE_URL" -c "{sql}"', cwd=folder).out

        query("create table t as select 42 as n")
        client.tow("stop", name)
        self.assertEqual(query("select n from t"), "42")
        url = client.json("service", "--sandbox", name, "ls")[0]["url"]
        fork = Sandbox(client, client.tow("fork", name, cwd=folder).out)
        self.assertNotEqual(fork.exec("psql", url, "-c", "select 1", check=False).returncode, 0)
        self.assertIn("service", client.tow("fork", f"{name}.db", check=False).err)
        client.tow("rm", "--force", name, fork.name)
        wait_for("the service's removal", lambda: f"{name}.db" not in names(client))

    def test_redis_ends_with_a_temporary_sandbox(self):
        client, name = embedded(), unique()
        run = ["run", "--rm", "--name", name, *client.flags("redis:7"), "--", "sh", "-c"]
        folder = self.project("[services.redis]\n")
        self.assertEqual(client.tow(*run, 'redis-cli -u "$REDIS_URL" ping', cwd=folder).out, "PONG")
        wait_for("the service's removal", lambda: f"{name}.redis" not in names(client))
