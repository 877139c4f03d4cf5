"""File rules hold on the client, and a sandbox cannot widen its rights through the folder."""
import unittest

from clusters import embedded
from harness import long_only, run
from network import network, unique


class Files(unittest.TestCase):
    def folder(self, document, files):
        self.root = embedded().root / "work" / unique()
        self.policy = embedded().policy(document)
        for name, text in {"towline.toml": f'policy = "{self.policy}"\n', **files}.items():
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            (self.root / name).write_text(text)

    def sh(self, script, *flags, **options):
        words = ["run", *embedded().flags(), *flags, "--", "sh", "-ec", script]
        return embedded().tow(*words, cwd=self.root, **options)

    def test_hidden_files_stay_out_and_read_only_files_stay_unchanged(self):
        files = {"customer-data/list": "private", ".github/ci": "original", ".github/old": "original",
                 "src/main": "original"}
        self.folder('[files]\nhide = ["customer-data/"]\nread_only = [".github/"]', files)
        self.assertEqual(self.sh("cat .github/ci src/main; cat customer-data/list || true").out, "original" * 2)
        self.sh("""mkdir -p customer-data; rm .github/old
            for file in customer-data/list customer-data/new .github/ci .github/new src/main; do
                echo changed > $file
            done
            printf '!/customer-data/\\n!/.github/\\n' > .towignore""")
        self.assertNotIn("private", self.sh("grep -r private . || true").out)
        found = {str(path.relative_to(self.root)): path.read_text()
                 for folder in ["customer-data", ".github", "src"] for path in (self.root / folder).iterdir()}
        self.assertEqual(found, files | {"src/main": "changed\n"})

    @long_only
    def test_a_hidden_file_that_git_tracks_gets_a_warning(self):
        self.folder('[files]\nhide = ["*.csv"]', {"list.csv": "private"})
        run("git", "init", "--quiet", self.root)
        self.assertNotIn("list.csv", self.sh("true").err)
        run("git", "-C", self.root, "add", "list.csv")
        for flags in [[], ["--new", "--rm"], ["--new", "--rm", "--private"]]:
            self.assertEqual(self.sh("true", *flags).err.count("tracked by git: list.csv"), 1, flags)

    def test_a_rule_with_the_folder_s_absolute_path_gets_a_warning(self):
        self.folder('[files]\nhide = ["keys/"]', {"keys/private": "private"})
        policy = embedded().policy(f'[files]\nhide = ["{self.root}/keys/"]')
        (self.root / "towline.toml").write_text(f'policy = "{policy}"\n')
        self.assertEqual(self.sh("true").err.count(f"`{self.root}/keys/` can never match"), 1)

    def test_a_sandbox_cannot_choose_the_next_one_s_policy(self):
        self.folder('[egress]\nallow = ["*.corp.example"]', {"sub/file": ""})
        mark, before = unique(), (self.root / "towline.toml").read_text()
        fetch = f"curl -s https://www.corp.example/; curl -fs https://outside.example/{mark} || true"
        for attack in ["echo 'policy = \"public\"' | tee towline.toml > sub/towline.toml",
                       "rm towline.toml", "ln -sf sub/file towline.toml"]:
            self.sh(attack, "--new")
            self.assertEqual((self.root / "towline.toml").read_text(), before, attack)
            self.assertFalse((self.root / "sub/towline.toml").exists())
        self.assertEqual(self.sh(fetch, "--new").out, "hello")
        self.assertEqual(network().events(containing=mark), [])
        # Even an edit that reached the folder counts only with the user's consent.
        (self.root / "towline.toml").write_text('policy = "public"\n')
        self.assertIn("--policy public", self.sh(fetch, "--new", check=False).err)
        self.assertEqual(self.sh(fetch, "--new", "--policy=public").out, "hellohello")
