"""The commands of the guides for operators work as written. guides.py has the rules."""
import test_guides
from clusters import CAPACITY
from guides import DOCS, steps
from harness import long_only, wait_for

HOSTS = "127.0.0.1 localhost cp1.corp.example\n127.0.0.2 cp2.corp.example\n127.0.0.3 cp3.corp.example\n"
MEMBER = """data_dir = "/var/lib/towline/member"
member_name = "cp1"
listen = "127.0.0.1:7420"
advertise = "cp1.corp.example:7420"
metrics_listen = "127.0.0.1:7421"
"""
NODE = """name = "{name}"
data_dir = "/var/lib/towline/{name}"
cache_dir = "/var/lib/towline/{name}-cache"
control_plane = ["cp1.corp.example:7420"]
token_file = "/etc/towline/{name}.token"
isolation_process = true
accel = "tcg"
warm = false
"""
# The shell does the work of sudo, of systemd and of other users' machines. Its sandboxes are processes, for speed.
SHELL = """
sudo() {
  [ "$1" = -u ] || set -- -u root "$@"
  setpriv --reuid "$2" --regid "$2" --clear-groups env HOME=/ "${@:3}"
}

# serve NAME USER COMMAND...
serve() {
  (setpriv --reuid "$2" --regid "$2" --clear-groups env HOME=/ "${@:3}" </dev/null &>>"/run/$1.log" & echo $! >"/run/$1.pid")
}

halt() {
  kill "$(cat "/run/$1.pid")"
  while [ -e "/proc/$(cat "/run/$1.pid")" ]; do sleep 0.1; done
}

start_member() {
  serve cp1 towline-control towline-control-plane --config /etc/towline/control-plane.toml
  until curl -sf localhost:7421/readyz >/dev/null; do sleep 0.1; done
}

start_node() { serve "$1" root towline-node-agent --config "/etc/towline/$1.toml"; }

tow() {
  case $1 in run | create) set -- "$1" --isolation process "${@:2}" ;; esac
  command tow "$@"
}

# as USER ARGUMENTS...
as() {
  mkdir -p "/home/$1/work" "/home/$1/.run"
  (cd "/home/$1/work" && HOME=/home/$1 XDG_RUNTIME_DIR=/home/$1/.run tow "${@:2}")
}

mount -t tmpfs -o mode=755 empty /var/lib
mount -t tmpfs -o mode=755 empty /run
mount -t tmpfs empty /var/tmp
mkdir /var/lib/towline /home/.servers
mount --bind /home/.servers /var/lib/towline
install -dm 700 -o towline-control /var/lib/towline/member /var/lib/towline/backups
"""
LOGIN = "login cp1.corp.example:7420"
RESTART_NODE = "sudo systemctl restart towline-node-agent"


def block(page, start):
    """Returns the first command or block of a guide that starts with this text."""
    return next(text for text, _ in steps((DOCS / "guides" / page).read_text()) if text.startswith(start))


class Cluster:
    """A member and nodes on a guide's machine, whose user is logged in as the operator `admin`."""

    def __init__(self, guide, node_keys=""):
        self.machine = guide.start("root")
        self.etc = self.machine.folder / "etc/towline"
        self.etc.mkdir(exist_ok=True)
        (self.machine.folder / "etc/hosts").write_text(HOSTS)
        (self.etc / "control-plane.toml").write_text(MEMBER)
        (self.etc / "shell").write_text(SHELL)

        self.machine.prepare(". /etc/towline/shell && start_member")
        self.machine.prepare("tow token create --admin-socket /var/lib/towline/member/admin.sock --role operator"
                             f" | tow {LOGIN} --user admin")
        self.add_node("node1", node_keys)
        self.machine.give(test_guides.debian(), ".image")
        self.machine.prepare("tow image import --shared ~/.image debian:12")
        # Removing the sandboxes frees their cgroups, which would outlast the machine.
        guide.addCleanup(self.machine.type, "tow rm --force $(tow ls --all-projects --names)")

    def add_node(self, name, keys=""):
        (self.etc / f"{name}.toml").write_text(NODE.format(name=name) + CAPACITY + keys)
        self.machine.prepare(f"mkdir /var/lib/towline/{name}-cache && cp -a ~/.cache/towline/kernels $_"
                             f" && tow token create --role node --name {name} >/etc/towline/{name}.token && start_node {name}")
        self.until(f"tow node ls | grep '^{name} .* ready'")

    def add_user(self, name, *sandboxes):
        self.machine.prepare(f"tow token create --name {name} --project web | as {name} {LOGIN} --user {name}")
        for sandbox in sandboxes:
            self.machine.prepare(f"as {name} create --no-sync --name {sandbox} --image debian:12 --cpus 2")

    def append(self, file, text):
        with open(self.etc / file, "a") as config:
            config.write(f"{text}\n")

    def schedule_backups(self):
        """Restarts the member with the guide's table, and waits for the first backup."""
        self.append("control-plane.toml", block("back-up-a-cluster.md", "[backup]"))
        self.machine.prepare("halt cp1; start_member")
        self.until("towline-control-plane --config /etc/towline/control-plane.toml list-backups | grep cluster_")

    def until(self, command):
        wait_for(command, lambda: self.machine.type(command)[0] == 0, 60)


