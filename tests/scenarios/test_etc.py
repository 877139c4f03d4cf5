"""Files in /etc with generated lines can be edited, and only the edits are a sandbox's changes."""
import functools
import json
import unittest
from pathlib import Path

import images
from clusters import Sandbox, embedded
from harness import long_only, run
from network import unique
from projects import Project

SYSTEM = "[core]\n\tpager = cat\n"
NAMES = ["gitconfig", "hostname", "hosts", "machine-id", "resolv.conf"]


@functools.cache
def image():
    """Returns an image with Debian's git and Git LFS, and with its builder's files in /etc."""
    files = {"/etc/gitconfig": SYSTEM, "/etc/hostname": "builder\n", "/etc/hosts": "192.0.2.9 builder\n",
             "/etc/resolv.conf": "search builder.example\n",
             "/postinst": Path("/var/lib/dpkg/info/git-lfs.postinst").read_bytes()}
    embedded().tow("image", "import", images.build("etc", ["/usr/bin/git", "/usr/bin/git-lfs"], files=files), "etc:1")
    return "etc:1"


class Etc(unittest.TestCase):
    def create(self, user="Ada", **shape):
        """Returns a sandbox of a folder in which git has this user."""
        project, name = Project({}), unique()
        run("git", "init", project.path)
        if user:
            run("git", "-C", project.path, "config", "user.name", user)
        project.tow("create", "--no-sync", "--name", name, *embedded().flags(**({"image": image()} | shape)))
        box = Sandbox(embedded(), name)
        self.addCleanup(box.remove)
        return box

    def changes(self, box):
        return [change["path"] for change in embedded().json("diff", box.name)]

    def restart(self, box):
        embedded().tow("restart", box.name)

    def save(self, box, *flags):
        """Returns the name of the saved image, and its files in /etc."""
        name, scratch = f"{unique()}:1", Project({}).path
        embedded().tow("save", *flags, box.name, name)
        embedded().tow("image", "export", name, scratch / "layout")
        run("skopeo", "copy", "--insecure-policy", f"oci:{scratch}/layout", f"dir:{scratch}/copy")
        for layer in json.loads((scratch / "copy/manifest.json").read_text())["layers"]:
            run("tar", "-C", scratch, "-xf", scratch / "copy" / layer["digest"].removeprefix("sha256:"))
        files = [scratch / "etc" / it for it in NAMES]
        return name, {file.name: file.read_text() for file in files if file.exists()}

    @long_only
    def test_generated_lines_are_no_changes(self):
        embedded().tow("image", "import", images.build("bare"), "bare:1")
        for name in [image(), "bare:1"]:
            box = self.create(image=name)
            before = box.sh(f"cd /etc; cat {' '.join(NAMES)}")
            self.assertNotIn("builder", before)
            box.sh(f"cd /etc; sed -i '' {' '.join(NAMES)}; rm resolv.conf; echo '192.0.2.1 db # towline' >>hosts")
            self.assertEqual(self.changes(box), [])
            self.restart(box)
            self.assertEqual(box.sh(f"cd /etc; cat {' '.join(NAMES)}"), before)
            self.assertEqual(self.changes(box), [])
        self.assertEqual(self.save(box, "--squash")[1], {})

    @long_only
    def test_git_s_settings_are_kept_and_saved_without_the_identity(self):
        box = self.create()
        script = "git config --system core.abbrev 12; git config --system --add include.path /more; /postinst"
        box.sh(script)
        settings = "for key in core.pager core.abbrev filter.lfs.required user.name; do env -i /usr/bin/git config $key; done"
        self.assertEqual(box.sh(settings).split(), ["cat", "12", "true", "Ada"])
        self.restart(box)
        self.assertEqual(box.sh(settings).split(), ["cat", "12", "true", "Ada"])
        self.assertEqual(self.changes(box), ["/etc/gitconfig"])
        plain = self.create(user=None)
        plain.sh(script)
        listed = lambda text: sorted(run("git", "config", "--file=-", "--list", input=text).out.splitlines())
        for flags in [[], ["--squash"]]:
            name, files = self.save(box, *flags)
            self.assertEqual(listed(files["gitconfig"]), listed(plain.sh("cat /etc/gitconfig")))
            self.assertEqual(files["hostname"], "builder\n")
        self.assertEqual(self.create("Bob", image=name).sh(settings).split(), ["cat", "12", "true", "Bob"])

    @long_only
    def test_the_identity_outlasts_a_new_file_and_yields_to_its_settings(self):
        box = self.create()
        for script in ["rm gitconfig", "echo '[a]' >gitconfig", "echo '[b]' >new; mv new gitconfig"]:
            box.sh(f"cd /etc; {script}")
            self.assertEqual(box.sh("git config user.name"), "Ada")
        self.assertEqual(self.save(box)[1]["gitconfig"], "[b]\n")
        self.assertEqual(box.sh("git config --system user.name Eve; git config user.name"), "Eve")
        box.sh("echo '[c]' >/mine; ln -sf /mine /etc/gitconfig")
        self.restart(box)
        self.assertEqual(box.sh("readlink /etc/gitconfig; cat /mine"), "/mine\n[c]")

    def test_other_files_are_edited_by_rename(self):
        box = self.create()
        box.sh("""cd /etc; sed -i '1i 192.0.2.1 db' hosts; echo 'search corp.example' >new; mv new resolv.conf
                  echo mine >new; mv new hostname; : >machine-id""")
        self.restart(box)
        self.assertRegex(box.sh("cat /etc/hosts"), rf"(?s)^192.0.2.1 db\n127.0.0.1\s.*\s{box.name}$")
        self.assertRegex(box.sh("cat /etc/resolv.conf"), r"(?s)^nameserver .*\nsearch corp.example$")
        self.assertRegex(box.sh("cat /etc/hostname /etc/machine-id"), r"^mine\n[0-9a-f]{32}$")
        name, files = self.save(box)
        self.assertEqual(files, {"gitconfig": SYSTEM, "hostname": "mine\n", "hosts": "# towline: saved\n192.0.2.1 db\n",
                                 "resolv.conf": "# towline: saved\nsearch corp.example\n"})
        second = self.create(image=name)
        self.assertEqual(second.sh("cat /etc/hostname; grep -c '^192.0.2.1 db$' /etc/hosts; grep -c '^[ns]' /etc/resolv.conf").split(),
                         [second.name, "1", "2"])
        self.assertEqual(self.changes(second), [])

    def test_a_sandbox_starts_whatever_has_replaced_the_files(self):
        box = self.create()
        box.sh(f"""cd /etc; rm {' '.join(NAMES)}; mkdir -p hostname/full; mkfifo gitconfig; ln -s /nowhere resolv.conf
                   ln -s machine-id machine-id; truncate -s 17M hosts""")
        self.restart(box)
        self.assertEqual(box.sh("grep -c nameserver /etc/resolv.conf; stat -c %s /etc/machine-id /etc/hosts").split(),
                         ["1", "33", str(17 << 20)])

    @long_only
    def test_a_fork_has_the_edits_and_its_own_names(self):
        box = self.create(isolation="vm")
        box.sh("git config --system core.abbrev 12; sed -i '$a 192.0.2.1 db' /etc/hosts; echo mine >/etc/machine-id")
        fork = Sandbox(embedded(), embedded().tow("fork", box.name).out)
        self.addCleanup(fork.remove)
        self.assertEqual(fork.sh("tail -n 2 /etc/hosts; cat /etc/hostname; git config core.abbrev; git config user.name").split(),
                         ["127.0.1.1", fork.name, "192.0.2.1", "db", fork.name, "12", "Ada"])
        self.assertRegex(fork.sh("cat /etc/machine-id"), r"^[0-9a-f]{32}$")
        self.assertEqual(self.changes(fork), ["/etc/gitconfig", "/etc/hosts"])
        fork.sh("echo '[core]' >/etc/gitconfig")
        self.assertEqual(fork.sh("git config user.name"), "Ada")
