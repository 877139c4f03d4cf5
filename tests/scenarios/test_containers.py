"""`--docker`: the image's Docker or Podman in a microVM."""
import json
import subprocess
import unittest

from clusters import Sandbox, embedded
from container_images import REGISTRY, archive, imported, pushed
from harness import TIMEOUT, long_only, run, wait_for
from network import network, unique

POLICY = f'[egress]\nallow = ["api.forge.example", "www.corp.example", "{REGISTRY}"]'
PRIVATE = 'curl -sS -H "Authorization: Bearer $KEY" https://api.forge.example/private'
# Prints one word for an allowed destination, and none for a denied one.
FETCH = "wget -qO- http://www.corp.example/; wget -qO- http://outside.example/{}; true"


def shape(image, disk="2g"):
    return ["--image", imported(image), "--cpus=2", "--memory=1g", f"--disk={disk}"]


def restricted():
    """Returns the flags for the policy and a secret."""
    embedded().secret("KEY", "api.forge.example")
    return ["--policy", embedded().policy(POLICY), "--secret=KEY"]


def create(test, *flags):
    """Creates a sandbox with an engine, until the end of a test or, given its class, of all."""
    box = Sandbox(embedded(), unique())
    embedded().tow("create", "--no-sync", "--docker", "--name", box.name, *flags)
    (test.addClassCleanup if isinstance(test, type) else test.addCleanup)(box.remove)
    return box


def load(box, image, engine="docker"):
    box.exec(engine, "load", "--quiet", input=archive(image).read_bytes())


def restart(box):
    embedded().tow("stop", box.name)
    embedded().tow("start", box.name)


def get(port, path="/"):
    return run("curl", "-sf", "-m", "60", f"http://localhost:{port}{path}", check=False).out


def assert_denied(test, box, mark):
    box.blocked("outside.example")
    test.assertEqual(network().events(containing=mark), [])


class FirstContainer(unittest.TestCase):
    def test_a_container_has_the_folder_the_policy_and_the_ca(self):
        folder, box, mark = embedded().root / "first", Sandbox(embedded(), unique()), unique()
        folder.mkdir()
        (folder / "towline.toml").write_text("docker = true\n")
        inside = f"exec >/out/seen; {FETCH.format(mark)}; grep -c BEGIN $NODE_EXTRA_CA_CERTS"
        script = f"docker load -q && docker run -v $PWD:/out busybox sh -c '{inside}' && cat /proc/mounts"
        self.addCleanup(box.remove)
        done = embedded().tow("run", "--name", box.name, *shape("docker"), *restricted(), "--", "sh", "-c",
                              script, cwd=folder, input=archive("busybox").read_bytes())
        self.assertEqual((folder / "seen").read_text(), "hello1\n")
        self.assertRegex(done.out, r"/dev/loop\d+ /var/lib/docker ext4")
        self.assertTrue(box.inspect()["docker"])
        assert_denied(self, box, mark)

    def test_process_isolation_is_refused(self):
        done = embedded().tow("create", "--no-sync", "--docker", *embedded().flags(), check=False)
        self.assertIn("--isolation vm", done.err)
        self.assertEqual(done.returncode, 2)

    @long_only
    def test_an_image_without_an_engine_is_explained(self):
        flags = embedded().flags(isolation="vm")
        done = embedded().tow("run", "--rm", "--no-sync", "--docker", *flags, "--", "true", check=False)
        self.assertIn("the image has no container engine", done.err)
        self.assertEqual(done.returncode, 125)


