"""Features of dev containers, and a comparison of the merged settings with the reference CLI's."""
import functools
import http.server
import json
import os
import random
import threading
from pathlib import Path

import harness
from clusters import embedded
from container_images import imported
from devcontainers import (
    FILE,
    REGISTRY,
    Case,
    archive,
    feature,
    image,
    project_with,
    publish,
    use_buildah,
)
from harness import long_only, run
from network import unique
from projects import Project

CLI = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "towline-devcontainer-cli")
STAGES = ["onCreateCommand", "updateContentCommand", "postCreateCommand", "postStartCommand"]


def local(name, files):
    return {f".devcontainer/{name}/{path}": content for path, content in files.items()}


def serve(name, content):
    """Serves a file on loopback, and returns its URL."""
    folder = Project({name: content}).path
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=folder)
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    harness.cleanup.callback(server.server_close)
    harness.cleanup.callback(server.shutdown)
    return f"http://localhost:{server.server_port}/{name}"


def three_kinds():
    """Returns a project with a feature from a registry, one from a URL and a local one."""
    namespace = unique()
    publish(f"{namespace}/base", feature("base", containerEnv={"PATH": "/opt/base:${PATH}"}))
    options = {"version": {"default": "1"}, "with-docs": {"default": False}, "motto": {"default": ""}}
    publish(f"{namespace}/tool", feature(
        "tool", 'echo "$VERSION $WITH_DOCS $MOTTO $_REMOTE_USER $_REMOTE_USER_HOME $PATH" >/options', options=options,
        dependsOn={f"{REGISTRY}/{namespace}/base:1": {}}, postCreateCommand="echo tool >>log", entrypoint="touch /booted"))
    url = serve("devcontainer-feature-packed.tgz", archive(feature("packed"), "w:gz"))
    files = local("own", feature("own", "test ! -e .env", installsAfter=[f"{REGISTRY}/{namespace}/tool"]) | {".env": "KEY=1"})
    features = {"./own": {}, url: {}, f"{REGISTRY}/{namespace}/tool:1": {"version": "2", "motto": "it's $(id) \"x\""}}
    return project_with(files, image=image(metadata=[{"remoteUser": "dev"}], User="app"), features=features,
                        containerUser="root", postCreateCommand="echo file >>log")


SHOW = "id -un; echo $(cat /installed log); cat /options; until [ -e /booted ]; do sleep 0.1; done"
SHOWN = ["dev", "packed base tool own tool file", "2 false it's $(id) \"x\" dev /home/dev /opt/base:/bin:/usr/bin"]


class Features(Case):
    def setUp(self):
        use_buildah()

    def test_features_of_each_kind_are_installed_in_order_and_cached(self):
        project = three_kinds()
        self.assertEqual(project.sh(SHOW, "--devcontainer").out.split("\n"), SHOWN)
        self.assertNotIn("building", project.sh("true", "--devcontainer", "--rm").err)

    @long_only
    def test_a_lock_file_pins_a_feature_and_an_edit_of_a_local_one_rebuilds(self):
        name = unique()
        digest = publish(f"{name}/tool", feature("locked"))
        publish(f"{name}/tool", feature("newer"))
        wanted = f"{REGISTRY}/{name}/tool:1"
        lock = json.dumps({"features": {wanted: {"integrity": digest}}})
        files = {".devcontainer/devcontainer-lock.json": lock, **local("own", feature("first"))}
        project = project_with(files, features={wanted: {}, "./own": {}}, overrideFeatureInstallOrder=[wanted])
        self.assertEqual(project.sh("cat /installed", "--devcontainer").out.split(), ["locked", "first"])
        project.write(local("own", feature("second")))
        self.assertEqual(project.sh("cat /installed", "--devcontainer", "--new").out.split(), ["locked", "second"])

    @long_only
    def test_faults_name_their_feature(self):
        name = unique()
        publish(f"{name}/tool", feature("tool"))
        circle = local("a", feature("a", installsAfter=["./b"])) | local("b", feature("b", dependsOn={"./a": {}}))
        for files, wanted, text in [
            ({}, f"{REGISTRY}/{name}/absent:1", f"could not get the feature `{REGISTRY}/{name}/absent:1`"),
            ({}, serve("a.tgz", "<html>"), "expected a tar archive"),
            ({}, "./absent", "could not read its description"),
            ({}, "../..", "could not read its description"),
            (circle, "./b", "wait for each other"),
            (local("bad", feature("bad", "echo the reason; false")), "./bad", "the feature ./bad failed to install"),
        ]:
            failed = project_with(files, features={wanted: {}}).sh("true", "--devcontainer", check=False)
            self.assertNotEqual(failed.returncode, 0)
            self.assertIn(text, failed.err)


