#!/bin/sh
# Builds the three Debian packages from built binaries.
#
#   packaging/debs.sh BINARIES OUTPUT_DIRECTORY [CARGO_DEB_OPTION]...
set -eu
mkdir -p "$2"
binaries=$(cd "$1" && pwd) output=$(cd "$2" && pwd)
shift 2
cd "$(dirname "$0")/.."
# packaging/Cargo.toml takes the files from here.
stage=target/dist/stage
trap 'rm -rf "$stage"' EXIT

for component in client control-plane node; do
  echo "building the Debian package of the $component" >&2
  DESTDIR="$stage/$component" packaging/install.sh "$binaries" /usr "$component"
  cargo deb --quiet --package towline --variant "$component" --no-build --no-strip --compress-system --output "$output/" "$@" >/dev/null
done
