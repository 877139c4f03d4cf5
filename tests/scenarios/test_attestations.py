"""Saved images carry signed attestations, which travel with them and which cosign and oras accept."""
import base64
import contextlib
import functools
import hashlib
import json
import subprocess
import unittest

import harness
import supply_chain
from cluster_processes import own_cache
from clusters import Embedded, Sandbox, embedded, fleet
from harness import long_only, run, wait_for
from network import unique
from registries import MODERN, PLAIN, registry

PROVENANCE, SIGNATURE = "https://slsa.dev/provenance/v1", "https://sigstore.dev/cosign/sign/v1"
CYCLONEDX, SPDX = "https://cyclonedx.org/bom", "https://spdx.dev/Document"
ALL = sorted([PROVENANCE, SIGNATURE, CYCLONEDX, SPDX])


def flipped(content, at=None):
    at = len(content) // 2 if at is None else at
    return content[:at] + bytes([content[at] ^ 1]) + content[at + 1:]


@contextlib.contextmanager
def changed(file):
    """Changes one byte of a file for a while."""
    original = file.read_bytes()
    file.write_bytes(flipped(original))
    try:
        yield
    finally:
        file.write_bytes(original)


def saved(user, *flags):
    """Saves a sandbox with a file of its own, and returns the image's name and digest."""
    sandbox, name = user.create(), f"{unique()}:1"
    sandbox.sh(f"echo {name} >/note")
    digest = user.tow("save", sandbox.name, name, *flags).out
    sandbox.remove()
    return name, digest


def verify(user, *words):
    """Returns the problem that `tow image verify` reports, or None."""
    done = user.tow("image", "verify", *words, check=False)
    return done.err if done.returncode else None


def valid_types(user, *words):
    [report] = user.json("image", "verify", *words)
    return sorted(it["predicate_type"] for it in report["attestations"] if it["result"] == "valid")


def facts(user, image):
    return user.json("image", "provenance", image)[0]["buildDefinition"]["internalParameters"]


class Attestations(unittest.TestCase):
    def test_a_saved_image_tells_how_it_came_about(self):
        user, name = embedded(), unique()
        folder, image = user.root / "work" / name, f"{name}:1"
        git = lambda *words: run("git", "-c", "user.name=a", "-c", "user.email=a@corp.example", *words, cwd=folder).out
        folder.mkdir()
        git("init")
        git("commit", "--allow-empty", "-m", "first")
        policy, sandbox = user.policy('[egress]\nallow = ["www.corp.example"]'), Sandbox(user, name)
        first = ["sh", "-c", "echo built >/note; exit 3"]
        user.tow("run", "--name", name, "--policy", policy, *user.flags(), "--", *first, cwd=folder, check=False)
        self.addCleanup(sandbox.remove)
        self.assertEqual([sandbox.reaches(f"https://{it}.example/") for it in ["www.corp", "outside"]], [True, False])
        sandbox.exec("true", "--password", "not-for-publication")

        digest = user.tow("save", name, image).out
        self.assertIn("has no signature", verify(user, image))
        self.assertEqual(user.tow("save", "--attest", name, image).out, digest)
        self.assertIsNone(verify(user, image, "--require=provenance"))
        [provenance] = user.json("image", "provenance", image)
        [base] = provenance["buildDefinition"]["resolvedDependencies"]
        self.assertEqual("sha256:" + base["digest"]["sha256"], user.json("image", "inspect", "base:1")[0]["digest"])
        found = provenance["buildDefinition"]["internalParameters"]
        seen = found["seenByNode"]
        self.assertEqual((seen["hosts"], seen["policy"]["name"], seen["gaps"]), (["www.corp.example:443/tcp"], policy, []))
        self.assertEqual([seen["commands"][at]["argv"] for at in [0, -1]], [first, ["true", "--password", "[redacted]"]])
        self.assertEqual({it["command"]: it["code"] for it in found["reportedByGuest"]["exits"]}, {0: 3, 1: 0, 2: 0, 3: 0})
        self.assertEqual(found["reportedByClient"]["git"], {"commit": git("rev-parse", "HEAD"), "dirty": False})

        user.tow("image", "export", image, layout := user.root / f"{name}-layout")
        self.assertGreater(len(manifests := json.loads((layout / "index.json").read_text())["manifests"]), 2)
        for blob in [manifests[-1]["digest"], digest]:
            with changed(user.root / "cache/images/blobs" / blob.replace(":", "/")):
                self.assertTrue(verify(user, image))
        self.assertIsNone(verify(user, image))


