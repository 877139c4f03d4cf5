#!/bin/sh
# Installs Jujutsu into a cache directory if it is missing, and prints that directory. It has the
# program in `bin`, and works wherever it is mounted.
set -eu
version=0.40.0

# The local image serves only files that everybody can read.
umask 022
dir="${XDG_CACHE_HOME:-$HOME/.cache}/towline-jujutsu"
mkdir -p "$dir"
exec 9>"$dir/lock"
flock 9
if [ ! -e "$dir/$version/.complete" ]; then
  if ! command -v micromamba >/dev/null; then
    echo "error: installing Jujutsu from conda-forge needs micromamba, which is not on the PATH" >&2
    exit 1
  fi
  echo "installing jujutsu $version" >&2
  rm -rf "${dir:?}/$version"
  micromamba create --yes --quiet --prefix "$dir/$version" \
    --override-channels --channel conda-forge "jujutsu=$version" >&2
  touch "$dir/$version/.complete"
fi
echo "$dir/$version"
