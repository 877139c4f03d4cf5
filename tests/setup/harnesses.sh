#!/bin/sh
# Installs the evaluation harnesses Harbor and Inspect into a cache directory, if they are missing, and
# prints that directory. Their programs are in its `bin`. Needs `micromamba`, because both need a newer
# Python than Debian 12 has.
set -eu
# inspect-sandboxes registers no provider at all with version 2 of daytona.
packages="harbor[e2b]==0.26.0 inspect-ai==0.3.298 inspect-sandboxes==0.6.1 daytona==0.242.0 e2b==2.68.0 podman-compose==1.6.0 pytest==9.2.0"

# An ordinary user runs them.
umask 022
dir="${XDG_CACHE_HOME:-$HOME/.cache}/towline-harnesses"
mkdir -p "$(dirname "$dir")"
exec 9>"$dir.lock"
flock 9
if [ "$(cat "$dir/packages" 2>/dev/null)" != "$packages" ]; then
  echo "installing $packages" >&2
  rm -rf "$dir"
  micromamba create --yes --quiet --prefix "$dir" --override-channels --channel conda-forge python=3.12 pip >&2
  set -f
  # shellcheck disable=SC2086 # The list is split into its packages.
  "$dir/bin/pip" install --quiet --disable-pip-version-check --root-user-action ignore --no-compile $packages >&2
  echo "$packages" >"$dir/packages"
fi
echo "$dir"
