#!/usr/bin/python3
"""Fills a mirror with all that the recipes of the hardened bases download, for tests without a network.

The mirror is `towline-bases/mirror` in the user's cache. Each run renews its indexes, because Debian's
signature of the security updates expires after a week, and downloads only the packages that are new.
"""
import os
import re
import shutil
import subprocess
import tarfile
import tempfile
import urllib.parse
import urllib.request
from pathlib import Path

PACKAGING = Path(__file__).resolve().parents[2] / "packaging"
RECIPES = PACKAGING / "base-images"
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "towline-bases")
MIRROR = CACHE / "mirror"
SUITES = {"debian": "trixie", "debian-security": "trixie-security"}
NODE_RELEASE = "v26.15.1"


def value_after(script: Path, expression: str) -> str:
    """Returns the value of a shell expression after a script has been sourced."""
    return subprocess.check_output(["sh", "-c", f'. "$0" && echo "{expression}"', script], text=True).strip()


def download(url: str, path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = path.with_name(f"{path.name}.partial")
    with urllib.request.urlopen(url, timeout=300) as response, partial.open("wb") as file:
        shutil.copyfileobj(response, file)
    partial.replace(path)


def needed_packages(work: Path) -> set[Path]:
    """Returns the files that apt would fetch from the mirror for the recipes, starting from debian.tar."""
    with tarfile.open(CACHE / "debian.tar") as image, tarfile.open(fileobj=image.extractfile("layer.tar")) as layer:
        layer.extract("./var/lib/dpkg/status", work)

    keyring = "/usr/share/keyrings/debian-archive-keyring.gpg"
    sources = [f"deb [signed-by={keyring}] copy:{MIRROR / name} {suite} main\n" for name, suite in SUITES.items()]
    for folder in ["etc/apt/apt.conf.d", "etc/apt/preferences.d", "var/lib/apt/lists/partial", "var/cache/apt/archives/partial"]:
        (work / folder).mkdir(parents=True)
    (work / "etc/apt/sources.list").write_text("".join(sources))
    (work / "apt.conf").write_text(f'Dir "{work}"; Acquire::Languages "none"; APT::Sandbox::User "root";\n')

    apt = ["apt-get", "-qq", "--no-install-recommends"]
    env = os.environ | {"APT_CONFIG": str(work / "apt.conf")}
    subprocess.run([*apt, "update", "--error-on=any"], env=env, check=True)

    common = re.findall(r"apt-get install (.*) \$packages", (RECIPES / "install.sh").read_text())[0].split()
    requests = [["dist-upgrade"]]
    for recipe in RECIPES.glob("*/recipe.sh"):
        requests.append(["install", *common, *value_after(recipe, "$packages").split()])
    listed = "".join(subprocess.check_output([*apt, "--print-uris", *words], env=env, text=True) for words in requests)
    return {Path(urllib.parse.unquote(path)) for path in re.findall(r"^'copy:([^']*)'", listed, re.MULTILINE)}


def mirror_debian() -> set[Path]:
    sources = PACKAGING / "debian-sources.sh"
    upstream = {
        "debian": value_after(sources, "${DEBIAN_MIRROR:-$(mirror Debian)}").rstrip("/"),
        "debian-security": value_after(sources, "${DEBIAN_SECURITY_MIRROR:-$(mirror Debian-Security)}").rstrip("/"),
    }
    for name, suite in SUITES.items():
        for index in [f"dists/{suite}/InRelease", f"dists/{suite}/main/binary-amd64/Packages.xz"]:
            download(f"{upstream[name]}/{index}", MIRROR / name / index)

    with tempfile.TemporaryDirectory() as work:
        packages = needed_packages(Path(work))
    for path in packages:
        if not path.exists():
            name, *rest = path.relative_to(MIRROR).parts
            download(f"{upstream[name]}/{urllib.parse.quote('/'.join(rest))}", path)
    return packages


def mirror_node() -> Path:
    """Offers NODE_RELEASE as the newest release, and returns its archive."""
    upstream, newest = value_after(RECIPES / "node/recipe.sh", "${node_mirror%/} $node_release").split()
    download(f"{upstream}/{NODE_RELEASE}/SHASUMS256.txt", MIRROR / "node" / newest / "SHASUMS256.txt")

    archive = MIRROR / "node" / NODE_RELEASE / f"node-{NODE_RELEASE}-linux-x64.tar.xz"
    if not archive.exists():
        download(f"{upstream}/{NODE_RELEASE}/{archive.name}", archive)
    return archive


def mirror_yarn() -> Path:
    registry, name = value_after(RECIPES / "node/recipe.sh", "${npm_registry%/} $yarn_archive").split()
    archive = MIRROR / "npm" / name
    if not archive.exists():
        download(f"{registry}/{name}", archive)
    return archive


def main() -> None:
    subprocess.run([RECIPES / "build.sh", "--download-once", "debian"], check=True)
    needed = {*mirror_debian(), mirror_node(), mirror_yarn()}
    for path in {*MIRROR.rglob("*.deb"), *MIRROR.rglob("*.tar.xz"), *MIRROR.rglob("*.tgz")} - needed:
        path.unlink()


if __name__ == "__main__":
    main()
