#!/bin/sh
# Builds the release's images and chart, and checks that a second build of the node's image has the same bytes.
#
#   tests/system/kubernetes/images.sh BIN_DIR
set -eu
bin=$(cd "$1" && pwd)
cd "$(dirname "$0")/../../.."
. tests/setup/assert.sh
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
version=$("$bin/tow" --version | cut -d' ' -f2)
node=$work/towline-node-$version

step "the release's files describe each other"
"$bin/towline-node-agent" kernel pack "$work/towline-kernel-$version.tar.zst"
IMAGE_REPOSITORY=registry.test/team packaging/images/dist.sh "$bin" "$work"
grep -q '"qemu-system-x86"' "$node.spdx.json"
digest=$(skopeo inspect --format '{{.Digest}}' "oci-archive:$node.oci.tar")
/usr/bin/python3 -m json.tool "$node.provenance.json" | grep "\"${digest#sha256:}\""
tests/setup/linter.sh helm template "$work/towline-$version.tgz" --set monitoring.enabled=true >"$work/manifests"
grep -q "registry.test/team/towline-node:$version" "$work/manifests"
grep -q "alert: TowlineNoLeader" "$work/manifests"

step "a second build is identical"
"$bin/towline-node-agent" kernel pack "$work/kernel.tar.zst"
packaging/images/base.sh node "$work/base.tar"
packaging/images/build.sh node "$bin" "$work/base.tar" "$work/kernel.tar.zst" "$work/again.tar"
cmp "$node.oci.tar" "$work/again.tar"
