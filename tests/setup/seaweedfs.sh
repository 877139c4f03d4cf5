#!/bin/sh
# Installs SeaweedFS, the S3 server of the checkpoint tests, into a cache directory if it is missing,
# and prints the path of its program.
set -eu
version=4.18
dir="${XDG_CACHE_HOME:-$HOME/.cache}/towline-seaweedfs"
mkdir -p "$dir"
exec 9>"$dir/lock"
flock 9
if [ ! -e "$dir/$version/.complete" ]; then
  if ! command -v micromamba >/dev/null; then
    echo "error: installing SeaweedFS from conda-forge needs micromamba, which is not on the PATH" >&2
    exit 1
  fi
  echo "installing seaweedfs $version" >&2
  rm -rf "${dir:?}/$version"
  micromamba create --yes --quiet --prefix "$dir/$version" \
    --override-channels --channel conda-forge "seaweedfs=$version" >&2
  touch "$dir/$version/.complete"
fi
echo "$dir/$version/bin/weed"