@functools.cache
def publisher():
    """Returns an embedded cluster that has Syft."""
    user = Embedded("publisher")
    supply_chain.install(user.root / "cache")
    return user


@functools.cache
def consumer():
    """Returns an embedded cluster without Syft."""
    user = Embedded("consumer")
    (user.root / "cache/tools").unlink(missing_ok=True)
    return user


def tool(name, *words, **options):
    env = {"HOME": str(publisher().root / "home"), "PATH": harness.PATH, "COSIGN_PASSWORD": ""}
    return run(supply_chain.tool(name), *words, env=env, cwd=publisher().root, **options)


def exported_key(user):
    file = user.root / f"{unique()}.pub"
    file.write_text(user.tow("key", "export").out + "\n")
    return file


def cosign_accepts(reference, key, kind="slsaprovenance1"):
    words = ["verify-attestation", "--key", key, "--insecure-ignore-tlog", "--type", kind, reference]
    return tool("cosign", *words, check=False).returncode == 0


def fallback(digest):
    return digest.replace(":", "-")


@long_only
class Registries(unittest.TestCase):
    def setUp(self):
        self.user, self.registry, self.repository = publisher(), registry(), unique()
        self.image, self.digest = saved(self.user, "--attest")
        self.key = exported_key(self.user)

    def push(self, host=PLAIN):
        reference = f"{host}/{self.repository}:1"
        self.assertEqual(self.user.json("image", "push", self.image, reference)[0]["attestations"], 4)
        return reference

    def referrer(self, predicate_type):
        """Returns the fallback index, its entry of a type, and that entry's manifest."""
        _, index = self.registry.manifest(self.repository, fallback(self.digest))
        kind = lambda it: it["annotations"]["dev.sigstore.bundle.predicateType"]
        [entry] = [it for it in index["manifests"] if kind(it) == predicate_type]
        return index, entry, self.registry.manifest(self.repository, entry["digest"])[1]

    def test_cosign_and_oras_accept_a_pushed_image(self):
        for host in [MODERN, PLAIN]:
            reference = self.push(host)
            self.assertEqual(bool(self.registry.manifest(self.repository, fallback(self.digest))), host == PLAIN)
            for kind in ["slsaprovenance1", "cyclonedx", "spdxjson"]:
                self.assertTrue(cosign_accepts(reference, self.key, kind), (host, kind))
            tool("cosign", "verify", "--key", self.key, "--insecure-ignore-tlog", reference)
            listed = json.loads(tool("oras", "discover", "--plain-http", "--format=json", reference).out)["manifests"]
            self.assertEqual(sorted(it["annotations"]["dev.sigstore.bundle.predicateType"] for it in listed), ALL)
            self.assertEqual(valid_types(self.user, "--remote", reference), ALL)
            self.assertFalse(cosign_accepts(reference, exported_key(consumer())))

    def test_one_changed_byte_in_the_registry_fails(self):
        reference = self.push()
        _, manifest = self.registry.manifest(self.repository, "1")
        _, entry, referrer = self.referrer(PROVENANCE)
        read_by_both = [self.digest, entry["digest"], referrer["layers"][0]["digest"]]
        # cosign downloads neither the layers nor the configuration; the manifest's digest covers them.
        others = [it["digest"] for it in [manifest["config"], *manifest["layers"], referrer["config"]]]
        for digest in read_by_both + others:
            with self.subTest(digest), changed(self.registry.file(digest)):
                self.assertTrue(verify(self.user, "--remote", reference))
                self.assertFalse(digest in read_by_both and cosign_accepts(reference, self.key))
        with changed(self.registry.file(referrer["layers"][0]["digest"])):
            self.assertIn("came without its attestations", consumer().tow("image", "pull", reference).err)
            self.assertIn("has no signature", verify(consumer(), reference, "--key", self.key))
        self.assertIsNone(verify(self.user, "--remote", reference))

    def test_a_forged_statement_with_correct_digests_fails(self):
        reference = self.push()
        index, entry, referrer = self.referrer(PROVENANCE)
        bundle = json.loads(self.registry.file(referrer["layers"][0]["digest"]).read_bytes())
        statement = base64.b64decode(bundle["dsseEnvelope"]["payload"])
        bundle["dsseEnvelope"]["payload"] = base64.b64encode(flipped(statement, statement.index(b"/note") + 1)).decode()
        referrer["layers"][0] |= self.registry.put_blob(self.repository, json.dumps(bundle).encode())
        entry |= self.registry.put_manifest(self.repository, referrer)
        self.registry.put_manifest(self.repository, index, fallback(self.digest))
        self.assertFalse(cosign_accepts(reference, self.key))
        self.assertIn("does not match its content", verify(self.user, "--remote", reference))
        consumer().tow("image", "pull", reference)
        self.assertIn("does not match its content", verify(consumer(), reference, "--key", self.key))
        consumer().tow("image", "attest", "--replace", reference)
        self.assertEqual(valid_types(consumer(), reference), [SIGNATURE])

    def test_attestations_do_not_fit_an_image_with_a_changed_layer(self):
        reference = self.push()
        _, manifest = self.registry.manifest(self.repository, "1")
        layer = flipped(self.registry.file(manifest["layers"][0]["digest"]).read_bytes())
        manifest["layers"][0] |= self.registry.put_blob(self.repository, layer)
        forged = self.registry.put_manifest(self.repository, manifest, "1")
        index, entry, referrer = self.referrer(PROVENANCE)
        referrer["subject"] |= forged
        entry |= self.registry.put_manifest(self.repository, referrer)
        self.registry.put_manifest(self.repository, index, fallback(forged["digest"]))
        self.assertFalse(cosign_accepts(reference, self.key))
        self.assertIn("about another image", verify(self.user, "--remote", reference))

    def test_a_push_that_is_cut_before_the_referrers_sets_no_tag(self):
        self.registry.refuses = lambda method, path, body: method == "PUT" and SPDX.encode() in body[:2000]
        self.addCleanup(setattr, self.registry, "refuses", lambda *_: False)
        done = self.user.tow("image", "push", self.image, f"{MODERN}/{self.repository}:1", check=False)
        self.assertIn("its tag was not set", done.err)
        self.assertIsNotNone(self.registry.manifest(self.repository, self.digest))
        self.assertIsNone(self.registry.manifest(self.repository, "1"))
        self.doCleanups()
        self.assertEqual(valid_types(self.user, "--remote", self.push(MODERN)), ALL)

    def test_attestations_travel_to_another_cluster(self):
        other, archive = consumer(), self.user.root / f"{unique()}.tar"
        for host in [MODERN, PLAIN]:
            other.tow("image", "pull", reference := self.push(host))
            self.assertEqual(valid_types(other, reference, "--key", self.key), ALL)
        self.assertIn("no trusted key", verify(other, reference))
        sbom = other.tow("image", "sbom", reference, "--format=spdx")
        self.assertEqual(json.loads(sbom.out)["spdxVersion"], "SPDX-2.3")
        self.assertIn("not signed by a current key", sbom.err)

        image, _ = saved(self.user, "--attest", "--output", archive)
        damaged = archive.with_name("damaged.tar")
        damaged.write_bytes(flipped(archive.read_bytes(), archive.read_bytes().index(b'"payload"') + 40))
        self.assertIn("does not match its digest", other.tow("image", "import", damaged, image, check=False).err)
        other.tow("image", "import", archive, image)
        self.assertEqual(valid_types(other, image, "--key", self.key), ALL)
        self.assertEqual(json.loads(other.tow("image", "sbom", image).out)["specVersion"], "1.6")

    def test_layouts_are_exchanged_with_oras_and_skopeo(self):
        ours, theirs, plain = (self.user.root / unique() for _ in range(3))
        self.user.tow("image", "export", self.image, ours)
        listed = tool("oras", "discover", "--oci-layout", "--format=json", f"{ours}@{self.digest}")
        self.assertEqual(len(json.loads(listed.out)["manifests"]), 4)
        tool("oras", "cp", "-r", "--from-plain-http", "--to-oci-layout", self.push(), f"{theirs}:1")
        consumer().tow("image", "import", theirs, self.image)
        self.assertEqual(valid_types(consumer(), self.image, "--key", self.key), ALL)
        self.user.tow("image", "export", "--no-attestations", self.image, plain)
        for source in [f"oci:{ours}:{self.image}", f"oci:{plain}"]:
            self.assertEqual(json.loads(run("skopeo", "inspect", source).out)["Digest"], self.digest)

    def test_cosigns_own_signatures_are_verified_in_both_formats(self):
        tool("cosign", "generate-key-pair", "--output-key-prefix", prefix := unique())
        (predicate := self.user.root / "predicate.json").write_text('{"reviewed": true}')
        key, kind = self.user.root / f"{prefix}.pub", "https://reviews.example/v1"
        for bundles in ["true", "false"]:
            reference, (image, digest) = f"{PLAIN}/{unique()}:1", saved(self.user)
            self.user.tow("image", "push", image, reference)
            flags = ["--yes", f"--key={prefix}.key", "--use-signing-config=false", "--tlog-upload=false",
                     f"--new-bundle-format={bundles}", f"{reference}@{digest}"]
            tool("cosign", "sign", *flags)
            tool("cosign", "attest", "--type", kind, "--predicate", predicate, *flags)
            consumer().tow("image", "pull", reference)
            consumer().tow("image", "push", reference, copy := f"{PLAIN}/{unique()}:1")
            for words in [[reference], ["--remote", copy]]:
                self.assertEqual(valid_types(consumer(), *words, "--key", key), [kind, SIGNATURE])
                self.assertIn("no trusted key", verify(consumer(), *words, "--key", self.key))
            tool("cosign", "verify", "--key", key, "--insecure-ignore-tlog", copy)

    def test_a_retired_key_fails_until_the_image_is_signed_again(self):
        reference, before = self.push(), facts(self.user, self.image)
        self.user.tow("key", "rotate")
        for words in [[self.image], ["--remote", reference]]:
            self.assertIn("key was retired", verify(self.user, *words))
        self.assertFalse(cosign_accepts(reference, key := exported_key(self.user)))
        self.user.tow("image", "attest", "--resign", self.image)
        self.assertEqual((valid_types(self.user, self.image), facts(self.user, self.image)), (ALL, before))
        self.assertTrue(cosign_accepts(self.push(), key))

    def test_key_files_are_read_as_saved_or_explained(self):
        file = self.user.root / "other.pub"
        file.write_bytes(self.key.read_text().replace("\n", "\r\n").encode("utf-16"))
        self.assertIsNone(verify(self.user, self.image, "--key", file))
        tool("cosign", "generate-key-pair", "--output-key-prefix", prefix := unique())
        rsa = run("openssl", "pkey", "-pubout", input=run("openssl", "genrsa").out).stdout
        for content, text in [((self.user.root / f"{prefix}.key").read_bytes(), "private key"), (b"", "PEM"),
                              (rsa, "P-256"), (b"x" * 2**20, "limit")]:
            file.write_bytes(content)
            self.assertIn(text, verify(self.user, self.image, "--key", file))


