#!/bin/sh
# Installs Syft, Grype, cosign and oras into a cache directory, if they are missing, and prints that
# directory. The programs end up in its `bin`. `packages.sh test` installs docker-registry.
set -eu
# node-agent/scanner/src/programs.rs pins the same versions of Syft and Grype.
packages="syft=1.44.0 grype=0.110.0 cosign=3.0.4 oras=1.2.3"

dir="${XDG_CACHE_HOME:-$HOME/.cache}/towline-supply-chain"
mkdir -p "$dir"
exec 9>"$dir/lock"
flock 9
if [ "$(cat "$dir/versions" 2>/dev/null)" != "$packages" ]; then
  if ! command -v micromamba >/dev/null; then
    echo "error: installing $packages from conda-forge needs micromamba, which is not on the PATH" >&2
    echo "hint: follow \"Micromamba Installation\" in the Mamba documentation; it is one static binary" >&2
    exit 1
  fi
  echo "installing $packages" >&2
  rm -rf "${dir:?}/packages" "${dir:?}/bin"
  # The programs are static.
  # shellcheck disable=SC2086
  micromamba create --yes --quiet --no-deps --prefix "$dir/packages" \
    --override-channels --channel conda-forge $packages >&2
  ln -s packages/bin "$dir/bin"
  echo "$packages" >"$dir/versions"
fi
echo "$dir"
