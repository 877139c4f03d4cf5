#!/bin/sh
# Builds an older commit and upgrades a cluster from it to the binaries in $1, and back, under load.
# TOWLINE_UPGRADE_FROM: a tag or commit instead of the one in `from`.
set -eu
new=$(realpath "$1")
root=$(cd "$(dirname "$0")/../.." && pwd)
from=${TOWLINE_UPGRADE_FROM:-$(cat "$root/tests/upgrade/from")}
commit=$(git -C "$root" rev-parse --verify --quiet "$from^{commit}") || {
  echo "commit $from not found: fetch the whole history (git fetch --unshallow)" >&2
  exit 1
}
work=${CARGO_TARGET_DIR:-$root/target}/upgrade
if [ "$(cat "$work/built" 2>/dev/null)" != "$commit" ]; then
  echo "building $from ..."
  mkdir -p "$work"
  rm -rf "$work/source" "$work/built"
  git clone --quiet --no-checkout "$root" "$work/source"
  git -C "$work/source" checkout --quiet "$commit"
  CARGO_TARGET_DIR="$work/target" make --no-print-directory -C "$work/source" build
  echo "$commit" > "$work/built"
fi
cd "$root"
TOWLINE_BIN_DIR=$new TOWLINE_OLD_BIN_DIR=$work/target/debug \
  cargo nextest run --no-capture --workspace -E 'package(towline-end-to-end) and test(/^upgrade::/)'