@long_only
class Clusters(unittest.TestCase):
    def test_attesting_later_says_what_it_left_out(self):
        user = consumer()
        image, _ = saved(user)
        self.assertIn("the SBOM was left out", user.tow("image", "attest", image).err)
        self.assertEqual(valid_types(user, image), [SIGNATURE, PROVENANCE])
        self.assertIn("no valid SBOM", verify(user, image, "--require=sbom"))
        self.assertIn("has no CycloneDX SBOM", user.tow("image", "sbom", image, check=False).err)
        self.assertIn("the provenance was left out", user.tow("image", "attest", "base:1").err)

    def test_saving_an_unchanged_sandbox_keeps_the_provenance_of_its_image(self):
        user = consumer()
        image, digest = saved(user, "--attest")
        before, unchanged, plain = facts(user, image), user.create(image=image), user.create()
        self.addCleanup(user.remove_all)
        self.assertEqual(user.tow("save", "--attest", unchanged.name, f"{unique()}:1").out, digest)
        self.assertEqual(facts(user, image), before)
        self.assertIn("has not changed its image", user.tow("save", "--attest", plain.name, f"{unique()}:1").err)

    def test_a_fork_of_a_microvm_inherits_its_history_across_restarts(self):
        user, name = consumer(), unique()
        source = user.create(isolation="vm")
        self.addCleanup(user.remove_all)
        source.exec("touch", "/before")
        user.tow("fork", source.name, "--name", name)
        source.exec("touch", "/elsewhere")
        [name] = [it for it in user.tow("ls", "--names").out.split() if it.startswith(name)]
        user.tow("stop", name)
        user.tow("start", name)
        Sandbox(user, name).exec("touch", "/after")
        user.tow("save", "--attest", name, f"{name}:1")
        seen = facts(user, f"{name}:1")["seenByNode"]
        self.assertEqual([it["argv"][1] for it in seen["commands"]], ["/before", "/after"])
        booted, forked, again = seen["starts"]
        self.assertEqual((booted["vmm"]["name"], forked["forkedFrom"], seen["gaps"]), ("qemu", booted["sandbox"], []))
        self.assertRegex(again["kernel"], r"^\d+\.\d+")

    def test_a_new_project_of_a_name_inherits_no_provenance(self):
        operator, project = fleet().operator, unique()
        first = fleet().user(project)
        image, _ = saved(first, "--attest")
        first.tow("image", "export", "--no-attestations", image, plain := first.root / "plain.tar")
        first.remove_all()
        first.tow("image", "rm", image)
        operator.tow("access", "revoke", first.root.name)
        operator.tow("access", "rm", first.root.name)
        operator.tow("project", "rm", project)
        second = fleet().user(project)
        second.tow("image", "import", plain, image)
        self.assertIn("the provenance was left out", second.tow("image", "attest", image).err)

    def test_projects_do_not_share_attestations_of_one_digest(self):
        operator, projects = fleet().operator, [unique(), unique()]
        for project in projects:
            operator.tow("project", "create", project)
        first, second = (fleet().user(project) for project in projects)
        image, digest = saved(first, "--attest")
        self.assertIn("no image", verify(second, digest))
        first.tow("image", "export", "--no-attestations", image, plain := first.root / "plain.tar")
        second.tow("image", "import", plain, image)
        self.assertIn("has no signature", verify(second, image))
        first.tow("image", "export", image, signed := first.root / "signed.tar")
        second.tow("image", "import", signed, image)
        self.assertIn("no trusted key", verify(second, image))
        self.assertIn("the provenance was left out", second.tow("image", "attest", image).err)
        second.tow("image", "attest", "--resign", image)
        self.assertNotIn(PROVENANCE, valid_types(second, image))
        self.assertEqual({it["result"] for it in first.json("image", "verify", image)[0]["attestations"]}, {"valid"})
        shared, _ = saved(operator, "--attest", "--shared")
        self.assertIn(PROVENANCE, valid_types(second, shared))

    def test_a_second_node_holds_attestations_and_pruning_keeps_them(self):
        cluster, operator = fleet(), fleet().operator
        (cluster.root / "second.token").write_text(cluster.token("--role=node", "--name=n2"))
        config = (cluster.root / "node.toml").read_text().replace(f"{cluster.root}/node", f"{cluster.root}/second")
        (cluster.root / "second.toml").write_text(config.replace('"n1"', '"n2"').replace(":7430", ":7431"))
        own_cache(cluster.root / "second-cache")
        with open(cluster.root / "second.log", "w") as log:
            node = subprocess.Popen([*cluster.server("node")[:-1], cluster.root / "second.toml"],
                                    env=operator.env, stdout=log, stderr=log)
        states = lambda: sorted(it["state"] for it in operator.json("node", "ls"))
        self.addCleanup(operator.tow, "node", "rm", "n2")
        self.addCleanup(wait_for, "the second node to be gone", lambda: states() != ["ready", "ready"], 180)
        self.addCleanup(node.wait)
        self.addCleanup(node.kill)
        wait_for("the second node", lambda: states() == ["ready", "ready"])

        image, digest = saved(operator, "--attest")
        stores = [cluster.root / f"{name}-cache/images" for name in ["node", "second"]]
        small = lambda store: [it for it in store.glob("blobs/sha256/*") if it.stat().st_size < 4096]
        referrers = lambda store: [it for it in small(store) if f'"subject":{{"digest":"{digest}' in it.read_text("latin-1")]
        wait_for("a second copy", lambda: all(len(referrers(store)) >= 2 for store in stores))
        user_of_image = operator.create(image=image)
        self.addCleanup(user_of_image.remove)
        run("find", *stores, "-type", "f", "-exec", "touch", "-d", "2 hours ago", "{}", "+")
        operator.tow("prune", "--images", "--force")
        for store in stores:
            self.assertGreaterEqual(len(referrers(store)), 2)
        # Whichever node answers has lost a part, and fetches it from the other.
        for store in stores:
            referrers(store)[0].rename(kept := cluster.root / "kept")
            self.assertIn(PROVENANCE, valid_types(operator, image))
            kept.rename(store / "blobs/sha256" / hashlib.sha256(kept.read_bytes()).hexdigest())
