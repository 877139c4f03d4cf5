#!/bin/sh
# Installs Vite, if it is missing, and prints the cache directory whose `node_modules` has it.
set -eu
vite=8.4.6

"$(dirname "$0")/packages.sh" node >&2
dir="${XDG_CACHE_HOME:-$HOME/.cache}/towline-vite"
mkdir -p "$dir"
exec 9>"$dir/lock"
flock 9
if [ "$(cat "$dir/versions" 2>/dev/null)" != "$vite" ]; then
  echo "installing Vite" >&2
  echo '{"private": true, "type": "module"}' >"$dir/package.json"
  npm install --prefix "$dir" --silent --no-audit --no-fund --ignore-scripts "vite@$vite" >&2
  echo "$vite" >"$dir/versions"
fi
echo "$dir"