@long_only
class InVm(Case):
    def test_buildkit_installs_features_for_a_microvm(self):
        embedded().tow("image", "tag", imported("docker"), "towline-builder")
        use_buildah.cache_clear()
        done = three_kinds().tow("run", "--devcontainer", "--cpus=2", "--memory=1g", "--disk=4g", "--", "sh", "-ec", SHOW)
        self.assertEqual(done.out.split("\n"), SHOWN)


def generate_layer(rng, name, is_feature=False):
    """Returns random settings whose commands write their own text to the file `log`."""
    layer = {stage: f"echo {name}-{stage} >>log" for stage in STAGES if rng.random() < 0.5}
    layer["mounts"] = [{"type": "bind", "source": "${localWorkspaceFolder}/" + rng.choice("abc"), "target": f"/mnt/{target}"}
                       for target in rng.sample("xyz", rng.randrange(3))]
    if is_feature:
        return layer
    for key in ["containerEnv", "remoteEnv"]:
        layer[key] = {f"V_{variable}": f"{name} {key} ${{localWorkspaceFolderBasename}}" for variable in rng.sample("ABC", 2)}
    layer |= {key: rng.choice(["root", "dev", "app"]) for key in ["containerUser", "remoteUser"] if rng.random() < 0.3}
    return layer | {"hostRequirements": {"memory": f"{rng.randrange(2100, 2400)}mb"}}


def generate_features(rng, namespace):
    """Publishes features with random dependencies, and returns the keys that select some."""
    names = rng.sample(["go", "git", "git-lfs", "node", "java", "common"], 5)
    ids = [f"{REGISTRY}/{namespace}/{name}" for name in names]
    for number, name in enumerate(names):
        earlier = ids[:number]
        keys = {"installsAfter": [other for other in earlier if rng.random() < 0.3],
                "dependsOn": {f"{other}:1": {} for other in earlier if rng.random() < 0.15},
                "onCreateCommand": f"echo {name} >>log"}
        publish(f"{namespace}/{name}", feature(name, **generate_layer(rng, name, True) | keys))
        publish(f"{namespace}/{name}", feature(name, **keys), "latest")
    chosen = rng.sample(ids, 4)
    return {"features": {f"{name}:1": {} for name in chosen},
            "overrideFeatureInstallOrder": [f"{name}:1" for name in rng.sample(chosen, rng.randrange(3))]}


@long_only
class Reference(Case):
    def merged(self, project, label):
        """Returns the reference CLI's merged settings. A stand-in for Docker describes the image."""
        details = [{"Id": "1", "Architecture": "amd64", "Os": "linux",
                    "Config": {"User": "", "Env": [], "Labels": {"devcontainer.metadata": json.dumps(label)}}}]
        docker = Project({"docker": '#!/bin/sh\n[ "$1" != inspect ] || cat "$0.json"\n', "docker.json": json.dumps(details)}).path
        (docker / "docker").chmod(0o755)
        done = run(harness.NODE, CLI / "node_modules/.bin/devcontainer", "read-configuration", "--workspace-folder",
                   project.path, "--include-merged-configuration", "--docker-path", docker / "docker", env=embedded().env)
        return json.loads(done.out)["mergedConfiguration"]

    def test_generated_layers_merge_as_in_the_reference(self):
        use_buildah()
        for seed in range(int(os.environ.get("TOWLINE_DEVCONTAINER_SEEDS", "5"))):
            with self.subTest(seed=seed):
                rng, name = random.Random(seed), unique()
                label = [generate_layer(rng, f"label{number}") for number in range(rng.randrange(3))]
                keys = generate_layer(rng, "file") | generate_features(rng, name) | {"image": image(metadata=label)}
                project = Project({FILE: json.dumps(keys), "a": "a", "b": "b", "c": "c"})
                merged = self.merged(project, label)
                script = "id -un; env | grep ^V_ | sort; cat log; for m in x y z; do echo $m$(cat /mnt/$m 2>/dev/null); done"
                seen = project.tow("run", "--devcontainer", "--isolation=process", "--cpus=1", "--disk=1g", "--name", name,
                                   "--", "sh", "-c", script)
                variables = merged["containerEnv"] | merged["remoteEnv"]
                sources = {mount["target"][-1]: mount["source"][-1] for mount in merged.get("mounts", [])}
                self.assertEqual(seen.out.split("\n"), [
                    merged.get("remoteUser") or merged.get("containerUser") or "root",
                    *sorted(f"{variable}={value}" for variable, value in variables.items()),
                    *(command.split()[1] for stage in STAGES for command in merged[f"{stage}s"]),
                    *(target + sources.get(target, "") for target in "xyz")])
                memory = embedded().json("inspect", name)[0]["shape"]["memory_mib"]
                self.assertEqual(memory << 20, int(merged["hostRequirements"]["memory"]))
                embedded().tow("rm", "--force", name)
