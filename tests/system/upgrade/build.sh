#!/bin/sh
# Builds the debug binaries of a tag or commit into `releases/NAME` in cargo's target directory, unless
# they are there.
#
#   tests/system/upgrade/build.sh NAME
set -eu
root=$(cd "$(dirname "$0")/../../.." && pwd)
releases=${CARGO_TARGET_DIR:-$root/target}/releases
[ ! -e "$releases/$1" ] || exit 0
commit=$(git -C "$root" rev-parse --verify --quiet "$1^{commit}") || {
  echo "error: commit $1 not found: fetch the whole history (git fetch --unshallow)" >&2
  exit 1
}
mkdir -p "$releases"
work=$(cd "$releases" && mktemp -d "$PWD/.build.XXXXXX")
trap 'rm -rf "$work"' EXIT
git -C "$root" archive "$commit" | tar -x -C "$work"
echo "building $1" >&2
# The current toolchain builds it, so that no older one must be installed.
cp "$root/rust-toolchain.toml" "$work"
CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false CARGO_PROFILE_DEV_LTO=off CARGO_TARGET_DIR="$work/target" \
  make --no-print-directory -C "$work" build
mkdir "$work/bin"
cd "$work/target/debug"
mv tow towline-control-plane towline-node-agent towline-node-helper towline-guest-agent-static "$work/bin"
mv "$work/bin" "$(dirname "$work")/$1"
