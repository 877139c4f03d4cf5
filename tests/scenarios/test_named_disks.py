"""Named disks outlive their writers, are cloned, and stay out of images and the folder."""
import os

import images
from clusters import Sandbox, embedded
from harness import long_only, run
from network import unique
from test_restore_sync import three_nodes
from test_review import Project, tree

SANDBOXES = "data/towline/node/sandboxes"
MIB = 1 << 20


class Disks(Project):
    def disk(self, client):
        name = unique()
        client.tow("disk", "create", name, "--size=32m")
        return name

    def mount(self, client, mount, *flags, **shape):
        sandbox = client.create(f"--disk-mount={mount}", *flags, **shape)
        self.addCleanup(client.tow, "rm", "--force", sandbox.name, check=False)
        return sandbox

    def file_of(self, sandbox):
        return sandbox.client.root / SANDBOXES / sandbox.inspect()["id"] / "upper.img"

    def assert_clean(self, sandbox):
        """Stops a sandbox, and checks that its last file system needs no recovery."""
        sandbox.client.tow("stop", sandbox.name)
        file = self.file_of(sandbox)
        part = f"{file}?offset={file.stat().st_size - 32 * MIB}"
        run("flock", file, "e2fsck", "-fn", part)
        self.assertNotIn("needs_recovery", run("dumpe2fs", "-h", part).out)
        return part

    def test_a_disk_outlives_its_writer_and_clones_keep_their_changes(self):
        client = embedded()
        disk = self.disk(client)
        writer = self.mount(client, f"{disk}:/data")
        self.assertEqual(writer.sh("ls -A /data; echo written > /data/file"), "")
        second = client.tow("create", "--no-sync", *client.flags(), f"--disk-mount={disk}:/data", check=False)
        self.assertIn(writer.name, second.err)
        writer.remove()
        clone = self.mount(client, f"{disk}:/other:clone")
        self.assertEqual(clone.sh("cat /other/file; echo changed > /other/file"), "written")
        clone.remove()
        self.assertEqual(self.mount(client, f"{disk}:/data").sh("cat /data/file"), "written")

    def assert_checked(self, sandbox):
        """Marks a sandbox's last disk as damaged, which its next start must repair."""
        part = self.assert_clean(sandbox)
        run("debugfs", "-w", "-f", "-", part, input="mkdir broken\nclri broken\nssv state 3\n")
        sandbox.client.tow("start", sandbox.name)
        self.assertEqual(sandbox.sh("ls /data"), "file")
        self.assert_clean(sandbox)

    @long_only
    def test_a_full_disk_leaves_the_sandbox_writable_and_a_damaged_one_is_repaired(self):
        sandbox = self.mount(embedded(), f"{self.disk(embedded())}:/data")
        filled = sandbox.exec("dd", "if=/dev/zero", "of=/data/file", "bs=1M", "count=64", check=False)
        self.assertIn("No space left", filled.err)
        sandbox.sh("echo own > /own; echo small > /data/file")
        self.assert_checked(sandbox)

    @long_only
    def test_a_disk_inside_the_folder_is_neither_synced_nor_saved(self):
        self.folder({"source": "text", "cache/data/local": "local"}, git=False)
        before, (inner, outer) = tree(self.root), (self.disk(self.client) for _ in range(2))
        mounts = [f"--disk-mount={inner}:{self.root}/cache/data", f"--disk-mount={outer}:/opt/data"]
        script = "cat source; ls cache/data; echo x > cache/data/big; echo x > /opt/data/big; echo x > /changed"
        done = self.tow("run", "--name", self.name, *self.client.flags(), *mounts, "--", "sh", "-ec", script)
        self.addCleanup(self.tow, "rm", "--force", self.name)
        self.assertEqual((done.out, tree(self.root)), ("text", before))
        self.assertNotIn("cache", done.err)
        self.assertEqual([change["path"] for change in self.client.json("diff", self.name)], ["/changed"])
        self.tow("save", self.name, f"{self.name}:1", "--with-folder")
        saved = self.client.create(image=f"{self.name}:1")
        self.addCleanup(saved.remove)
        self.assertEqual(saved.sh("find / -xdev -name big -o -name changed -o -name source | sort"),
                         f"/changed\n{self.root}/source")

    @long_only
    def test_a_symlink_in_the_image_leads_only_into_the_sandbox(self):
        client, outside = embedded(), embedded().root / "outside"
        outside.mkdir()
        source = client.create()
        self.addCleanup(source.remove)
        source.sh(f"mkdir -p /var{outside}; ln -s ../../../../var{outside} /data; ln -s ../.. /top")
        client.tow("save", source.name, "links:1")
        sandbox = self.mount(client, f"{self.disk(client)}:/data", image="links:1")
        self.assertEqual(sandbox.sh(f"touch /data/file; grep -c ' /var{outside} ext4 ' /proc/mounts"), "1")
        self.assertEqual(os.listdir(outside), [])
        name = unique()
        self.addCleanup(client.tow, "rm", "--force", name, check=False)
        flags = ["--name", name, *client.flags(image="links:1"), f"--disk-mount={self.disk(client)}:/top"]
        self.assertIn("leads to the root directory", client.tow("create", "--no-sync", *flags, check=False).err)

    @long_only
    def test_a_disk_moves_with_its_writer_and_passes_to_another_user(self):
        fleet, project = three_nodes(), unique()
        fleet.operator.tow("project", "create", project)
        ada, bob = fleet.user(project), fleet.user(project)
        for user in 1000, 2000:
            layout = images.build(f"user-{user}", config={"User": f"{user}:{user}"})
            fleet.operator.tow("image", "import", "--shared", layout, f"user:{user}")
        disk = self.disk(ada)
        writer = self.mount(ada, f"{disk}:/data", "--pool=work", image="user:1000")
        writer.sh("mkdir /data/cache; echo ada > /data/cache/file")
        ada.tow("move", writer.name, "--node", {"a": "b", "b": "a"}[fleet.node_of(writer.inspect())])
        writer.sh("echo moved >> /data/cache/file")
        writer.remove()
        heir = self.mount(bob, f"{disk}:/data", image="user:2000")
        self.assertEqual(heir.sh("id -u; echo bob >> /data/cache/file; cat /data/cache/file"), "2000\nada\nmoved\nbob")

    @long_only
    def test_a_vm_has_disks_beside_its_docker_disk_and_its_fork_gets_clones(self):
        client = embedded()
        layout = images.build("disks-engine", files={"/bin/dockerd": "#!/bin/sh\nexit 1\n"})
        client.tow("image", "import", layout, "disks-engine:1")
        first, disk = self.disk(client), self.disk(client)
        writer = self.mount(client, f"{first}:/first", f"--disk-mount={disk}:/data", "--docker",
                            image="disks-engine:1", isolation="vm")
        writer.sh("echo docker > /var/lib/docker/file; echo first > /first/file; echo before > /data/file")
        fork = Sandbox(client, unique())
        client.tow("fork", writer.name, "--name", fork.name)
        self.addCleanup(fork.remove)
        writer.sh("echo writer >> /data/file")
        script = "echo fork >> /data/file; cat /var/lib/docker/file /first/file /data/file"
        self.assertEqual(fork.sh(script).split(), ["docker", "first", "before", "fork"])
        self.assert_checked(writer)
        writer.remove()
        heir = self.mount(client, f"{disk}:/data", isolation="vm")
        self.assertEqual(heir.sh("cat /data/file"), "before\nwriter")
