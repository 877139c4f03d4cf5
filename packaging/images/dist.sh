#!/bin/sh
# Builds the images, each with its SBOM and provenance, and the Helm chart, into a directory that has
# the guest kernel archive. IMAGE_REPOSITORY is where the images will be published.
#
#   [IMAGE_REPOSITORY=HOST/PATH] packaging/images/dist.sh BINARIES DIRECTORY
set -eu
binaries=$(cd "$1" && pwd) dist=$(cd "$2" && pwd)
cd "$(dirname "$0")/../.."
version=$("$binaries/tow" --version | cut -d' ' -f2)
repository=${IMAGE_REPOSITORY:-towline.local}
kernel=$dist/towline-kernel-$version.tar.zst
command -v syft >/dev/null || PATH="$(tests/setup/supply-chain.sh)/bin:$PATH"

# A temporary embedded cluster checks each image, and lists its packages.
work=$(mktemp -d)
tow() {
  env -u TOWLINE_CONTEXT -u TOWLINE_TOKEN XDG_RUNTIME_DIR="$work" XDG_DATA_HOME="$work/data" XDG_CONFIG_HOME="$work/config" \
    XDG_STATE_HOME="$work/state" TOWLINE_ACCEL=tcg TOWLINE_WARM=off "$binaries/tow" --quiet "$@"
}
trap 'tow down || true; rm -rf "$work"' EXIT
digest() { sha256sum <"$1" | cut -d' ' -f1; }

for name in control-plane node; do
  stem=$dist/towline-$name-$version
  packaging/images/base.sh $name "$work/base.tar"
  packaging/images/build.sh $name "$binaries" "$work/base.tar" "$kernel" "$stem.oci.tar"
  manifest=$(tow image import "$stem.oci.tar" "towline-$name:$version")
  tow image attest "towline-$name:$version" >&2
  tow image sbom "towline-$name:$version" --format spdx >"$stem.spdx.json"
  # Towline records the provenance only of images that were saved from a sandbox.
  cat >"$stem.provenance.json" <<JSON
{
  "_type": "https://in-toto.io/Statement/v1",
  "subject": [{"name": "$repository/towline-$name", "digest": {"sha256": "${manifest#sha256:}"}}],
  "predicateType": "https://slsa.dev/provenance/v1",
  "predicate": {
    "buildDefinition": {
      "buildType": "urn:towline:build:dist:v1",
      "externalParameters": {"image": "$name", "revision": "$(git describe --always --dirty --abbrev=40 --exclude '*')"},
      "internalParameters": {"compiler": "$(rustc --version)"},
      "resolvedDependencies": [
        {"name": "source", "digest": {"gitCommit": "$(git rev-parse HEAD)"}},
        {"name": "Cargo.lock", "digest": {"sha256": "$(digest Cargo.lock)"}},
        {"name": "Debian layer", "digest": {"sha256": "$(digest "$work/base.tar")"}},
        {"name": "guest kernel archive", "digest": {"sha256": "$(digest "$kernel")"}}
      ]
    },
    "runDetails": {"builder": {"id": "urn:towline:builder:make-dist"}}
  }
}
JSON
done

echo "building the Helm chart" >&2
cp -RL packaging/chart "$work/chart"
sed -i "s|^  repository: .*|  repository: $repository|" "$work/chart/values.yaml"
tests/setup/linter.sh helm package "$work/chart" --version "$version" --app-version "$version" --destination "$dist" >&2
[ -f "$dist/towline-$version.tgz" ] || { echo "error: the chart needs helm or micromamba on the PATH" >&2; exit 1; }