@long_only
class Docker(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.box = create(cls, *shape("docker"), *restricted())
        load(cls.box, "curl")

    def test_secrets_work_in_containers_and_their_later_processes(self):
        mark = unique()
        self.box.sh(f"docker run -d --name {mark} -e KEY curl sh -c '{PRIVATE} >/got; exec sleep 999'")
        script = f"until [ -s /got ]; do sleep 1; done; cat /got; {PRIVATE}; echo $KEY"
        placeholder = self.box.sh("echo $KEY")
        self.assertEqual(self.box.exec("docker", "exec", mark, "sh", "-c", script).out, f"hellohello{placeholder}")
        self.assertNotEqual(placeholder, network().token)
        self.box.exec("docker", "rm", "--force", mark)

    def test_build_steps_have_the_policy_and_the_ca_but_the_image_has_no_trace(self):
        mark = unique()
        dockerfile = f"FROM curl\nARG KEY\nRUN {PRIVATE} >/got; ({FETCH.format(mark)}) >>/got\n"
        self.box.sh("docker build -q -t built --build-arg KEY -", input=dockerfile)
        script = "id=$(docker create built); docker export $id >/tmp/built; tar -xOf /tmp/built got"
        self.assertEqual(self.box.sh(script), "hellohello")
        self.assertNotIn("towline", self.box.sh("tar -tf /tmp/built; docker inspect -f '{{.Config.Env}}' built"))
        assert_denied(self, self.box, mark)

    def test_images_are_pulled_under_the_policy(self):
        certs = f"/etc/docker/certs.d/{REGISTRY}"
        self.box.sh(f"mkdir -p {certs}; cat >{certs}/ca.crt", input=network().ca.read_text())
        self.box.exec("docker", "pull", pushed("busybox"))
        denied = self.box.exec("docker", "pull", "hr.corp.example/busybox", check=False)
        self.assertNotEqual(denied.returncode, 0)
        self.box.blocked("hr.corp.example")

    def test_limits_apply_and_cdi_devices_reach_a_container(self):
        # A stand-in for the spec of a GPU.
        edits = {"deviceNodes": [{"path": "/dev/nvidia0", "hostPath": "/dev/zero"}]}
        spec = {"cdiVersion": "0.5.0", "kind": "towline.example/gpu",
                "devices": [{"name": "all", "containerEdits": edits}]}
        self.box.sh("mkdir -p /run/cdi; cat >/run/cdi/towline-gpu.json", input=json.dumps(spec))
        script = "head -c 3 /dev/nvidia0 | wc -c; cd /sys/fs/cgroup; cat memory.max cpu.max"
        flags = ["--rm", "--network=none", "--device=towline.example/gpu=all", "--memory=64m", "--cpus=0.5"]
        seen = self.box.exec("docker", "run", *flags, "curl", "sh", "-c", script).out
        self.assertEqual(seen.split(), ["3", str(64 << 20), "50000", "100000"])

    def test_the_engines_data_is_not_among_the_changes(self):
        self.assertEqual(self.box.sh("docker info -f '{{.Driver}}'"), "overlay2")
        self.box.sh("echo x >/changed")
        changes = embedded().tow("diff", self.box.name).out
        self.assertIn("/changed", changes)
        self.assertNotRegex(changes, "/var|/opt")

    def test_a_fork_has_its_own_copy_of_running_containers(self):
        name, fork = unique(), Sandbox(embedded(), unique())
        self.box.sh(f"docker run -d --name {name} curl sh -c 'echo before >/state; exec sleep 999'")
        embedded().tow("fork", self.box.name, "--name", fork.name)
        self.addCleanup(fork.remove)
        script = "echo fork >>/state; cat /state; wget -qO- http://www.corp.example/"
        self.assertEqual(fork.exec("docker", "exec", name, "sh", "-c", script).out, "before\nfork\nhello")
        self.assertEqual(self.box.sh(f"docker exec {name} cat /state; docker rm -f {name}"), f"before\n{name}")


@long_only
class Faults(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.box = create(cls, *shape("docker", disk="512m"))
        load(cls.box, "busybox")

    def test_a_dockerd_that_dies_is_reported_and_restarted(self):
        script = "kill -9 $(cat /run/docker/docker.pid); until grep -q 'signal 9' /run/towline/containers/engine.log"
        done = self.box.exec("sh", "-c", f"{script}; do sleep 0.1; done; exit 1", check=False)
        self.assertIn("dockerd was killed by signal 9, and was started again", done.err)
        self.assertEqual(self.box.sh("docker run --rm --network=none busybox echo alive"), "alive")

    def test_commands_wait_for_a_dockerd_whose_first_start_times_out(self):
        self.box.sh("""real=$(which dockerd); mv $real $real.real
            printf '#!/bin/sh\\nsleep 11; mv %s.real %s; exit 1' $real $real >$real; chmod +x $real""")
        restart(self.box)
        self.assertIn("busybox", self.box.sh("docker images"))
        self.assertIn("exited with code 1", self.box.sh("cat /run/towline/containers/engine.log"))

    def test_a_dockerd_that_cannot_start_is_explained_and_can_be_repaired(self):
        self.box.sh("""mkdir -p /etc/docker; echo '{"no-such-key": 1}' >/etc/docker/daemon.json""")
        restart(self.box)
        done = self.box.exec("docker", "ps", check=False)
        self.assertRegex(done.err, "dockerd exited with code 1 .*no-such-key.*engine.log")
        self.box.sh("rm /etc/docker/daemon.json")
        wait_for("dockerd", lambda: "busybox" in self.box.exec("docker", "images", check=False).out, 180)

    def test_a_full_disk_is_explained_and_can_be_freed_after_a_restart(self):
        fill = "fallocate -l 1G /data/big; cat /dev/zero >/data/rest"
        flags = ["--name=filler", "--network=none", "--volume=/data"]
        done = self.box.exec("docker", "run", *flags, "busybox", "sh", "-c", fill, check=False)
        self.assertIn("Docker disk is full: free space with `docker system prune`", done.err)
        self.box.sh("head -c 4000000 /dev/zero >/still-writable")
        restart(self.box)
        script = "docker rm -v filler; docker run --rm --network=none busybox echo alive"
        self.assertEqual(self.box.sh(script), "filler\nalive")


COMPOSE = """
services:
  web:
    build: web
    ports: ["8080:8080"]
    volumes: ["./site:/site"]
    depends_on: [db]
    stop_signal: SIGKILL
  db:
    image: postgres
    volumes: ["data:/var/lib/postgresql/data"]
volumes:
  data:
"""
VISIT = """#!/bin/sh
count=$(psql -h db -U postgres -qAt -c 'create table if not exists visits (); insert into visits default values' \\
  -c 'select count(*) from visits') && printf 'Content-Type: text/plain\\n\\n%s' "$count"
"""


@long_only
class Compose(unittest.TestCase):
    def test_a_web_service_and_postgresql(self):
        folder, box, mark = embedded().root / "shop", Sandbox(embedded(), unique()), unique()
        for path, text in {
            "towline.toml": "docker = true\n",
            "compose.yaml": COMPOSE,
            "web/Dockerfile": 'FROM postgres\nCMD ["httpd", "-f", "-p", "8080", "-h", "/site"]\n',
            "site/index.html": "first",
            "site/cgi-bin/visit": VISIT,
        }.items():
            (folder / path).parent.mkdir(parents=True, exist_ok=True)
            (folder / path).write_text(text)
        (folder / "site/cgi-bin/visit").chmod(0o755)
        embedded().tow("create", "--name", box.name, *shape("docker"), *restricted(), cwd=folder)
        self.addCleanup(box.remove)
        load(box, "postgres")

        def up():
            command = embedded().command("run", "--", "docker", "compose", "up")
            with open(folder.parent / "compose.log", "a") as log:
                process = subprocess.Popen(command, env=embedded().env, cwd=folder, stdin=subprocess.DEVNULL,
                                           stdout=log, stderr=log)
            self.addCleanup(process.wait)
            self.addCleanup(process.kill)
            return process

        def visit():
            return wait_for("the database", lambda: get(8080, "/cgi-bin/visit"), 300)

        first = up()
        self.assertEqual((visit(), visit(), get(8080)), ("1", "2", "first"))
        (folder / "site/index.html").write_text("edited")
        wait_for("the edit", lambda: get(8080) == "edited")
        self.assertEqual(box.exec("docker", "exec", "shop-web-1", "sh", "-c", FETCH.format(mark)).out, "hello")
        assert_denied(self, box, mark)
        embedded().tow("stop", box.name)
        first.wait(TIMEOUT)
        up()
        self.assertEqual(visit(), "3")


@long_only
class Podman(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.box = create(cls, *shape("podman"), *restricted())
        load(cls.box, "curl", "podman")

    def test_containers_have_the_policy_and_secrets(self):
        mark = unique()
        done = self.box.exec("podman", "run", "--rm", "-e", "KEY", "curl", "sh", "-c", f"{PRIVATE}; {FETCH.format(mark)}")
        self.assertEqual(done.out, "hellohello")
        self.assertNotIn("level=", done.err)
        assert_denied(self, self.box, mark)

    def test_buildah_steps_have_the_ca(self):
        dockerfile = f"FROM curl\nARG KEY\nRUN {PRIVATE}\n"
        script = "mkdir /tmp/context; cd /tmp/context; cat >Dockerfile; buildah build --pull=never --build-arg KEY ."
        self.assertIn("hello", self.box.sh(script, input=dockerfile))

    def test_a_published_server_comes_back_after_a_restart(self):
        serve = "echo podman >/tmp/index.html; exec httpd -f -p 80 -h /tmp"
        flags = ["-d", "--restart=always", "--stop-signal=KILL", "-p", "8081:80"]
        self.box.exec("podman", "run", *flags, "curl", "sh", "-c", serve)
        embedded().tow("ports", self.box.name, "--publish", "8081")
        wait_for("the server", lambda: get(8081) == "podman")
        restart(self.box)
        wait_for("the server", lambda: get(8081) == "podman", 180)
        self.assertNotRegex(embedded().tow("diff", self.box.name).out, "/etc/containers|/var/lib/containers")


@long_only
class OrdinaryUser(unittest.TestCase):
    def test_the_sandboxs_user_runs_containers(self):
        for engine in ["docker", "podman"]:
            with self.subTest(engine):
                layout = embedded().root / f"{engine}-layout"
                embedded().tow("image", "export", imported(engine), layout)
                tag = json.loads((layout / "index.json").read_text())["manifests"][0]["annotations"]
                run("umoci", "config", "--image", f"{layout}:{tag['org.opencontainers.image.ref.name']}",
                    "--config.user=app")
                embedded().tow("image", "import", layout, f"{engine}:app")
                box = create(self, *shape(engine)[2:], "--image", f"{engine}:app")
                script = f"{engine} load -q >/dev/null; id -u; {engine} run --rm --network=none busybox id -u"
                self.assertEqual(box.sh(script, input=archive("busybox").read_bytes()), "1000\n0")
