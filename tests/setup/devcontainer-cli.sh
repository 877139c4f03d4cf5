#!/bin/sh
# Installs the reference implementation of dev containers into a cache directory, if it is missing, and
# prints that directory. Needs `npm`.
set -eu
version=0.93.0

dir="${XDG_CACHE_HOME:-$HOME/.cache}/towline-devcontainer-cli"
if [ "$(cat "$dir/version" 2>/dev/null)" != "$version" ]; then
  echo "installing the dev container CLI" >&2
  mkdir -p "$dir"
  echo '{"private": true}' >"$dir/package.json"
  npm install --prefix "$dir" --silent --no-audit --no-fund --ignore-scripts "@devcontainers/cli@$version" >&2
  echo "$version" >"$dir/version"
fi
echo "$dir"