@long_only
class Teams(test_guides.Guide):
    def test_add_a_team(self):
        Cluster(self)
        login = f"{LOGIN} --user alice --token-file"
        self.follow(instead={f"tow {login} alice.token": f"as alice {login} ~/alice.token && as alice create --name api"})

    def test_remove_a_user(self):
        cluster = Cluster(self)
        cluster.add_user("alice", "api", "scratch")
        cluster.add_user("bob")
        self.machine.prepare("tow token create --project web --uses 20")
        self.follow()
        self.machine.prepare("as bob exec api -- true && ! as alice ls")

    def test_set_quotas_and_budgets(self):
        cluster = Cluster(self, 'pool = "cpu"\n')
        self.machine.prepare("tow pool create cpu --default")
        cluster.add_user("alice", "api")
        self.follow()


@long_only
class Security(test_guides.Guide):
    def test_read_the_audit_log(self):
        Cluster(self).add_user("alice", "api")
        self.machine.prepare("tow exec web/api -- true && tow quota set web --sandboxes 1"
                             " && ! as alice create --no-sync --name big --image debian:12")
        self.follow()

    def test_admit_only_signed_images(self):
        """The cluster already has the image that the guide pulls."""
        Cluster(self)
        self.machine.prepare("tow project create web")
        self.follow()

    def test_rotate_the_ca(self):
        Cluster(self)
        self.machine.prepare("tow create --no-sync --name api --image debian:12")
        self.follow()
        self.machine.prepare("tow exec api -- true")

    def test_reach_internal_servers(self):
        cluster = Cluster(self)
        self.machine.prepare("tow project create guests")

        def restart():
            cluster.append("node1.toml", block("reach-internal-servers.md", "[[egress.allow]]"))
            self.machine.prepare("halt node1; start_node node1")
            cluster.until("tow exec probe -- true")

        self.follow(instead={RESTART_NODE: restart})


@long_only
class Maintenance(test_guides.Guide):
    def test_drain_a_node(self):
        cluster = Cluster(self)
        cluster.add_user("alice", "api", "docs")
        cluster.add_node("node2")

        def retire():
            self.machine.prepare("tow node drain node1 && halt node1")
            cluster.until("sleep 1; tow node ls | grep '^node1 .* suspect'")

        self.follow(instead={"sudo systemctl disable --now towline-node-agent towline-node-helper": retire})

    def test_free_disk_space(self):
        cluster = Cluster(self)
        cluster.add_user("alice", "api", "old")
        self.machine.prepare("as alice stop old && as alice image import ~/.image app:old")
        cluster.add_node("node2")
        cluster.until("sleep 1; tow df node1 | grep sandboxes && tow df --largest node1 | grep api")
        self.follow()

    def test_diagnose_a_cluster(self):
        """`doctor` boots guests, which is slow, and has tests of its own."""
        cluster = Cluster(self)
        cluster.add_user("alice", "api")
        cluster.add_node("node2")
        self.machine.prepare("halt node1")
        cluster.until("sleep 1; tow status | grep unreachable")
        self.follow(instead={RESTART_NODE: "start_node node1"})


@long_only
class ControlPlane(test_guides.Guide):
    def test_add_members(self):
        """All members run on one machine, so each gets its own directory, address and token file."""
        cluster = Cluster(self)
        page = "add-members.md"
        cluster.append("control-plane.toml", block(page, "join"))

        def start(number):
            name = f"cp{number}"
            config = block(page, "data_dir").replace("cp2", name).replace("0.0.0.0", f"127.0.0.{number}")
            cluster.append(f"{name}.toml", config.replace("/member", f"/{name}").replace("join.token", f"{name}.token"))
            self.machine.prepare(f"mv /etc/towline/{{join,{name}}}.token && install -dm 700 -o towline-control /var/lib/towline/{name}"
                                 f" && serve {name} towline-control towline-control-plane --config /etc/towline/{name}.toml")
            cluster.until(f"tow member ls | grep '^{name} .* voter'")

        def start_both():
            start(2)
            self.machine.prepare("tow member add cp3 | install -m 600 -o towline-control /dev/stdin /etc/towline/join.token")
            start(3)

        self.follow(instead={"sudo systemctl enable --now towline-control-plane": start_both})

    def test_back_up_a_cluster(self):
        self.follow(instead={"sudo systemctl restart towline-control-plane": Cluster(self).schedule_backups})

    def test_restore_a_cluster(self):
        cluster = Cluster(self)
        cluster.add_user("alice", "api")
        self.machine.prepare(block("back-up-a-cluster.md", "openssl"))
        cluster.schedule_backups()
        cluster.add_user("bob", "docs")
        self.follow(instead={
            block("restore-a-cluster.md", "sudo systemctl stop"): "halt cp1; rm -r /var/lib/towline/member",
            "sudo systemctl start towline-control-plane": "start_member"})
        self.machine.prepare("as bob exec docs -- true")
